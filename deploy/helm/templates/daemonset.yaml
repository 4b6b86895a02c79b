{{- include "peerd.checkPorts" . }}
{{- include "peerd.checkPodHosts" . }}
{{- include "peerd.checkTrustPeerTags" . }}
{{- $p := .Values.peerd }}
{{- if include "peerd.isSelectorPatchedOff" . }}{{ $_ := set $p "nodeSelector" (merge (dict "peerd" "off") ($p.nodeSelector | default dict)) }}{{ end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "peerd.fullname" . | quote }}
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
  annotations:
    checksum/configuration: {{ include "peerd.configurationChecksum" . | quote }}
spec:
  selector:
    matchLabels:
      app: peerd
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      {{- if $p.takeOver }}
      # The new pod starts next to the old one and takes over its listeners. So no container declares ports: on the host's network,
      # the scheduler never places two pods that declare the same port on one node.
      maxSurge: {{ $p.maxUnavailable | default 1 }}
      maxUnavailable: 0
      {{- else }}
      maxUnavailable: {{ $p.maxUnavailable | default 1 }}
      maxSurge: 0
      {{- end }}
  # Other nodes must learn what this one has before the next nodes are updated. With takeOver, the old process answers the new pod's probes until the
  # new one has taken over. Kubernetes ends the old one after this time, and a start takes 35 seconds on a node with no more CPU than requested.
  minReadySeconds: {{ ternary 35 5 ($p.takeOver | default false) }}
  template:
    {{- include "peerd.podTemplate" . | trim | nindent 4 }}

{{- /* Identifies the pods, but not their nodes. upgrade-check.yaml checks each configuration once. */}}
{{- define "peerd.configurationChecksum" -}}
{{- $pod := include "peerd.podTemplate" . | fromYaml -}}
{{ list $pod.metadata (omit $pod.spec "nodeSelector" "affinity" "tolerations") | toJson | sha256sum }}
{{- end }}

{{- define "peerd.podTemplate" }}
{{- $p := .Values.peerd }}
{{- $containerd := include "peerd.containerdPaths" . | fromYaml }}
{{- $provider := include "peerd.credentialProvider" . | fromYaml }}
{{- $writesMirrors := and $p.configureMirrors (include "peerd.words" $p.hosts) }}
{{- if and $writesMirrors (not $containerd.config) }}
{{- fail "on Bottlerocket, pods cannot write containerd's hosts.toml files: set peerd.configureMirrors=false, and configure the mirror in the nodes' settings (docs/platforms.md#bottlerocket)" }}
{{- end }}
{{- $restoresMirrors := and (not $writesMirrors) $containerd.config }}
{{- $ownFolder := and $writesMirrors (include "peerd.ownMirrorFolder" .) }}
{{- $podLabels := include "peerd.merged" (dict "chart" (include "peerd.podLabels" .) "user" $p.commonLabels) }}
{{- $extraEnv := $p.extraEnv | default list }}
metadata:
  labels:
    {{- include "peerd.merged" (dict "chart" $podLabels "user" $p.podLabels) | nindent 4 }}
  annotations:
    {{- include "peerd.merged" (dict "chart" (include "peerd.podAnnotations" $p) "user" $p.podAnnotations) | nindent 4 }}
