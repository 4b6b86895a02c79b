{{- define "peerd.fullname" -}}
{{ regexReplaceAll "-+$" (coalesce .Values.fullnameOverride .Values.nameOverride "peerd" | trunc 40) "" }}
{{- end }}

{{- define "peerd.namespace" -}}
{{ .Values.peerd.namespace.k8s | default (printf "%s-ns" (include "peerd.fullname" .)) }}
{{- end }}

{{- define "peerd.serviceAccount" -}}
{{ .Values.peerd.serviceAccount.name | default (include "peerd.fullname" .) }}
{{- end }}

{{/* `image.ref`, unless `repository`, `tag` or `digest` is set. Without `repository`, the other two apply to that of `ref`. */}}
{{- define "peerd.image" -}}
{{- $image := .Values.peerd.image -}}
{{- if or $image.repository $image.tag $image.digest -}}
{{- $image.repository | default (regexReplaceAll "(:[^:/@]+)?(@.*)?$" $image.ref "") -}}
{{- with $image.tag | default (ternary .Chart.AppVersion "" (empty $image.digest)) }}:{{ include "peerd.text" . }}{{ end -}}
{{- with $image.digest }}@{{ . }}{{ end -}}
{{- else -}}
{{ $image.ref }}
{{- end -}}
{{- end }}

{{/*
The keys that lead to `peerd` in the values of the release, separated by slashes. Helm names a subchart by its alias in the path of
its templates: PARENT/charts/ALIAS/templates.
*/}}
{{- define "peerd.valuesPath" -}}
{{- range chunk 2 (splitList "/" .Template.BasePath) | rest }}{{ first . }}/{{ end }}peerd
{{- end }}

{{/* Advice for the notes: these `values` below `peerd`, as YAML for the values of the release. `root` is the chart's context. */}}
{{- define "peerd.advice" -}}
{{- $values := .values -}}
{{- range include "peerd.valuesPath" .root | splitList "/" | reverse }}{{ $values = dict . $values }}{{ end -}}
{{ toYaml $values }}
{{- end }}

{{/* The key of the startup taint; empty if there is none. */}}
{{- define "peerd.startupTaint" -}}
{{ (.Values.peerd.startupTaint).key | default "" }}
{{- end }}

{{- define "peerd.labels" -}}
{{ include "peerd.merged" (dict "chart" (include "peerd.ownLabels" .) "user" .Values.peerd.commonLabels) }}
{{- end }}

{{- define "peerd.ownLabels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
app: peerd
app.kubernetes.io/name: peerd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Labels or annotations: the `chart`'s, as YAML, and the `user`'s, which take precedence. A duplicate key would be invalid YAML. */}}
{{- define "peerd.merged" -}}
{{- /* Not `merge`, which ignores empty values. */}}
{{- $merged := fromYaml .chart }}
{{- range $name, $value := .user }}{{ $_ := set $merged $name $value }}{{ end }}
{{- toYaml $merged }}
{{- end }}

{{/* The port of host:port. */}}
{{- define "peerd.port" -}}
{{ regexFind "[0-9]+$" . }}
{{- end }}

{{/* The host of host:port, without an IPv6 address' brackets; empty if it means all addresses. */}}
{{- define "peerd.host" -}}
{{- $host := regexReplaceAll ":[0-9]+$" . "" | trimPrefix "[" | trimSuffix "]" -}}
{{- if not (has $host (list "0.0.0.0" "::")) }}{{ $host }}{{ end -}}
{{- end }}

