{{- /* Everything that may change Nodes. It exists only with peerd.startupTaint.key. */}}
{{- with $key := include "peerd.startupTaint" $ }}
{{- $p := $.Values.peerd }}
{{- $namespace := include "peerd.namespace" $ }}
{{- $name := printf "%s-startup-taint" (include "peerd.fullname" $) }}
{{- $ownAccount := include "peerd.serviceAccount" $ }}
{{- /* Only 0 removes the safety net; null does not. */}}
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
# Releases nodes on which peerd does not start. Its pods run before they are needed, so they then need neither a registry nor room on a node.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "peerd.fullname" $ }}-taint
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.labels" $ | nindent 4 }}
spec:
  replicas: 2
  selector:
    matchLabels:
      app: peerd-startup-taint
  # A pod ends only after its replacement has worked once, so a broken upgrade leaves both running.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  template:
    metadata:
      labels:
        {{- include "peerd.merged" (dict "chart" "app: peerd-startup-taint" "user" $p.commonLabels) | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      serviceAccountName: {{ $name | quote }}
      {{- include "peerd.helperPod" $ | nindent 6 }}
      terminationGracePeriodSeconds: 1
      {{- /* Also on a new node, because there may be no other. In a tainted pool only if the values name it, or there is no other. */}}
      {{- $tolerations := list (dict "key" "CriticalAddonsOnly" "operator" "Exists") (dict "key" "node-role.kubernetes.io/control-plane" "operator" "Exists") }}
      {{- $tolerations = append $tolerations (dict "key" $key "operator" "Exists") }}
      {{- $named := list }}
      {{- range $p.tolerations }}{{ $named = append $named .key }}{{ end }}
      {{- range include "peerd.tolerationsOfHealthy" $ | fromYamlArray }}
      {{- if or (has .key $named) (include "peerd.nodes" $ | fromYaml).allAreTainted }}{{ $tolerations = append $tolerations . | uniq }}{{ end }}
      {{- end }}
      {{- $affinity := include "peerd.taintAffinity" $p | fromYaml }}
      {{- include "peerd.scheduling" (merge (dict "tolerations" $tolerations "affinity" $affinity) (pick $p "image" "nodeSelector" "priorityClassName")) | trim | nindent 6 }}
      {{- $command := list "python3" "-m" "app.cli.overdue" $key (toString $seconds) }}
      initContainers:
        - name: first
          command: {{ toJson $command }}
          {{- include "peerd.taintContainer" $ | nindent 10 }}
      containers:
        # Each round is a new process, so nothing can hang or grow for long.
        - name: overdue
          command:
            - sh
            - -c
            - while sleep {{ min $seconds 60 }}; do if timeout 240 "$@"; then rm -f /dev/shm/failed; else touch /dev/shm/failed; fi; done
            - sh
          args: {{ toJson $command }}
          # A failed round shows here. An exit would delay later rounds by the kubelet's back-off, and an emptyDir would stop `kubectl drain`.
          readinessProbe:
            exec:
              command: [sh, -c, test ! -e /dev/shm/failed]
            timeoutSeconds: 10
            failureThreshold: 1
          {{- include "peerd.taintContainer" $ | nindent 10 }}
{{- end }}
{{- end }}

{{/* On two different nodes, and on nodes that stay anyway: those have the image, and the pods keep no empty node alive. */}}
{{- define "peerd.taintAffinity" -}}
nodeAffinity:
  {{- with ((.affinity).nodeAffinity).requiredDuringSchedulingIgnoredDuringExecution }}
  requiredDuringSchedulingIgnoredDuringExecution:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      preference:
        matchExpressions:
          - {key: karpenter.sh/nodepool, operator: DoesNotExist}
podAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 20
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        namespaces: [kube-system]
        labelSelector:
          matchLabels:
            k8s-app: kube-dns
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            app: peerd-startup-taint
{{- end }}

{{- define "peerd.taintContainer" -}}
image: {{ include "peerd.image" . | quote }}
{{- /* With Always, a container could not restart while the registry is down. */}}
imagePullPolicy: {{ .Values.peerd.image.pullPolicy | replace "Always" "IfNotPresent" }}
{{- with .Values.peerd.helperResources }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  {{- include "peerd.unprivileged" . | nindent 2 }}
{{- end }}