spec:
  # containerd and overlaybd use peerd on the host's loopback.
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  # On a new node, peerd may start before the cluster's DNS is reachable. By default, glibc repeats a query once, after five seconds.
  # It also accepts a late response to an earlier attempt, so a slow name server still has ten seconds.
  dnsConfig:
    options:
      - name: timeout
        value: "2"
      - name: attempts
        value: "5"
  serviceAccountName: {{ include "peerd.serviceAccount" . | quote }}
  # A Service named `peerd` would set PEERD_PORT, which peerd would take for an option.
  enableServiceLinks: false
  terminationGracePeriodSeconds: {{ add (include "peerd.drainSeconds" $p) 30 }}
  {{- include "peerd.schedulingOnEachNode" (merge (dict "hasSwitch" true) $p) | trim | nindent 2 }}
  {{- with $p.podSecurityContext }}
  securityContext:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if or (not $p.tls.volume) $writesMirrors $restoresMirrors }}
  initContainers:
  {{- end }}
    {{- if or (not $p.tls.volume) $writesMirrors }}
    # Does what the container on the network must not: it sees the CA's key, and can write next to containerd's configuration, where a link to
    # the mirror folder may be needed. Both run at once, because each init container delays the start by seconds.
    - name: prepare
      image: {{ include "peerd.image" . | quote }}
      imagePullPolicy: {{ $p.image.pullPolicy }}
      command:
        {{- if $writesMirrors }}
        # peerd also starts without mirror files, and reports the reason.
        - sh
        - -c
        - peerd hosts install & "$@" && wait
        - sh
        {{- end }}
        {{- if not $p.tls.volume }}
        - peerd
        - certs
        - issue
        - --name=$(PEERD_NODE_NAME)
        - --ip=$(PEERD_ADVERTISE_HOST)
        - --days={{ int64 $p.tls.days }}
        - --ca=/run/peerd/authority/tls.crt
        - --ca-key=/run/peerd/authority/tls.key
        - --out=/run/peerd/tls
        - --ca-out=/run/peerd/tls/ca/ca.crt
        {{- end }}
      env:
        {{- $names := list "PEERD_NODE_NAME" }}
        {{- if $writesMirrors }}
        {{- $names = concat $names (list "PEERD_HOSTS" "PEERD_HOSTS_DIR" "PEERD_CONTAINERD_CONFIG" "PEERD_CONTAINERD_SOCKET" "PEERD_HTTP_ADDR" "PEERD_REGISTRY" "PEERD_TAKE_OVER") }}
        {{- end }}
        {{- $variables := include "peerd.nodeEnv" . | fromYamlArray }}
        {{- range concat (include "peerd.options" . | fromYamlArray) $extraEnv }}
        {{- if has .name $names }}{{ $variables = append $variables . }}{{ end }}
        {{- end }}
        {{- include "peerd.uniqueVariables" $variables | nindent 8 }}
      {{- with $p.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- toYaml $p.securityContext | nindent 8 }}
      volumeMounts:
        {{- if not $p.tls.volume }}
        - name: authority
          mountPath: /run/peerd/authority
          readOnly: true
        - name: tls
          mountPath: /run/peerd/tls
        {{- end }}
        {{- if $writesMirrors }}
        {{- include "peerd.mirrorMounts" (dict "paths" $containerd "readOnly" false) | nindent 8 }}
        {{- end }}
    {{- end }}
    {{- if $restoresMirrors }}
    # Removes the mirrors that peerd may have written under other values.
    - name: restore
      image: {{ include "peerd.image" . | quote }}
      imagePullPolicy: {{ $p.image.pullPolicy }}
      command:
        {{- include "peerd.restoreCommand" $containerd | nindent 8 }}
      {{- with $p.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- toYaml $p.securityContext | nindent 8 }}
      volumeMounts:
        {{- include "peerd.mirrorMounts" (dict "paths" $containerd "readOnly" false) | nindent 8 }}
    {{- end }}
  containers:
    - name: peerd
      image: {{ include "peerd.image" . | quote }}
      imagePullPolicy: {{ $p.image.pullPolicy }}
      command: [peerd]
      args:
        - serve
        {{- /* peerd would reject this flag, although it asks for what peerd always does. */}}
        {{- range without ($p.extraArgs | default list) "--no-trust-peer-tags" }}
        - {{ . | quote }}
        {{- end }}
      env:
        {{- include "peerd.uniqueVariables" (concat (include "peerd.serveEnv" . | fromYamlArray) $extraEnv) | nindent 8 }}
      {{- if $writesMirrors }}
      # containerd reports the error of its first host, so a refused connection to peerd would hide the cause of each failed pull.
      lifecycle:
        preStop:
          exec:
            command:
              - python3
              - -m
              - app.cli.when_off
              - {{ include "peerd.fullname" . | quote }}
              - --
              - env
              - --unset=PEERD_HOSTS
              {{- include "peerd.restoreCommand" $containerd | nindent 14 }}
      {{- end }}
      # The pod is ready as soon as this returns. There is no readiness probe: no Service depends on it, and it would fail, with a
      # warning event, whenever a pod ends.
      startupProbe:
        exec:
          command:
            - python3
            - -IS
            - -c
            - {{ .Files.Get "files/started.py" | quote }}
            - {{ regexReplaceAll ":[0-9]+$" $p.addresses.metrics "" | trimAll "[]" | quote }}
            - {{ include "peerd.port" $p.addresses.metrics | quote }}
        periodSeconds: 1
        timeoutSeconds: 3600
        failureThreshold: 1
        terminationGracePeriodSeconds: 1
      # The kernel accepts connections for a hung process, so pulls wait until it is killed, 40 to 47 seconds later. It could not drain
      # anyway. A process that is only short of CPU time has to answer one of four probes within ten seconds.
      livenessProbe:
        httpGet:
          path: /healthz
          port: {{ include "peerd.port" $p.addresses.metrics }}
          {{- with include "peerd.host" $p.addresses.metrics }}
          host: {{ . | quote }}
          {{- end }}
        periodSeconds: 5
        timeoutSeconds: 10
        failureThreshold: 4
        terminationGracePeriodSeconds: 1
      {{- with $p.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- toYaml $p.securityContext | nindent 8 }}
      volumeMounts:
        - name: tls
          mountPath: /run/peerd/tls
          readOnly: true
        {{- if include "peerd.ownSerf" . }}
        - name: serf-key
          mountPath: /run/peerd/serf
          readOnly: true
        {{- end }}
        {{- if include "peerd.serfToken" . }}
        - name: serf-rpc
          mountPath: /run/peerd/serf-rpc
          readOnly: true
        {{- end }}
        {{- if $p.upstream.credentialsSecret }}
        - name: credentials
          mountPath: /run/peerd/credentials
          readOnly: true
        {{- end }}
        {{- range $index, $mount := $provider.mounts }}
        - name: credential-provider-{{ $index }}
          mountPath: {{ $mount.inPod | quote }}
          readOnly: true
        {{- end }}
        {{- if $p.upstream.caConfigMap }}
        - name: upstream-ca
          mountPath: /run/peerd/upstream
          readOnly: true
        {{- end }}
        - name: keep
          mountPath: /run/peerd/keep
          readOnly: true
        - name: cache
          mountPath: /var/lib/peerd
        - name: tmp
          mountPath: /tmp
        {{- include "peerd.mirrorMounts" (dict "paths" $containerd "readOnly" (not $writesMirrors) "ownFolder" $ownFolder) | nindent 8 }}
        {{- with $containerd.contentDir }}
        - name: containerd-content
          mountPath: {{ . }}
          readOnly: true
        {{- end }}
        {{- with $p.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: tls
      {{- if $p.tls.volume }}
      {{- toYaml $p.tls.volume | nindent 6 }}
      {{- else }}
      emptyDir:
        medium: Memory
        sizeLimit: 1Mi
    - name: authority
      secret:
        secretName: {{ include "peerd.authoritySecret" . | quote }}
        defaultMode: 0400
      {{- end }}
    {{- if include "peerd.ownSerf" . }}
    - name: serf-key
      secret:
        secretName: {{ include "peerd.serfSecret" . | quote }}
        defaultMode: 0400
        items:
          - key: serf.key
            path: serf.key
    {{- end }}
    {{- with include "peerd.serfToken" . }}
    - name: serf-rpc
      secret:
        secretName: {{ . | quote }}
        defaultMode: 0400
        items:
          - key: rpc-auth
            path: rpc-auth
    {{- end }}
    {{- with $p.upstream.credentialsSecret }}
    - name: credentials
      secret:
        secretName: {{ . | quote }}
        defaultMode: 0400
        items:
          - key: .dockerconfigjson
            path: config.json
    {{- end }}
    {{- range $index, $mount := $provider.mounts }}
    # Without a type, so that peerd also starts on a node that lacks the path, and reports that.
    - name: credential-provider-{{ $index }}
      hostPath:
        path: {{ $mount.onNode | quote }}
    {{- end }}
    {{- with $p.upstream.caConfigMap }}
    - name: upstream-ca
      configMap:
        name: {{ . | quote }}
        items:
          - key: ca.crt
            path: ca.crt
    {{- end }}
    - name: keep
      configMap:
        name: {{ printf "%s-keep" (include "peerd.fullname" .) | quote }}
    - name: cache
      {{- if $p.cache.hostPath }}
      hostPath:
        path: {{ $p.cache.hostPath }}
        type: DirectoryOrCreate
      {{- else }}
      emptyDir: {}
      {{- end }}
    - name: tmp
      emptyDir: {}
    {{- include "peerd.mirrorVolumes" $containerd | trim | nindent 4 }}
    {{- if and $ownFolder (not (has $ownFolder (include "peerd.namedMirrorFolders" $containerd | fromYamlArray))) }}
    - name: usual-mirror-files
      hostPath:
        path: {{ $ownFolder }}
        type: DirectoryOrCreate
    {{- end }}
    {{- with $containerd.contentDir }}
    - name: containerd-content
      hostPath:
        path: {{ . }}
        type: DirectoryOrCreate
    {{- end }}
    {{- with $p.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/* The chart's own variables for `peerd serve`. */}}
{{- define "peerd.serveEnv" -}}
{{- $p := .Values.peerd }}
{{- $address := include "peerd.host" $p.addresses.http | default "127.0.0.1" }}
{{ include "peerd.nodeEnv" . }}
# The pod that events are about. Its host name is that of the node.
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: POD_UID
  valueFrom:
    fieldRef:
      fieldPath: metadata.uid
- name: POD_NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
# A new machine cannot help pulling this one before peerd runs.
- name: POD_IMAGE
  value: {{ include "peerd.image" . | quote }}
# For advice that names Helm values.
- name: HELM_RELEASE_NAME
  value: {{ .Release.Name | quote }}
- name: HELM_RELEASE_NAMESPACE
  value: {{ .Release.Namespace | quote }}
- name: HELM_VALUES_PATH
  value: {{ include "peerd.valuesPath" . | quote }}
# The node for `kubectl exec … peerd status` and similar commands.
- name: PEERD_NODE
  value: http://{{ ternary (printf "[%s]" $address) $address (contains ":" $address) }}:{{ include "peerd.port" $p.addresses.http }}
{{ include "peerd.options" . | trim }}
{{- end }}

{{- define "peerd.podLabels" -}}
app: peerd
app.kubernetes.io/name: peerd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "peerd.podAnnotations" -}}
kubectl.kubernetes.io/default-container: peerd
{{- if .metrics.prometheus.aksAutoDiscovery }}
prometheus.io/scrape: "true"
prometheus.io/path: /metrics/prometheus
prometheus.io/port: {{ include "peerd.port" .addresses.metrics | quote }}
{{- end }}
{{- end }}
