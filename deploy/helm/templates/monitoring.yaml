{{- $p := .Values.peerd }}
{{- $namespace := include "peerd.namespace" . }}
{{- $groups := list }}
{{- if $p.metrics.podMonitor.enabled }}
{{- $groups = append $groups "monitoring.coreos.com/v1" }}
{{- end }}
{{- if and $p.metrics.prometheus.aksAutoDiscovery (.Capabilities.APIVersions.Has "azmonitoring.coreos.com/v1") }}
{{- $groups = append $groups "azmonitoring.coreos.com/v1" }}
{{- end }}
{{- range $groups }}
---
apiVersion: {{ . }}
kind: PodMonitor
metadata:
  name: {{ include "peerd.fullname" $ | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.merged" (dict "chart" (include "peerd.labels" $) "user" $p.metrics.podMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      app: peerd
  podMetricsEndpoints:
    - path: /metrics/prometheus
      {{- with $p.metrics.podMonitor.interval }}
      interval: {{ . }}
      {{- end }}
      # The pods declare no ports (daemonset.yaml), so Prometheus finds one address without a port for each container.
      relabelings:
        - action: keep
          sourceLabels: [__meta_kubernetes_pod_container_name]
          regex: peerd
        - sourceLabels: [__meta_kubernetes_pod_ip]
          regex: ([^:]+)
          targetLabel: __address__
          replacement: $1:{{ include "peerd.port" $p.addresses.metrics }}
        - sourceLabels: [__meta_kubernetes_pod_ip]
          regex: (.*:.*)
          targetLabel: __address__
          replacement: "[$1]:{{ include "peerd.port" $p.addresses.metrics }}"
{{- end }}
{{- if $p.metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "peerd.fullname" . | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.merged" (dict "chart" (include "peerd.labels" .) "user" $p.metrics.serviceMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      app: peerd
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - port: metrics
      path: /metrics/prometheus
      {{- with $p.metrics.serviceMonitor.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- if $p.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "peerd.fullname" . | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "peerd.merged" (dict "chart" (include "peerd.labels" .) "user" $p.metrics.prometheusRule.labels) | nindent 4 }}
spec:
  {{- $usualTaint := "startup-taint.cluster-autoscaler.kubernetes.io/peerd" }}
  {{- $rules := .Files.Get "files/alerts.yaml" | replace $usualTaint (include "peerd.startupTaint" . | default $usualTaint) | fromYaml }}
  {{- with $runbook := $p.metrics.prometheusRule.runbookUrl }}
  {{- range $rules.groups }}
  {{- range .rules }}
  {{- with .annotations }}
  {{- $_ := set . "runbook_url" (replace "docs/alerts.md" $runbook .runbook_url) }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- with $p.metrics.grafanaDashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "peerd.fullname" $ }}-dashboard
  namespace: {{ .namespace | default $namespace | quote }}
  labels:
    {{- include "peerd.merged" (dict "chart" (include "peerd.labels" $) "user" .labels) | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  peerd.json: {{ $.Files.Get "files/dashboard.json" | toJson }}
{{- end }}
{{- end }}
