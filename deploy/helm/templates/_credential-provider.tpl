{{/*
The kubelet's paths on each cloud, from the scripts that set up its nodes. They have not been tried there.

AKS's plugin reads azure.json. On some node images the plugin is a link out of its directory, which only a mount of that `plugin` itself follows.
*/}}
{{- define "peerd.cloudProviders" -}}
eks:
  config: /etc/eks/image-credential-provider/config.json
  binDir: /etc/eks/image-credential-provider
gke:
  config: /etc/srv/kubernetes/cri_auth_config.yaml
  binDir: /home/kubernetes/bin
aks:
  config: /var/lib/kubelet/credential-provider-config.yaml
  binDir: /var/lib/kubelet/credential-provider
  plugin: acr-credential-provider
  extraPaths: [/etc/kubernetes/azure.json]
{{- end }}

{{/*
`config` and `binDir` in the pod, and the `mounts` that they need, as YAML; empty without a provider. Both have places of their own, because
the node's /usr/bin must not hide the image's. Extra paths stay the same, because the plugins' arguments name them.

containerd creates a missing path, and cannot start the pod if that fails. /usr is read-only on many node images, so for plugins below it,
the pod mounts a standard directory such as /usr/libexec. Elsewhere, a parent directory could expose the node's secrets.
*/}}
{{- define "peerd.credentialProvider" -}}
{{- with .Values.peerd.upstream.credentialProvider -}}
{{- $paths := . -}}
{{- if kindIs "string" . }}{{ $paths = get (include "peerd.cloudProviders" . | fromYaml) . }}{{ end -}}
{{- $plugin := $paths.plugin | default "" -}}
{{- $hasConfig := eq (dir $paths.config) (clean $paths.binDir) -}}
{{- $mounted := regexFind "^/usr/[^/]+" (clean $paths.binDir) | default (clean $paths.binDir) -}}
{{- $binDir := printf "/run/peerd/providers%s" (trimPrefix $mounted (clean $paths.binDir)) -}}
config: {{ ternary (printf "%s/%s" $binDir (base $paths.config)) "/run/peerd/provider-config" $hasConfig | quote }}
binDir: {{ $binDir | quote }}
mounts:
  {{- if not $hasConfig }}
  - onNode: {{ $paths.config | quote }}
    inPod: /run/peerd/provider-config
  {{- end }}
  - onNode: {{ printf "%s/%s" $mounted $plugin | clean | quote }}
    inPod: {{ printf "/run/peerd/providers/%s" $plugin | clean }}
  {{- range $paths.extraPaths }}
  - onNode: {{ . | quote }}
    inPod: {{ . | quote }}
  {{- end }}
{{- end -}}
{{- end }}
