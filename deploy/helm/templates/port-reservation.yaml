{{- /*
Reserves the ports of peerd's listeners that are node ports. Otherwise anybody who may create a Service could claim such a port, and kube-proxy
would send its connections, even those to 127.0.0.1, to that Service.
*/}}
{{- with include "peerd.portReservation" . | fromYaml }}
{{- include "peerd.checkPortReservation" . }}
{{- toYaml . }}
{{- end }}

{{/* The Service, as YAML; empty if there is none. */}}
{{- define "peerd.portReservation" -}}
{{- $addresses := .Values.peerd.addresses }}
{{- $names := dict }}
{{- range $name, $address := ternary $addresses (omit $addresses "serf") (eq (include "peerd.ownSerf" .) "true") }}
{{- $port := include "peerd.port" ($address | default "") }}
{{- if and (ge (int $port) 30000) (le (int $port) 32767) }}{{ $_ := set $names $port $name }}{{ end }}
{{- end }}
{{- if and $names (not .Values.peerd.skipPortReservation) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "peerd.fullname" . }}-port-reservation
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
    # kube-proxy and Cilium ignore the Services of another proxy. Before 1.17, Cilium does not tell UDP from TCP, and would refuse peerd's listener.
    service.kubernetes.io/service-proxy-name: none
spec:
  type: NodePort
  # No pod has this label. Gatekeeper's policy for unique selectors rejects a Service without one, if any other Service has none either.
  selector:
    app: {{ include "peerd.fullname" . }}-port-reservation
  ports:
    {{- range $port, $name := $names }}
    - name: {{ kebabcase $name }}
      port: {{ $port }}
      nodePort: {{ $port }}
      # The API server reserves the number for all protocols. A proxy that disregards the label then still leaves TCP alone.
      protocol: UDP
    {{- end }}
{{- end }}
{{- end }}

{{/* Fails if another Service has a port of this Service, or a quota has no room for it. The API server's errors would not say what to set. */}}
{{- define "peerd.checkPortReservation" -}}
{{- $existing := lookup "v1" "Service" .metadata.namespace .metadata.name }}
{{- $wanted := dict }}
{{- range .spec.ports }}{{ $_ := set $wanted (toString .nodePort) .name }}{{ end }}
{{- $reserved := dig "spec" "ports" list $existing }}
{{- range $reserved }}{{ $_ := unset $wanted (toString .nodePort) }}{{ end }}
{{- if $wanted }}
{{- range $other := (lookup "v1" "Service" "" "").items }}
{{- $taken := list (dig "spec" "healthCheckNodePort" 0 $other) }}
{{- range dig "spec" "ports" list $other }}{{ $taken = append $taken .nodePort }}{{ end }}
{{- range $port := compact $taken }}
{{- with get $wanted (toString $port) }}
{{- fail (printf "the Service %s/%s has the node port %v, so it would receive the connections for peerd.addresses.%s. Give that Service another nodePort, or set peerd.addresses.%s to a port below 30000 (docs/policies.md#nodeport-services)" $other.metadata.namespace $other.metadata.name $port . .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $needed := dict "services.nodeports" (sub (len .spec.ports) (len $reserved)) }}
{{- if not $existing }}{{ $_ := merge $needed (dict "services" 1 "count/services" 1) }}{{ end }}
{{- range $quota := (lookup "v1" "ResourceQuota" .metadata.namespace "").items }}
{{- range $resource, $count := $needed }}
{{- $limit := dig "spec" "hard" $resource "" $quota }}
{{- /* A limit with a suffix, such as 1k, is large. */}}
{{- if and (gt $count 0) (regexMatch "^[0-9]+$" $limit) (gt (add (dig "status" "used" $resource 0 $quota) $count) (int64 $limit)) }}
{{- fail (printf "the ResourceQuota %s/%s has no room for the Service that reserves peerd's node ports. Raise its %s by %v, or set peerd.addresses.%s to a port below 30000. If nobody else may create NodePort or LoadBalancer Services either, set peerd.skipPortReservation=true instead (docs/policies.md#nodeport-services)" $quota.metadata.namespace $quota.metadata.name $resource $count (values $wanted | sortAlpha | first)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