{{/* Fails if two listeners have the same port. */}}
{{- define "peerd.checkPorts" -}}
{{- $addresses := .Values.peerd.addresses -}}
{{- $seen := list -}}
{{- range $name := concat (list "http" "peer" "gossip" "metrics" "hub") (ternary (list "serf") list (eq (include "peerd.ownSerf" .) "true")) -}}
{{- $address := get $addresses $name -}}
{{- if $address -}}
{{- $host := include "peerd.host" $address -}}
{{- range $other := $seen -}}
{{- $taken := get $addresses $other -}}
{{- $sameHost := or (not $host) (has (include "peerd.host" $taken) (list "" $host)) -}}
{{- if and $sameHost (eq (include "peerd.port" $taken) (include "peerd.port" $address)) -}}
{{- fail (printf "peerd.addresses.%s (%s) and peerd.addresses.%s (%s) have the same port: give one of them another port" $other $taken $name $address) -}}
{{- end -}}
{{- end -}}
{{- $seen = append $seen $name -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Fails if nodes would refuse podHosts at their start. */}}
{{- define "peerd.checkPodHosts" -}}
{{- $p := .Values.peerd -}}
{{- if include "peerd.words" $p.podHosts -}}
{{- if not $p.addresses.hub -}}
{{- fail "peerd.podHosts needs the pod listener: set peerd.addresses.hub, e.g. to 0.0.0.0:5006" -}}
{{- end -}}
{{- if eq (toString $p.upstream.consent) "cluster" -}}
{{- fail "peerd.podHosts cannot be combined with peerd.upstream.consent=cluster, which would give pods all cached content: use auto or upstream" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Fails if the values turn on --trust-peer-tags, which no longer exists. `--reuse-values` can carry it over from an earlier chart. */}}
{{- define "peerd.checkTrustPeerTags" -}}
{{- $p := .Values.peerd -}}
{{- $fixes := list -}}
{{- if $p.upstream.trustPeerTags -}}
{{- $value := printf "%s.upstream.trustPeerTags" (include "peerd.valuesPath" . | replace "/" ".") -}}
{{- $fixes = append $fixes (printf "remove %s from your values, or pass --set %s=null if you reuse values" $value $value) -}}
{{- end -}}
{{- if has "--trust-peer-tags" ($p.extraArgs | default list) -}}
{{- $fixes = append $fixes "remove --trust-peer-tags from peerd.extraArgs" -}}
{{- end -}}
{{- range $p.extraEnv -}}
{{- $isFalse := and (not .valueFrom) (has (.value | default "" | lower) (list "" "0" "f" "false" "n" "no" "off")) -}}
{{- if and (eq .name "PEERD_TRUST_PEER_TAGS") (not $isFalse) }}{{ $fixes = append $fixes "remove PEERD_TRUST_PEER_TAGS from peerd.extraEnv" }}{{ end -}}
{{- end -}}
{{- if $fixes }}{{ fail (printf "peerd no longer trusts the tags of peers, and each node asks the registry itself: %s" (join "; " $fixes)) }}{{ end -}}
{{- end }}

{{/* A list, or a text separated by spaces, as such a text. */}}
{{- define "peerd.words" -}}
{{- if kindIs "slice" . }}{{ join " " . }}{{ else }}{{ regexReplaceAll "\\s+" (. | default "" | trim) " " }}{{ end -}}
{{- end }}

{{/* A scalar as text; Helm reads every number of a values file as floating point. */}}
{{- define "peerd.text" -}}
{{- if and (kindIs "float64" .) (eq (floor .) .) }}{{ int64 . }}{{ else }}{{ . }}{{ end -}}
{{- end }}

{{/* 0 is a value, and null means the default. */}}
{{- define "peerd.drainSeconds" -}}
{{ ternary 30 .drainSeconds (kindIs "invalid" .drainSeconds) | int64 }}
{{- end }}

{{- define "peerd.authoritySecret" -}}
{{ .Values.peerd.tls.existingSecret | default (printf "%s-ca" (include "peerd.fullname" .)) }}
{{- end }}

{{- define "peerd.serfSecret" -}}
{{ .Values.peerd.serf.existingSecret | default (printf "%s-serf" (include "peerd.fullname" .)) }}
{{- end }}

{{/*
Whether this release created an `object` of the cluster. Such an object must stay in the release, even if the values now call it existing, because
Helm deletes what an upgrade leaves out.
*/}}
{{- define "peerd.created" -}}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .object) .release.Name }}true{{ end -}}
{{- end }}

{{- define "peerd.ownSerf" -}}
{{- if and (eq .Values.peerd.membership "serf") (not .Values.peerd.serf.rpcAddr) }}true{{ end -}}
{{- end }}

{{/* The Secret with the token of an existing Serf agent. */}}
{{- define "peerd.serfToken" -}}
{{- if and (eq .Values.peerd.membership "serf") .Values.peerd.serf.rpcAddr }}{{ .Values.peerd.serf.rpcAuthSecret | default "" }}{{ end -}}
{{- end }}

{{/* The former port of Serf; empty if it has not changed. With auto, it is that of the running DaemonSet. */}}
{{- define "peerd.serfPreviousPort" -}}
{{- $previous := .Values.peerd.serf.previousPort | default "" | include "peerd.text" -}}
{{- if eq $previous "auto" -}}
{{- $previous = "" -}}
{{- $running := lookup "apps/v1" "DaemonSet" (include "peerd.namespace" .) (include "peerd.fullname" .) -}}
{{- range dig "spec" "template" "spec" "containers" list $running -}}
{{- range .env }}{{ if eq .name "PEERD_SERF_BIND" }}{{ $previous = include "peerd.port" (.value | default "") }}{{ end }}{{ end -}}
{{- end -}}
{{- end -}}
{{- if and (eq .Values.peerd.membership "serf") (ne $previous (include "peerd.port" .Values.peerd.addresses.serf)) }}{{ $previous }}{{ end -}}
{{- end }}

