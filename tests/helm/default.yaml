apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-nodes
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-40'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - list
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-nodes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: peerd-nodes
subjects:
- kind: ServiceAccount
  name: peerd
  namespace: peerd-ns
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-30'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: peerd-uninstall
subjects:
- kind: ServiceAccount
  name: peerd-uninstall
  namespace: peerd-ns
---
apiVersion: v1
data:
  uninstall.py: (a file of the chart)
kind: ConfigMap
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-40'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
  namespace: peerd-ns
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd
  namespace: peerd-ns
spec:
  minReadySeconds: 5
  selector:
    matchLabels:
      app: peerd
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: peerd
        prometheus.io/path: /metrics/prometheus
        prometheus.io/port: '5004'
        prometheus.io/scrape: 'true'
      labels:
        app: peerd
        app.kubernetes.io/instance: peerd
        app.kubernetes.io/name: peerd
    spec:
      containers:
      - args:
        - serve
        command:
        - peerd
        env:
        - name: PEERD_NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: PEERD_ADVERTISE_HOST
          valueFrom:
            fieldRef:
              fieldPath: status.hostIP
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
        - name: PEERD_NODE
          value: http://127.0.0.1:30000
        - name: PEERD_AIR_GAPPED
          value: 'false'
        - name: PEERD_CACHE_DIR
          value: /var/lib/peerd
        - name: PEERD_CACHE_SIZE
          value: 10GiB
        - name: PEERD_CONSENT
          value: auto
        - name: PEERD_CONTAINERD_CONFIG
          value: /etc/containerd/config.toml
        - name: PEERD_CONTAINERD_CONTENT_DIR
          value: /var/lib/containerd/io.containerd.content.v1.content
        - name: PEERD_CONTAINERD_NAMESPACE
          value: k8s.io
        - name: PEERD_CONTAINERD_SOCKET
          value: /run/containerd/containerd.sock
        - name: PEERD_DRAIN_TIMEOUT
          value: 30s
        - name: PEERD_GOSSIP_ADDR
          value: 0.0.0.0:5002
        - name: PEERD_HOSTS
          value: https://mcr.microsoft.com https://ghcr.io https://docker.io https://registry.k8s.io https://quay.io https://gcr.io
            https://public.ecr.aws
        - name: PEERD_HTTP_ADDR
          value: 127.0.0.1:30000
        - name: PEERD_JOIN
          value: peerd-members.peerd-ns.svc:5003
        - name: PEERD_LOG_FORMAT
          value: json
        - name: PEERD_LOG_LEVEL
          value: info
        - name: PEERD_MEMBERSHIP
          value: serf
        - name: PEERD_METRICS_ADDR
          value: 0.0.0.0:5004
        - name: PEERD_PEER_ADDR
          value: 0.0.0.0:5005
        - name: PEERD_PREFETCH
          value: 'true'
        - name: PEERD_PULL_THROUGH
          value: 'true'
        - name: PEERD_REGISTRY
          value: selftest.test=http://127.0.0.1:5007
        - name: PEERD_SERF_BIND
          value: 0.0.0.0:5003
        - name: PEERD_SERF_KEY_FILE
          value: /run/peerd/serf/serf.key
        - name: PEERD_TLS_CA
          value: /run/peerd/tls/ca/ca.crt
        - name: PEERD_TLS_CERT
          value: /run/peerd/tls/$(PEERD_NODE_NAME).crt
        - name: PEERD_TLS_KEY
          value: /run/peerd/tls/$(PEERD_NODE_NAME).key
        - name: PEERD_UPSTREAM_DENY_UNLISTED
          value: 'false'
        image: peerd:local
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: 5004
          periodSeconds: 10
          timeoutSeconds: 5
        name: peerd
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            ephemeral-storage: 128Mi
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
          runAsUser: 0
          seccompProfile:
            type: RuntimeDefault
        startupProbe:
          exec:
            command:
            - python3
            - -IS
            - -c
            - "\"\"\"The startup probe: waits until peerd is ready at HOST PORT, because each probe that fails is a warning\
              \ event.\"\"\"\n\nimport http.client\nimport sys\nimport time\nfrom contextlib import closing, suppress\n\n\
              # The probe's timeout ends this loop.\nwhile True:\n    with suppress(OSError), closing(http.client.HTTPConnection(sys.argv[1],\
              \ int(sys.argv[2]))) as peerd:\n        peerd.request(\"GET\", \"/readyz\")\n        if peerd.getresponse().status\
              \ == http.client.OK:\n            break\n    time.sleep(0.1)\n"
            - 0.0.0.0
            - '5004'
          failureThreshold: 3
          periodSeconds: 1
          timeoutSeconds: 100
        volumeMounts:
        - mountPath: /run/peerd/tls
          name: tls
          readOnly: true
        - mountPath: /run/peerd/serf
          name: serf-key
          readOnly: true
        - mountPath: /var/lib/peerd
          name: cache
        - mountPath: /tmp
          name: tmp
        - mountPath: /run/containerd
          mountPropagation: HostToContainer
          name: containerd-run
          readOnly: true
        - mountPath: /etc/containerd
          name: containerd-config
          readOnly: true
        - mountPath: /etc/containerd/certs.d
          name: usual-mirror-files
        - mountPath: /etc/docker/certs.d
          name: later-mirror-files-0
          readOnly: false
        - mountPath: /var/lib/containerd/io.containerd.content.v1.content
          name: containerd-content
          readOnly: true
      dnsPolicy: ClusterFirstWithHostNet
      enableServiceLinks: false
      hostNetwork: true
      initContainers:
      - command:
        - sh
        - -c
        - peerd hosts install & "$@" && wait
        - sh
        - peerd
        - certs
        - issue
        - --name=$(PEERD_NODE_NAME)
        - --ip=$(PEERD_ADVERTISE_HOST)
        - --days=1825
        - --ca=/run/peerd/authority/tls.crt
        - --ca-key=/run/peerd/authority/tls.key
        - --out=/run/peerd/tls
        - --ca-out=/run/peerd/tls/ca/ca.crt
        env:
        - name: PEERD_NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: PEERD_ADVERTISE_HOST
          valueFrom:
            fieldRef:
              fieldPath: status.hostIP
        - name: PEERD_CONTAINERD_CONFIG
          value: /etc/containerd/config.toml
        - name: PEERD_CONTAINERD_SOCKET
          value: /run/containerd/containerd.sock
        - name: PEERD_HOSTS
          value: https://mcr.microsoft.com https://ghcr.io https://docker.io https://registry.k8s.io https://quay.io https://gcr.io
            https://public.ecr.aws
        - name: PEERD_HTTP_ADDR
          value: 127.0.0.1:30000
        - name: PEERD_REGISTRY
          value: selftest.test=http://127.0.0.1:5007
        image: peerd:local
        imagePullPolicy: IfNotPresent
        name: prepare
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            ephemeral-storage: 128Mi
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
          runAsUser: 0
          seccompProfile:
            type: RuntimeDefault
        volumeMounts:
        - mountPath: /run/peerd/authority
          name: authority
          readOnly: true
        - mountPath: /run/peerd/tls
          name: tls
        - mountPath: /run/containerd
          mountPropagation: HostToContainer
          name: containerd-run
          readOnly: true
        - mountPath: /etc/containerd
          name: containerd-config
          readOnly: false
        - mountPath: /etc/docker/certs.d
          name: later-mirror-files-0
          readOnly: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      serviceAccountName: peerd
      terminationGracePeriodSeconds: 60
      tolerations:
      - operator: Exists
      volumes:
      - emptyDir:
          medium: Memory
          sizeLimit: 1Mi
        name: tls
      - name: authority
        secret:
          defaultMode: 256
          secretName: peerd-ca
      - name: serf-key
        secret:
          defaultMode: 256
          items:
          - key: serf.key
            path: serf.key
          secretName: peerd-serf
      - hostPath:
          path: /var/lib/peerd
          type: DirectoryOrCreate
        name: cache
      - emptyDir: {}
        name: tmp
      - hostPath:
          path: /etc/containerd
          type: DirectoryOrCreate
        name: containerd-config
      - hostPath:
          path: /run/containerd
          type: DirectoryOrCreate
        name: containerd-run
      - hostPath:
          path: /etc/docker/certs.d
          type: DirectoryOrCreate
        name: later-mirror-files-0
      - hostPath:
          path: /etc/containerd/certs.d
          type: DirectoryOrCreate
        name: usual-mirror-files
      - hostPath:
          path: /var/lib/containerd/io.containerd.content.v1.content
          type: DirectoryOrCreate
        name: containerd-content
  updateStrategy:
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: 10%
    type: RollingUpdate
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-10'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-restore
  namespace: peerd-ns
