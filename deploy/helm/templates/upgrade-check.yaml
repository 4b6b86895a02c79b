{{- /*
Refuses an upgrade whose image does not run, or whose options peerd rejects, before Helm changes anything.

Only an untried configuration is checked, and only while there is a working peerd to protect. So nothing here stands in the way of a rollback,
of turning peerd off or on, or of an edit of the keep list. Argo CD renders each sync as an install, and never gets this Job.
*/}}
{{- $p := .Values.peerd }}
{{- $seconds := ($p.upgradeCheck).timeoutSeconds | int64 }}
{{- if and .Release.IsUpgrade $seconds (not (include "peerd.isOff" $p)) }}
{{- $namespace := include "peerd.namespace" . }}
{{- $pod := (include "peerd.podTemplate" . | fromYaml).spec }}
{{- $running := lookup "apps/v1" "DaemonSet" $namespace (include "peerd.fullname" .) }}
{{- $mayWork := or (dig "status" "numberReady" 0 $running) (not (include "peerd.nodes" . | fromYaml).isKnown) }}
{{- $tried := list }}
{{- /* Kubernetes copies a DaemonSet's annotations to each of its last ten revisions. */}}
{{- range (lookup "apps/v1" "ControllerRevision" $namespace "").items }}
{{- $tried = append $tried (dig "metadata" "annotations" "checksum/configuration" "" .) }}
{{- end }}
{{- if and $mayWork (not (has (include "peerd.configurationChecksum" .) $tried)) }}
{{- $serve := first $pod.containers }}
{{- /* The upgrade itself may create an account, a priority class, Secrets and ConfigMaps. So the Job needs none that is new, and has no volumes. */}}
{{- $current := dig "spec" "template" "spec" $pod $running }}
{{- range $serve.env }}
{{- range pick (.valueFrom | default dict) "secretKeyRef" "configMapKeyRef" }}{{ $_ := set . "optional" true }}{{ end }}
{{- end }}
{{- /* Without requests, the Job fits on a full node and evicts no pod. But a LimitRange with a minimum or a ratio would refuse it. */}}
{{- $needsRequests := false }}
{{- range (lookup "v1" "LimitRange" $namespace "").items }}
{{- range .spec.limits }}{{ if or .min .maxLimitRequestRatio }}{{ $needsRequests = true }}{{ end }}{{ end }}
{{- end }}
{{- $resources := $p.helperResources | default dict | deepCopy }}
{{- if not $needsRequests }}{{ $_ := set $resources "requests" (dict "cpu" "0" "memory" "0") }}{{ end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "peerd.fullname" . }}-upgrade-check
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- include "peerd.printedLog" . | nindent 4 }}
spec:
  # Helm does not delete a Job that has failed.
  ttlSecondsAfterFinished: 3600
  backoffLimit: 0
  activeDeadlineSeconds: {{ $seconds }}
  template:
    metadata:
      labels:
        {{- include "peerd.merged" (dict "chart" "app: peerd-upgrade-check" "user" $p.commonLabels) | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $current.serviceAccountName | quote }}
      automountServiceAccountToken: false
      {{- include "peerd.helperPod" . | nindent 6 }}
      terminationGracePeriodSeconds: 1
      {{- include "peerd.scheduling" (dict
        "image" $p.image
        "nodeSelector" $current.nodeSelector
        "affinity" (pick ($current.affinity | default dict) "nodeAffinity")
        "tolerations" (include "peerd.tolerationsOfHealthy" . | fromYamlArray)
        "priorityClassName" $current.priorityClassName
      ) | trim | nindent 6 }}
      containers:
        - name: check
          image: {{ $serve.image | quote }}
          imagePullPolicy: {{ $serve.imagePullPolicy }}
          command:
            - sh
            - -ec
            - |
              peerd --version
              exec python3 -m app.cli.preflight "$@"
            - sh
          args: {{ rest $serve.args | toJson }}
          env:
            {{- toYaml $serve.env | nindent 12 }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          securityContext:
            {{- include "peerd.unprivileged" . | nindent 12 }}
{{- end }}
{{- end }}
