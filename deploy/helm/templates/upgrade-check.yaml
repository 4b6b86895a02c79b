{{- /*
Refuses an upgrade before Helm changes anything: if its image does not run, if peerd rejects its options, or if the API server refuses its pod or
its port reservation.

Only an untried configuration is checked, and only while there is a working peerd to protect. So nothing here stands in the way of a rollback,
of turning peerd off or on, or of an edit of the keep list. Argo CD renders each sync as an install, and never gets this Job.
*/}}
{{- if .Release.IsUpgrade }}
{{- $p := .Values.peerd }}
{{- $seconds := ($p.upgradeCheck).timeoutSeconds | int64 }}
{{- $name := printf "%s-upgrade-check" (include "peerd.fullname" .) }}
{{- $namespace := include "peerd.namespace" . }}
{{- $running := lookup "apps/v1" "DaemonSet" $namespace (include "peerd.fullname" .) }}
{{- $mayWork := or (dig "status" "numberReady" 0 $running) (not (include "peerd.nodes" . | fromYaml).isKnown) }}
{{- $tried := list }}
{{- /* Kubernetes copies a DaemonSet's annotations to each of its last ten revisions. */}}
{{- range (lookup "apps/v1" "ControllerRevision" $namespace "").items }}
{{- $tried = append $tried (dig "metadata" "annotations" "checksum/configuration" "" .) }}
{{- end }}
{{- $isChecked := and $seconds $mayWork (not (include "peerd.isOff" $p)) (not (has (include "peerd.configurationChecksum" .) $tried)) }}
{{- /* Helm deletes the objects of a failed check only to replace them. If there is nothing to check, a Job without a pod replaces them. */}}
{{- $hasFailed := or (lookup "batch/v1" "Job" $namespace $name) (lookup "v1" "ServiceAccount" $namespace $name) }}
{{- if or $isChecked $hasFailed }}
{{- $pod := (include "peerd.podTemplate" . | fromYaml).spec }}
{{- $serve := first $pod.containers }}
{{- /* The upgrade itself may create an account, a priority class, Secrets and ConfigMaps. So the Job needs none that is new, and has no volumes. */}}
{{- $current := dig "spec" "template" "spec" $pod $running }}
{{- $pullSecrets := $p.image.pullSecrets }}
{{- if not $pullSecrets }}
{{- /* Kubernetes gives a pod without pull secrets those of its account. */}}
{{- range (lookup "v1" "ServiceAccount" $namespace $current.serviceAccountName).imagePullSecrets }}
{{- $pullSecrets = append ($pullSecrets | default list) .name }}
{{- end }}
{{- end }}
{{- /* Kubernetes reads `$$` as `$`, and would otherwise replace each `$(NAME)`. */}}
{{- $dryRun := dict "name" "DRY_RUN" "value" (include "peerd.dryRun" (dict "root" . "running" $running) | replace "$" "$$") }}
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
{{- $metadata := include "peerd.upgradeCheckMetadata" (dict "root" . "name" $name) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-3"
---
# A dry run needs the same permission as the real request. So this account exists only for the check.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-2"
rules:
  - apiGroups: [""]
    resources: [pods, services]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-1"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $name | quote }}
    namespace: {{ $namespace | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $metadata | nindent 2 }}
    {{- include "peerd.printedLog" . | nindent 4 }}
spec:
  # Helm does not delete a Job that has failed.
  ttlSecondsAfterFinished: 3600
  backoffLimit: 0
  {{- if $isChecked }}
  activeDeadlineSeconds: {{ $seconds }}
  {{- else }}
  completions: 0
  {{- end }}
  template:
    metadata:
      labels:
        {{- include "peerd.merged" (dict "chart" "app: peerd-upgrade-check" "user" $p.commonLabels) | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name | quote }}
      {{- include "peerd.helperPod" . | nindent 6 }}
      terminationGracePeriodSeconds: 1
      {{- include "peerd.scheduling" (dict
        "image" (dict "pullSecrets" $pullSecrets)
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
            {{- include "peerd.uniqueVariables" (append $serve.env $dryRun) | nindent 12 }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          securityContext:
            {{- include "peerd.unprivileged" . | nindent 12 }}
{{- end }}
{{- end }}

{{/* It ends within the annotations, so that an object can add its own. */}}
{{- define "peerd.upgradeCheckMetadata" -}}
name: {{ .name | quote }}
namespace: {{ include "peerd.namespace" .root | quote }}
labels:
  {{- include "peerd.labels" .root | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* What the check offers to the API server, given the `running` DaemonSet, as JSON for `DryRun` in app/cli/preflight.py. */}}
{{- define "peerd.dryRun" -}}
{{- $p := .root.Values.peerd }}
{{- $name := include "peerd.fullname" .root }}
{{- $pod := include "peerd.podTemplate" .root | fromYaml }}
{{- $current := dig "spec" "template" "spec" $pod.spec .running }}
{{- $_ := set $pod.metadata "generateName" (printf "%s-" $name) }}
{{- /* Policies may treat the pods of DaemonSets differently. */}}
{{- with .running }}
{{- $owner := dict "apiVersion" "apps/v1" "kind" "DaemonSet" "name" $name "uid" .metadata.uid "controller" true }}
{{- $_ := set $pod.metadata "ownerReferences" (list $owner) }}
{{- end }}
{{- /* The chart's own account, and its quota for a priority class of the system, may not exist yet. */}}
{{- if dig "create" true $p.serviceAccount }}{{ $_ := set $pod.spec "serviceAccountName" $current.serviceAccountName }}{{ end }}
{{- if hasPrefix "system-" ($p.priorityClassName | default "") }}{{ $_ := set $pod.spec "priorityClassName" $current.priorityClassName }}{{ end }}
{{- $dryRun := dict "pod" $pod }}
{{- if not $p.takeOver }}{{ $_ := set $dryRun "freed_resources" ((first $current.containers).resources | default dict) }}{{ end }}
{{- with include "peerd.portReservation" .root | fromYaml }}
{{- if not (lookup "v1" "Service" .metadata.namespace .metadata.name) }}{{ $_ := set $dryRun "port_reservation" . }}{{ end }}
{{- end }}
{{- toJson $dryRun }}
{{- end }}
