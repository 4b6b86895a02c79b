{{- /* Everything that may change Nodes. It exists only with peerd.startupTaint.key. */}}
{{- with $key := include "peerd.startupTaint" $ }}
{{- $p := $.Values.peerd }}
{{- $namespace := include "peerd.namespace" $ }}
{{- $name := printf "%s-startup-taint" (include "peerd.fullname" $) }}
{{- $ownAccount := include "peerd.serviceAccount" $ }}
{{- $seconds := dig "timeoutSeconds" 300 $p.startupTaint | int64 }}
{{- $verbs := dict $ownAccount (list "patch") }}
{{- if $seconds }}
{{- $_ := set $verbs $name (list "get" "list" "patch") }}
{{- end }}
{{- range $account, $allowed := $verbs }}
{{- $role := ternary (printf "%s-overdue" $name) $name (eq $account $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: {{ toJson $allowed }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $account | quote }}
    namespace: {{ $namespace | quote }}
{{- end }}
{{- if semverCompare ">=1.30.0-0" $.Capabilities.KubeVersion.Version }}
---
# A role cannot be limited to one field, or to the node of the pod that asks.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [nodes]
        operations: [UPDATE]
  matchConditions:
    - name: peerd
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:{{ $namespace }}:{{ $ownAccount }}', 'system:serviceaccount:{{ $namespace }}:{{ $name }}']
  variables:
    - name: before
      expression: dyn(oldObject)
    - name: after
      expression: dyn(object)
  validations:
    - message: peerd may only change its own node
      expression: >-
        request.userInfo.username == 'system:serviceaccount:{{ $namespace }}:{{ $name }}' ||
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([]) == [request.name]
    - message: peerd may only remove the taint {{ $key }}
      expression: >-
        variables.after.spec.?taints.orValue([]) == variables.before.spec.?taints.orValue([]).filter(taint, taint.key != '{{ $key }}')
    - message: peerd may change nothing but taints
      expression: >-
        ['metadata', 'spec'].all(part, [variables.before[part], variables.after[part]].all(fields, fields.all(field,
          field in ['taints', 'managedFields'] || variables.before[part][?field] == variables.after[part][?field])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
  validationActions: [Deny]
{{- end }}
{{- if $seconds }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
---
# Releases nodes on which peerd does not start.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "peerd.fullname" $ }}-taint
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 240
      template:
        metadata:
          labels:
            {{- include "peerd.merged" (dict "chart" "app: peerd-startup-taint" "user" $p.commonLabels) | nindent 12 }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $name | quote }}
          enableServiceLinks: false
          {{- /* Not on a tainted node, where its image may be what is missing. */}}
          {{- $tolerations := list (dict "key" "CriticalAddonsOnly" "operator" "Exists") (dict "key" "node-role.kubernetes.io/control-plane" "operator" "Exists") }}
          {{- include "peerd.scheduling" (merge (dict "tolerations" $tolerations) (pick $p "image" "nodeSelector")) | trim | nindent 10 }}
          # Each new pod restarts the time after which Karpenter consolidates a node, and the scheduler would choose the emptiest one.
          affinity:
            nodeAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  preference:
                    matchExpressions:
                      - {key: karpenter.sh/nodepool, operator: DoesNotExist}
            podAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  podAffinityTerm:
                    topologyKey: kubernetes.io/hostname
                    namespaces: [kube-system]
                    labelSelector:
                      matchLabels:
                        k8s-app: kube-dns
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: overdue
              image: {{ include "peerd.image" $ | quote }}
              imagePullPolicy: {{ $p.image.pullPolicy }}
              command: [python3, -m, app.cli.overdue, {{ $key | quote }}, {{ $seconds | quote }}]
              resources:
                requests:
                  cpu: 50m
                  memory: 128Mi
                limits:
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
{{- end }}
{{- end }}