{{- define "peerd.join" -}}
{{- if .Values.peerd.join -}}
{{ include "peerd.words" .Values.peerd.join }}
{{- else -}}
{{- $address := ternary .Values.peerd.addresses.serf .Values.peerd.addresses.gossip (eq .Values.peerd.membership "serf") -}}
{{ include "peerd.fullname" . }}-members.{{ include "peerd.namespace" . }}.svc:{{ include "peerd.port" $address }}
{{- end -}}
{{- end }}

{{/*
The labels of nodes on which peerd cannot work, with their values, as YAML. EKS's Fargate and virtual nodes, such as those of AKS, run no
DaemonSets and have no host network. On the nodes of EKS Auto Mode, nobody can give containerd a mirror.
*/}}
{{- define "peerd.unsupportedNodeLabels" -}}
eks.amazonaws.com/compute-type: [fargate, auto]
type: [virtual-kubelet]
{{- end }}

{{/*
Whether the cluster `isKnown`, whether a node `isTalos`, and the keys of all `taints`, as YAML. `allAreTainted` is about the nodes that the chart's
pods select, so an untainted Windows node does not count. The values keep the result, so that a large cluster has to list its nodes only once.
*/}}
{{- define "peerd.nodes" -}}
{{- if not (hasKey .Values "listedNodes") -}}
{{- $isTalos := false -}}
{{- $taints := dict -}}
{{- $selector := include "peerd.selectorWithoutSwitch" .Values.peerd | fromYaml -}}
{{- $unsupported := include "peerd.unsupportedNodeLabels" . | fromYaml -}}
{{- $nodes := lookup "v1" "Node" "" "" -}}
{{- $allAreTainted := not (empty $nodes.items) -}}
{{- range $nodes.items | default list -}}
{{- $labels := .metadata.labels | default dict -}}
{{- $isSelected := true -}}
{{- range $name, $value := $selector }}{{ if ne (get $labels $name) $value }}{{ $isSelected = false }}{{ end }}{{ end -}}
{{- range $name, $values := $unsupported }}{{ if has (get $labels $name) $values }}{{ $isSelected = false }}{{ end }}{{ end -}}
{{- if and $isSelected (not (dig "spec" "taints" list .)) }}{{ $allAreTainted = false }}{{ end -}}
{{- if hasPrefix "Talos" (dig "status" "nodeInfo" "osImage" "" .) }}{{ $isTalos = true }}{{ end -}}
{{- range dig "spec" "taints" list . }}{{ $_ := set $taints .key true }}{{ end -}}
{{- end -}}
{{- $_ := set .Values "listedNodes" (dict "isKnown" (not (empty $nodes)) "isTalos" $isTalos "allAreTainted" $allAreTainted "taints" (keys $taints | sortAlpha)) -}}
{{- end -}}
{{ toYaml .Values.listedNodes }}
{{- end }}

{{/* The platform of the nodes, as far as it changes containerd's paths. EKS, AKS and kind have those of containerd's own packages. */}}
{{- define "peerd.platform" -}}
{{- if eq (.Values.peerd.platform | default "auto") "auto" -}}
{{- $version := .Capabilities.KubeVersion.Version -}}
{{- $platform := "generic" -}}
{{- if contains "+k3s" $version -}}
{{- $platform = "k3s" -}}
{{- else if contains "+rke2" $version -}}
{{- $platform = "rke2" -}}
{{- else if contains "+k0s" $version -}}
{{- $platform = "k0s" -}}
{{- else if contains "-gke" $version -}}
{{- $platform = "gke" -}}
{{- else if (include "peerd.nodes" . | fromYaml).isTalos -}}
{{- $platform = "talos" -}}
{{- end -}}
{{- $_ := set .Values.peerd "platform" $platform -}}
{{- end -}}
{{ .Values.peerd.platform }}
{{- end }}

