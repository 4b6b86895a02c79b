{{- /*
In this order: peerd is stopped everywhere, as it writes its mirror files whenever it starts; then they are put back on every node;
then that is waited for. Helm waits for Jobs, not for DaemonSets.
*/}}
{{- if include "peerd.hasHooks" . }}
{{- include "peerd.uninstallJob" (dict "root" . "step" "stop" "weight" "-20" "daemonSet" (include "peerd.fullname" .) "app" "peerd") }}
---
{{- include "peerd.uninstallJob" (dict "root" . "step" "wait" "weight" "0" "daemonSet" (printf "%s-restore" (include "peerd.fullname" .)) "app" "peerd-restore") }}
{{- end }}

{{- define "peerd.uninstallJob" }}
{{- $p := .root.Values.peerd }}
{{- $name := printf "%s-uninstall" (include "peerd.fullname" .root) }}
{{- $uninstaller := printf "%s-uninstaller" (include "peerd.fullname" .root) }}
{{- $tolerations := $p.uninstall.tolerations | default (include "peerd.tolerationsOfHealthy" .root | fromYamlArray) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ .step }}
  namespace: {{ include "peerd.namespace" .root | quote }}
  labels:
    {{- include "peerd.labels" .root | nindent 4 }}
  annotations:
    {{- include "peerd.hook" .weight | nindent 4 }}
    {{- include "peerd.printedLog" .root | nindent 4 }}
spec:
  # Helm does not delete a Job that has failed.
  ttlSecondsAfterFinished: 600
  backoffLimit: 0
  # If no node can run the pod, Helm gives up. Then the Job must not stop peerd later.
  activeDeadlineSeconds: {{ add (int64 $p.uninstall.timeoutSeconds) 30 }}
  template:
    metadata:
      labels:
        {{- include "peerd.merged" (dict "chart" "app: peerd-uninstall" "user" $p.commonLabels) | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $uninstaller | quote }}
      {{- include "peerd.helperPod" . | nindent 6 }}
      {{- include "peerd.scheduling" (merge (dict "tolerations" $tolerations) $p) | trim | nindent 6 }}
      containers:
        - name: {{ .step | quote }}
          image: {{ include "peerd.image" .root | quote }}
          imagePullPolicy: {{ $p.image.pullPolicy }}
          command:
            - python3
            - /uninstall/uninstall.py
            - {{ .step }}
            - --namespace={{ include "peerd.namespace" .root }}
            - --daemon-set={{ .daemonSet }}
            - --app={{ .app }}
            - --seconds={{ int64 $p.uninstall.timeoutSeconds }}
            {{- if and (eq .step "wait") (include "peerd.startupTaint" .root) }}
            - --taint={{ include "peerd.startupTaint" .root }}
            {{- end }}
          {{- with $p.helperResources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- include "peerd.unprivileged" . | nindent 12 }}
          volumeMounts:
            - name: script
              mountPath: /uninstall
              readOnly: true
      volumes:
        - name: script
          configMap:
            name: {{ $uninstaller | quote }}
{{- end }}
