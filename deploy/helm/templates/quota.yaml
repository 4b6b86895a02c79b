{{- /*
GKE admits pods of the system's priority classes only in namespaces that have a quota for them. It limits nothing.
Only false removes it; null does not.
*/}}
{{- $p := .Values.peerd }}
{{- if and (hasPrefix "system-" ($p.priorityClassName | default "")) (dig "resourceQuota" true $p) }}
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "peerd.fullname" . }}-priority
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
spec:
  hard:
    pods: 1G
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [{{ $p.priorityClassName | quote }}]
{{- end }}