{{/* containerd's paths on the nodes, as YAML: those of the platform, unless `peerd.containerd` has others. */}}
{{- define "peerd.containerdPaths" -}}
{{- $platform := include "peerd.platform" . -}}
{{- $paths := dict
  "socket" "/run/containerd/containerd.sock"
  "config" "/etc/containerd/config.toml"
  "contentDir" "/var/lib/containerd/io.containerd.content.v1.content"
  "hostsDir" ""
  "laterHostsDirs" (list "/etc/docker/certs.d")
-}}
{{- if has $platform (list "k3s" "rke2") -}}
{{- $agent := printf "/var/lib/rancher/%s/agent" $platform -}}
{{- $_ := set $paths "socket" "/run/k3s/containerd/containerd.sock" -}}
{{- $_ := set $paths "config" (printf "%s/etc/containerd/config.toml" $agent) -}}
{{- $_ := set $paths "contentDir" (printf "%s/containerd/io.containerd.content.v1.content" $agent) -}}
{{- $_ := set $paths "laterHostsDirs" list -}}
{{- else if eq $platform "k0s" -}}
{{- $_ := set $paths "socket" "/run/k0s/containerd.sock" -}}
{{- $_ := set $paths "config" "/etc/k0s/containerd.toml" -}}
{{- $_ := set $paths "contentDir" "/var/lib/k0s/containerd/io.containerd.content.v1.content" -}}
{{- $_ := set $paths "laterHostsDirs" list -}}
{{- else if eq $platform "talos" -}}
{{- /* Its /etc is read-only; this folder is a separate file system that allows writing, and no others can be made. */ -}}
{{- $_ := set $paths "config" "/etc/cri/containerd.toml" -}}
{{- $_ := set $paths "hostsDir" "/etc/cri/conf.d/hosts" -}}
{{- $_ := set $paths "laterHostsDirs" list -}}
{{- else if eq $platform "bottlerocket" -}}
{{- /* SELinux keeps pods from reading /etc/containerd. Without `config`, they mount no configuration and have no mirror files to restore. */ -}}
{{- $_ := set $paths "config" "" -}}
{{- $_ := set $paths "laterHostsDirs" list -}}
{{- end -}}
{{- range $name := keys $paths -}}
{{- $given := get $.Values.peerd.containerd $name -}}
{{- if and (hasKey $.Values.peerd.containerd $name) (not (kindIs "invalid" $given)) }}{{ $_ := set $paths $name $given }}{{ end -}}
{{- end -}}
{{- toYaml $paths -}}
{{- end }}

{{/*
The mirror folder that the serving container writes to, while containerd's configuration is read-only for it. Empty for k3s and RKE2, which may
replace the folder at their start: a mount of it would then lead to the deleted one.
*/}}
{{- define "peerd.ownMirrorFolder" -}}
{{- $platform := include "peerd.platform" . -}}
{{- $paths := include "peerd.containerdPaths" . | fromYaml -}}
{{- if not (has $platform (list "k3s" "rke2")) -}}
{{- $usual := get (dict "gke" "hosts.d" "k0s" "containerd.d/certs.d") $platform | default "certs.d" -}}
{{ $paths.hostsDir | default (printf "%s/%s" (dir $paths.config) $usual) | clean }}
{{- end -}}
{{- end }}

{{/* The mirror folders in containerd's paths, which have volumes of their own. */}}
{{- define "peerd.namedMirrorFolders" -}}
{{- range append (.laterHostsDirs | default list) .hostsDir | compact }}
- {{ clean . | quote }}
{{- end }}
{{- end }}

{{/*
Mounts and volumes by which peerd finds and writes containerd's mirror files, given containerd's `paths` and whether they are `readOnly`.
The folder of containerd's configuration usually contains that of the mirror files, which may be a link to a later folder.
With `ownFolder`, only the mirror folders can be written.
*/}}
{{- define "peerd.mirrorMounts" -}}
# The folder instead of the socket, because containerd creates a new socket at each start. Changes of the host's mounts below it apply
# here too; otherwise this pod would keep mounts of deleted containers.
- name: containerd-run
  mountPath: {{ dir .paths.socket }}
  mountPropagation: HostToContainer
  readOnly: true
{{- if .paths.config }}
- name: containerd-config
  mountPath: {{ dir .paths.config }}
  readOnly: {{ or .readOnly (not (empty .ownFolder)) }}
{{- end }}
{{- if and .ownFolder (not (has .ownFolder (include "peerd.namedMirrorFolders" .paths | fromYamlArray))) }}
- name: usual-mirror-files
  mountPath: {{ .ownFolder }}
{{- end }}
{{- with .paths.hostsDir }}
- name: mirror-files
  mountPath: {{ . }}
  readOnly: {{ $.readOnly }}
{{- end }}
{{- range $index, $folder := without (.paths.laterHostsDirs | default list) .paths.hostsDir }}
- name: later-mirror-files-{{ $index }}
  mountPath: {{ $folder }}
  readOnly: {{ $.readOnly }}
{{- end }}
{{- end }}

