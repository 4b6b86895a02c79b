{{- if include "peerd.hasHooks" . }}
{{- $p := .Values.peerd }}
{{- $containerd := include "peerd.containerdPaths" . | fromYaml }}
{{- $deleteCache := and $p.uninstall.deleteCache $p.cache.hostPath }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "peerd.fullname" . }}-restore
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
  annotations:
    {{- include "peerd.hook" "-10" | nindent 4 }}
spec:
  selector:
    matchLabels:
      app: peerd-restore
  # With another strategy, Argo CD would wait for a pod on every node, also on dead ones. The last Job does the waiting.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels:
        {{- include "peerd.merged" (dict "chart" "app: peerd-restore" "user" $p.commonLabels) | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "peerd.helperPod" . | nindent 6 }}
      terminationGracePeriodSeconds: 0
      {{- include "peerd.schedulingOnEachNode" $p | trim | nindent 6 }}
      # A pod is ready when these have succeeded.
      initContainers:
        - name: restore
          image: {{ include "peerd.image" . | quote }}
          imagePullPolicy: {{ $p.image.pullPolicy }}
          command:
            {{- include "peerd.restoreCommand" $containerd | nindent 12 }}
            - --snapshots
            - --containerd-namespace={{ $p.containerd.namespace | default "k8s.io" }}
          {{- with $p.helperResources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- toYaml $p.securityContext | nindent 12 }}
          volumeMounts:
            {{- include "peerd.mirrorMounts" (dict "paths" $containerd "readOnly" false) | nindent 12 }}
        {{- if $deleteCache }}
        - name: delete-cache
          image: {{ include "peerd.image" . | quote }}
          imagePullPolicy: {{ $p.image.pullPolicy }}
          command: [find, /var/lib/peerd, -mindepth, "1", -delete]
          {{- with $p.helperResources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- toYaml $p.securityContext | nindent 12 }}
          volumeMounts:
            - name: cache
              mountPath: /var/lib/peerd
        {{- end }}
      containers:
        - name: done
          image: {{ include "peerd.image" . | quote }}
          imagePullPolicy: {{ $p.image.pullPolicy }}
          command: [sleep, infinity]
          {{- with $p.helperResources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- toYaml $p.securityContext | nindent 12 }}
      volumes:
        {{- include "peerd.mirrorVolumes" $containerd | trim | nindent 8 }}
        {{- if $deleteCache }}
        - name: cache
          hostPath:
            path: {{ $p.cache.hostPath }}
            type: DirectoryOrCreate
        {{- end }}
{{- end }}
