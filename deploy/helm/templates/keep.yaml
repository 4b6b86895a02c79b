# It exists also while the list is empty, so that the first entry needs no restart either.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ printf "%s-keep" (include "peerd.fullname" .) | quote }}
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
data:
  keep.yaml: {{ dict "keep" (.Values.peerd.keep | default list) | toYaml | quote }}