{{- define "peerd.mirrorVolumes" -}}
{{- $folders := dict "containerd-run" (dir .socket) -}}
{{- with .config }}{{ $_ := set $folders "containerd-config" (dir .) }}{{ end -}}
{{- with .hostsDir }}{{ $_ := set $folders "mirror-files" . }}{{ end -}}
{{- range $index, $folder := without (.laterHostsDirs | default list) .hostsDir -}}
{{- $_ := set $folders (printf "later-mirror-files-%d" $index) $folder -}}
{{- end -}}
{{- range $name, $folder := $folders }}
- name: {{ $name | quote }}
  hostPath:
    path: {{ $folder }}
    type: DirectoryOrCreate
{{- end }}
{{- end }}

{{/* The command that restores containerd's mirror files, given its paths. */}}
{{- define "peerd.restoreCommand" -}}
- peerd
- hosts
- restore
{{- with .config }}
- --containerd-config={{ . }}
{{- end }}
- --containerd-socket={{ .socket }}
{{- with .hostsDir }}
- --hosts-dir={{ . }}
{{- end }}
{{- end }}

{{/* The images of `hosts`, as a regular expression: what --hosts would share. For nodes without that option. */}}
{{- define "peerd.shareFilter" -}}
{{- $hosts := include "peerd.words" .Values.peerd.hosts | splitList " " | compact -}}
{{- if and $hosts (not (has "_default" $hosts)) -}}
{{- $names := list -}}
{{- range $hosts }}{{ $names = append $names (regexReplaceAll "^https?://" . "" | trimSuffix "/" | regexQuoteMeta) }}{{ end -}}
^({{ join "|" $names }})/
{{- end -}}
{{- end }}

{{/* Whether to render the steps of `helm uninstall`. Without a cluster, the output is for another tool, which may run them at once. */}}
{{- define "peerd.hasHooks" -}}
{{- with .Values.peerd.uninstall.restoreHosts -}}
{{- if or (eq (toString .) "always") (include "peerd.nodes" $ | fromYaml).isKnown }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* The annotations of the steps that `helm uninstall` does first, in the order of their weights. */}}
{{- define "peerd.hook" -}}
helm.sh/hook: pre-delete
helm.sh/hook-weight: {{ . | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/*
The annotation with which Helm 3.18 and newer print the log of a hook. Only builds of the program `helm` name their commit. Flux uses Helm's
library, and its helm-controller 1.4 to 1.6 crashes on this annotation.
*/}}
{{- define "peerd.printedLog" -}}
{{- if .Capabilities.HelmVersion.GitCommit }}helm.sh/hook-output-log-policy: hook-succeeded,hook-failed{{ end -}}
{{- end }}

{{/*
The settings that the safety net and the hooks share. On the host's network, as for peerd itself, neither NetworkPolicies, the network plugin nor
a service mesh's sidecar can stop them.
*/}}
{{- define "peerd.helperPod" -}}
hostNetwork: true
enableServiceLinks: false
{{- end }}

{{/* The security context of containers that need no file of the node. */}}
{{- define "peerd.unprivileged" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/* The environment that a command of peerd needs. */}}
{{- define "peerd.nodeEnv" -}}
- name: PEERD_NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: spec.nodeName
- name: PEERD_ADVERTISE_HOST
  valueFrom:
    fieldRef:
      fieldPath: status.hostIP
{{- end }}

{{/*
A list of variables as YAML, with one variable of each name: of those in the given list, the last one. Helm 4 and Flux reject a duplicate name.

Kubernetes replaces `$(NAME)` with the value of an earlier variable. So `$(NAME) more` extends the value that it replaces, and variables that
refer to a replaced variable move behind the new one.
*/}}
{{- define "peerd.uniqueVariables" -}}
{{- $unique := list }}
{{- range $new := deepCopy . }}
{{- $reference := printf "$(%s)" $new.name }}
{{- $others := list }}
{{- $dependents := list }}
{{- range $unique }}
{{- if eq .name $new.name }}
{{- if contains $reference ($new.value | default "") }}
{{- if .valueFrom }}{{ fail (printf "peerd.extraEnv cannot extend %s, whose value is known only in the pod: set the whole value" .name) }}{{ end }}
{{- $_ := set $new "value" (replace $reference (.value | default "") $new.value) }}
{{- end }}
{{- else if contains $reference (.value | default "") }}
{{- $dependents = append $dependents . }}
{{- else }}
{{- $others = append $others . }}
{{- end }}
{{- end }}
{{- $unique = concat $others (list $new) $dependents }}
{{- end }}
{{- toYaml $unique }}
{{- end }}