spec:
  selector:
    matchLabels:
      app: peerd-restore
  template:
    metadata:
      labels:
        app: peerd-restore
    spec:
      automountServiceAccountToken: false
      containers:
      - command:
        - sleep
        - infinity
        image: peerd:local
        imagePullPolicy: IfNotPresent
        name: done
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
          runAsUser: 0
          seccompProfile:
            type: RuntimeDefault
      enableServiceLinks: false
      initContainers:
      - command:
        - peerd
        - hosts
        - restore
        - --containerd-config=/etc/containerd/config.toml
        - --containerd-socket=/run/containerd/containerd.sock
        image: peerd:local
        imagePullPolicy: IfNotPresent
        name: restore
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
          runAsUser: 0
          seccompProfile:
            type: RuntimeDefault
        volumeMounts:
        - mountPath: /run/containerd
          mountPropagation: HostToContainer
          name: containerd-run
          readOnly: true
        - mountPath: /etc/containerd
          name: containerd-config
          readOnly: false
        - mountPath: /etc/docker/certs.d
          name: later-mirror-files-0
          readOnly: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 0
      tolerations:
      - operator: Exists
      volumes:
      - hostPath:
          path: /etc/containerd
          type: DirectoryOrCreate
        name: containerd-config
      - hostPath:
          path: /run/containerd
          type: DirectoryOrCreate
        name: containerd-run
      - hostPath:
          path: /etc/docker/certs.d
          type: DirectoryOrCreate
        name: later-mirror-files-0