{{/*
Options of `peerd serve`, as environment variables, so that they also apply to `kubectl exec … peerd doctor` and other commands.
Empty ones are omitted.
*/}}
{{- define "peerd.options" -}}
{{- $p := .Values.peerd -}}
{{- $containerd := include "peerd.containerdPaths" . | fromYaml -}}
{{- $options := dict
  "PEERD_LOG_LEVEL" (get (dict "warn" "warning" "fatal" "error" "panic" "error") ($p.logLevel | default "") | default $p.logLevel)
  "PEERD_LOG_FORMAT" $p.logFormat
  "PEERD_HTTP_ADDR" $p.addresses.http
  "PEERD_METRICS_ADDR" $p.addresses.metrics
  "PEERD_HUB_ADDR" $p.addresses.hub
  "PEERD_HUB_ALLOW" (include "peerd.words" $p.hubAllow)
  "PEERD_POD_HOSTS" (include "peerd.words" $p.podHosts)
  "PEERD_PEER_ADDR" $p.addresses.peer
  "PEERD_GOSSIP_ADDR" $p.addresses.gossip
  "PEERD_MEMBERSHIP" $p.membership
  "PEERD_JOIN" (include "peerd.join" .)
  "PEERD_ZONE" $p.zone
  "PEERD_FILTER_FP_RATE" $p.filterFalsePositiveRate
  "PEERD_CACHE_DIR" "/var/lib/peerd"
  "PEERD_CACHE_SIZE" $p.cache.size
  "PEERD_CACHE_MIN_FREE" $p.cache.minFree
  "PEERD_CHUNK_SIZE" $p.cache.chunkSize
  "PEERD_PREFETCH" $p.cache.prefetch
  "PEERD_KEEP_FILE" "/run/peerd/keep/keep.yaml"
  "PEERD_KEEP_INTERVAL" $p.keepInterval
  "PEERD_KEEP_GRACE" $p.keepGrace
  "PEERD_DEFAULT_REGISTRY" $p.upstream.defaultRegistry
  "PEERD_TAG_TTL" $p.upstream.tagTTL
  "PEERD_PULL_THROUGH" $p.upstream.pullThrough
  "PEERD_UPSTREAM_DENY_UNLISTED" $p.upstream.denyUnlisted
  "PEERD_AIR_GAPPED" $p.upstream.airGapped
  "PEERD_CONSENT" $p.upstream.consent
  "PEERD_CONSENT_TTL" $p.upstream.consentTTL
  "PEERD_MIRROR_TIMEOUT" $p.upstream.mirrorTimeout
  "PEERD_CONTAINERD_SOCKET" $containerd.socket
  "PEERD_CONTAINERD_NAMESPACE" $p.containerd.namespace
  "PEERD_CONTAINERD_CONFIG" $containerd.config
  "PEERD_CONTAINERD_CONTENT_DIR" $containerd.contentDir
  "PEERD_HOSTS_DIR" $containerd.hostsDir
  "PEERD_SHARE_FILTER" $p.containerd.shareFilter
  "PEERD_PREPARE" (ternary "*" (include "peerd.words" (ternary "" $p.prepare (kindIs "bool" $p.prepare))) (eq (toString $p.prepare) "true"))
  "PEERD_STARTUP_TAINT" (include "peerd.startupTaint" .)
  "PEERD_DOWNLOAD_LIMIT" ($p.downloads).limit
  "PEERD_CLUSTER_UPSTREAM_LIMIT" $p.upstream.clusterLimit
  "PEERD_UPLOAD_LIMIT" $p.uploads.limit
  "PEERD_MAX_UPLOADS" $p.uploads.max
  "PEERD_TAKE_OVER" (ternary "true" "" ($p.takeOver | default false))
  "PEERD_DRAIN_TIMEOUT" (printf "%ss" (include "peerd.drainSeconds" $p))
-}}
{{- $allow := include "peerd.words" $p.upstream.allow -}}
{{- if $p.configureMirrors -}}
{{- $_ := set $options "PEERD_HOSTS" (include "peerd.words" $p.hosts) -}}
{{- else -}}
{{- /* --hosts would write mirror files, refuse other registries, and narrow a share filter. */}}
{{- $_ := set $options "PEERD_MANUAL_HOSTS" (include "peerd.words" $p.hosts) -}}
{{- /* Unlike the list, this allows a name without a port at every port. */}}
{{- $names := splitList " " $allow -}}
{{- range include "peerd.words" $p.hosts | splitList " " }}{{ if ne . "_default" }}{{ $names = append $names (regexReplaceAll "^https?://" . "" | trimSuffix "/") }}{{ end }}{{ end -}}
{{- $allow = $names | compact | uniq | join " " -}}
{{- $_ := set $options "PEERD_SHARE_FILTER" (coalesce $p.containerd.shareFilter (include "peerd.shareFilter" .)) -}}
{{- end -}}
{{- $_ := set $options "PEERD_UPSTREAM_ALLOW" $allow -}}
{{- /* `peerd selftest` serves its test file at this address. */}}
{{- $registries := list -}}
{{- range $name, $url := merge (dict) ($p.upstream.registries | default dict) (dict "selftest.test" "http://127.0.0.1:5007") }}{{ $registries = append $registries (printf "%s=%s" $name $url) }}{{ end -}}
{{- $_ := set $options "PEERD_REGISTRY" (join " " $registries) -}}
{{- $hubs := list -}}
{{- range $name, $url := $p.upstream.hubs }}{{ $hubs = append $hubs (printf "%s=%s" $name $url) }}{{ end -}}
{{- $_ := set $options "PEERD_HUB" (join " " $hubs) -}}
{{- if $p.tls.volume -}}
{{- $_ := merge $options (dict "PEERD_TLS_CA" "/run/peerd/tls/ca.crt" "PEERD_TLS_CERT" "/run/peerd/tls/tls.crt" "PEERD_TLS_KEY" "/run/peerd/tls/tls.key") -}}
{{- else -}}
{{- $_ := merge $options (dict "PEERD_TLS_CA" "/run/peerd/tls/ca/ca.crt" "PEERD_TLS_CERT" "/run/peerd/tls/$(PEERD_NODE_NAME).crt" "PEERD_TLS_KEY" "/run/peerd/tls/$(PEERD_NODE_NAME).key") -}}
{{- end -}}
{{- if include "peerd.ownSerf" . -}}
{{- $_ := merge $options (dict "PEERD_SERF_BIND" $p.addresses.serf "PEERD_SERF_KEY_FILE" "/run/peerd/serf/serf.key") -}}
{{- else -}}
{{- $_ := set $options "PEERD_SERF_RPC_ADDR" $p.serf.rpcAddr -}}
{{- if include "peerd.serfToken" . }}{{ $_ := set $options "PEERD_SERF_RPC_AUTH_FILE" "/run/peerd/serf-rpc/rpc-auth" }}{{ end -}}
{{- end -}}
{{- $_ := set $options "PEERD_SERF_PREVIOUS_PORT" (include "peerd.serfPreviousPort" .) -}}
{{- if $p.upstream.credentialsSecret }}{{ $_ := set $options "PEERD_REGISTRY_AUTH" "/run/peerd/credentials/config.json" }}{{ end -}}
{{- with include "peerd.credentialProvider" . | fromYaml -}}
{{- $_ := merge $options (dict "PEERD_CREDENTIAL_PROVIDER_CONFIG" .config "PEERD_CREDENTIAL_PROVIDER_BIN_DIR" .binDir) -}}
{{- end -}}
{{- if $p.upstream.caConfigMap }}{{ $_ := set $options "PEERD_UPSTREAM_CA" "/run/peerd/upstream/ca.crt" }}{{ end -}}
{{- range $name := keys $options | sortAlpha }}
{{- $value := get $options $name }}
{{- if not (or (kindIs "invalid" $value) (eq (toString $value) "")) }}
- name: {{ $name | quote }}
  value: {{ include "peerd.text" $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The fields of every pod that decide where it runs, given `peerd` of the values. The node selector `peerd: "off"` turns peerd off
(docs/emergencies.md). It applies only to pods with `hasSwitch`, so that the safety net and the uninstall still work.

Never set `nodeName`. It is the emergency switch, which outlasts upgrades and rollbacks only because no release has that field.
*/}}
{{- define "peerd.scheduling" }}
{{- with .image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- with ternary .nodeSelector (include "peerd.selectorWithoutSwitch" . | fromYaml) (not (empty .hasSwitch)) }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
affinity:
  {{- include "peerd.withoutUnsupportedNodes" (.affinity | default dict) | nindent 2 }}
{{- with .priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{- define "peerd.isOff" -}}
{{- if eq (get (.nodeSelector | default dict) "peerd") "off" }}true{{ end -}}
{{- end }}

{{/*
Whether a patch has added `peerd: "off"` to the node selector of a DaemonSet that is applied on the server, as by Helm 4. The server treats a node
selector as one value, so an upgrade has to repeat the patch, or it would conflict with it. Helm 3 merges the two by itself.
*/}}
{{- define "peerd.isSelectorPatchedOff" -}}
{{- $running := lookup "apps/v1" "DaemonSet" (include "peerd.namespace" .) (include "peerd.fullname" .) -}}
{{- $isApplied := false -}}
{{- $isPatched := false -}}
{{- range dig "metadata" "managedFields" list $running -}}
{{- $fields := dig "fieldsV1" "f:spec" "f:template" "f:spec" dict . -}}
{{- if and (eq .operation "Apply") (hasKey $fields "f:containers") }}{{ $isApplied = true }}{{ end -}}
{{- if and (eq .operation "Update") (hasKey $fields "f:nodeSelector") }}{{ $isPatched = true }}{{ end -}}
{{- end -}}
{{- if and $isApplied $isPatched }}{{ include "peerd.isOff" $running.spec.template.spec }}{{ end -}}
{{- end }}

{{- define "peerd.selectorWithoutSwitch" -}}
{{- $selector := .nodeSelector | default dict -}}
{{ ternary (omit $selector "peerd") $selector (eq (include "peerd.isOff" .) "true") | toYaml }}
{{- end }}

{{/*
This affinity, changed so that it excludes unsupported nodes, as YAML. A node has to match only one of the required terms, so each term gets the
exclusion. An empty term matches no node, and stays empty.
*/}}
{{- define "peerd.withoutUnsupportedNodes" -}}
{{- $exclusion := list }}
{{- range $name, $values := include "peerd.unsupportedNodeLabels" . | fromYaml }}
{{- $exclusion = append $exclusion (dict "key" $name "operator" "NotIn" "values" $values) }}
{{- end }}
{{- $affinity := deepCopy . }}
{{- $ofNodes := $affinity.nodeAffinity | default dict }}
{{- $terms := ($ofNodes.requiredDuringSchedulingIgnoredDuringExecution).nodeSelectorTerms | default (list (dict "matchExpressions" $exclusion)) }}
{{- range $terms }}
{{- if or .matchExpressions .matchFields }}{{ $_ := set . "matchExpressions" (concat (.matchExpressions | default list) $exclusion | uniq) }}{{ end }}
{{- end }}
{{- $_ := set $ofNodes "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) }}
{{- set $affinity "nodeAffinity" $ofNodes | toYaml }}
{{- end }}

{{/* `peerd.scheduling` for the pods of DaemonSets, which tolerate the startup taint whatever else they tolerate. */}}
{{- define "peerd.schedulingOnEachNode" }}
{{- $tolerations := .tolerations | default list }}
{{- with (.startupTaint).key }}{{ $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}{{ end }}
{{- include "peerd.scheduling" (merge (dict "tolerations" $tolerations) .) }}
{{- end }}

{{/*
The tolerations of peerd, without those for passing taints: a pod would fail or never start on a node that is new, full, cordoned, leaving or dead.

Kubernetes cannot express "all taints except these". So a toleration without a key is replaced by one for each usual taint, and for each that a node
has at the install or upgrade.
*/}}
{{- define "peerd.tolerationsOfHealthy" -}}
{{- $tolerations := list }}
{{- $passing := "^(node.kubernetes.io|karpenter.sh|aws-node-termination-handler)/|ClusterAutoscaler$|/impending-node-termination$" }}
{{- range $given := .Values.peerd.tolerations }}
{{- $keys := list $given.key }}
{{- if not $given.key }}
{{- $usual := list "node-role.kubernetes.io/control-plane" "node-role.kubernetes.io/master" "CriticalAddonsOnly" }}
{{- $keys = concat $usual (include "peerd.nodes" $ | fromYaml).taints | uniq }}
{{- end }}
{{- range $keys }}
{{- if not (or (regexMatch $passing .) (eq . (include "peerd.startupTaint" $))) }}{{ $tolerations = append $tolerations (merge (dict "key" .) $given) }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $tolerations }}
{{- end }}