---
apiVersion: batch/v1
kind: Job
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-20'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall-stop
  namespace: peerd-ns
spec:
  activeDeadlineSeconds: 270
  backoffLimit: 0
  template:
    metadata:
      labels:
        app: peerd-uninstall
    spec:
      containers:
      - command:
        - python3
        - /uninstall/uninstall.py
        - stop
        - --namespace=peerd-ns
        - --daemon-set=peerd
        - --app=peerd
        - --seconds=240
        image: peerd:local
        imagePullPolicy: IfNotPresent
        name: stop
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 50m
            memory: 128Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /uninstall
          name: script
          readOnly: true
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      restartPolicy: Never
      securityContext:
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: peerd-uninstall
      tolerations:
      - effect: NoSchedule
        operator: Exists
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Equal
        value: never
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Equal
        value: never
      volumes:
      - configMap:
          name: peerd-uninstall
        name: script
---
apiVersion: batch/v1
kind: Job
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '0'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall-wait
  namespace: peerd-ns
spec:
  activeDeadlineSeconds: 270
  backoffLimit: 0
  template:
    metadata:
      labels:
        app: peerd-uninstall
    spec:
      containers:
      - command:
        - python3
        - /uninstall/uninstall.py
        - wait
        - --namespace=peerd-ns
        - --daemon-set=peerd-restore
        - --app=peerd-restore
        - --seconds=240
        image: peerd:local
        imagePullPolicy: IfNotPresent
        name: wait
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 50m
            memory: 128Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /uninstall
          name: script
          readOnly: true
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      restartPolicy: Never
      securityContext:
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: peerd-uninstall
      tolerations:
      - effect: NoSchedule
        operator: Exists
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Equal
        value: never
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Equal
        value: never
      volumes:
      - configMap:
          name: peerd-uninstall
        name: script
---
apiVersion: v1
kind: Namespace
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
    pod-security.kubernetes.io/enforce: privileged
  name: peerd-ns
---
apiVersion: v1
kind: ResourceQuota
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-priority
  namespace: peerd-ns
spec:
  hard:
    pods: 1G
  scopeSelector:
    matchExpressions:
    - operator: In
      scopeName: PriorityClass
      values:
      - system-node-critical
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd
  namespace: peerd-ns
rules:
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - create
  - patch
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-40'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
  namespace: peerd-ns
rules:
- apiGroups:
  - apps
  resourceNames:
  - peerd
  resources:
  - daemonsets
  verbs:
  - delete
- apiGroups:
  - apps
  resourceNames:
  - peerd-restore
  resources:
  - daemonsets
  verbs:
  - get
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd
  namespace: peerd-ns
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: peerd
subjects:
- kind: ServiceAccount
  name: peerd
  namespace: peerd-ns
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-30'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
  namespace: peerd-ns
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: peerd-uninstall
subjects:
- kind: ServiceAccount
  name: peerd-uninstall
  namespace: peerd-ns
---
apiVersion: v1
data:
  tls.crt: (random)
  tls.key: (random)
kind: Secret
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-ca
  namespace: peerd-ns
type: kubernetes.io/tls
---
apiVersion: v1
data:
  serf.key: (random)
kind: Secret
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-serf
  namespace: peerd-ns
type: Opaque
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-members
  namespace: peerd-ns
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 5005
  - name: gossip
    port: 5002
  - name: serf-tcp
    port: 5003
  - name: serf-udp
    port: 5003
    protocol: UDP
  - name: metrics
    port: 5004
  publishNotReadyAddresses: true
  selector:
    app: peerd
---
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd
  namespace: peerd-ns
---
apiVersion: v1
kind: ServiceAccount
metadata:
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-40'
  labels:
    app: peerd
    app.kubernetes.io/instance: peerd
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: peerd
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: peerd-0.3.0
  name: peerd-uninstall
  namespace: peerd-ns
