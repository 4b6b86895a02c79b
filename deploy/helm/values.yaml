# Values that Azure/peerd's chart also has are named as there.
# A list that you set replaces the default. docs/change-values.md says how to apply values.
# `peerd serve --help` and docs/configuration.md describe the options named here; an empty value means the option's own default.

nameOverride: ""
fullnameOverride: ""

peerd:
  image:
    # The full image reference. `docker build --tag peerd:local .` makes this default; a cluster needs an image that its nodes can pull.
    ref: peerd:local
    # The same in parts, which take precedence. Empty repository: that of `ref`. Neither tag nor digest: the chart's appVersion.
    repository: ""
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
    # Names of Secrets in peerd's namespace that the kubelet uses to pull peerd's own image.
    pullSecrets: []

  # Labels of all resources and pods.
  commonLabels: {}

  # Decides where containerd's files are: eks, gke, aks, k3s, rke2, k0s, kind, talos, bottlerocket or generic. With auto, Helm asks the
  # cluster; `helm template` and Argo CD cannot do that, so set the platform for GKE, k3s, RKE2, k0s and Talos. Always set it for Bottlerocket.
  platform: auto

  # debug, info, warning or error
  logLevel: info
  # json or text
  logFormat: json

  # Write containerd's hosts.toml files. With false, peerd restores what it wrote before, and you configure http://127.0.0.1:30000
  # as a mirror yourself. List those registries in `hosts` all the same (docs/containerd.md#configure-the-mirror-yourself).
  configureMirrors: true

  # Registries to mirror, as a list or as one text separated by spaces, with or without scheme. _default means every registry
  # without its own directory. Empty: none, and peerd restores the files that it wrote before.
  # Add your own, such as ECR, ACR or Artifact Registry (docs/registries.md): images of other registries bypass peerd.
  # All clients can reach a listed registry through peerd, even at a private address.
  hosts:
    - https://mcr.microsoft.com
    - https://ghcr.io
    - https://docker.io
    - https://registry.k8s.io
    - https://quay.io
    - https://gcr.io
    - https://public.ecr.aws

  # Images, models and URLs that nodes keep (docs/keeping.md). A change restarts no pod. For example:
  #   - image: ghcr.io/org/app:v1
  #     nodeSelector: { pool: system }
  #     copies: 2
  keep: []
  # --keep-interval: how often nodes check the tags, branches and URLs that they keep. Empty: 1m.
  keepInterval: null
  # --keep-grace: how long a node that keeps a copy may be gone before another takes its place. Empty: 1m.
  keepGrace: null

  # --prepare: unpack the next version of an image when another node pulls it (docs/rolling-updates.md). true for all
  # repositories, or a list of patterns, e.g. [ghcr.io/acme/*].
  prepare: null

  # Keeps other pods off a new node until peerd serves there. Your node pools must set the taint:
  # see docs/install.md#set-the-startup-taint.
  startupTaint:
    # --startup-taint, e.g. startup-taint.cluster-autoscaler.kubernetes.io/peerd. Empty: none, and peerd may not change Nodes.
    key: ""
    # Each minute, the Deployment peerd-taint removes the taint from nodes that are older than this, because peerd did not start there.
    # 0: no such Deployment.
    timeoutSeconds: 300

  # Before an upgrade changes anything, a Job tries the new image, options and pod (docs/upgrading.md#if-the-upgrade-is-refused).
  upgradeCheck:
    # Includes the pull of the image. Must be less than Helm's --timeout (5m). 0: no check.
    timeoutSeconds: 180

  namespace:
    # Namespace of all resources. The release's own namespace (`--namespace`) is ignored.
    k8s: peerd-ns
    # Create it, unless it exists.
    create: true

  # Listeners of a node, as host:port on the host's network. `http` is for clients on the same node, so keep it on loopback. MetalLB and Docker Swarm use 7946, the embedded registry of k3s and RKE2 uses 5001.
  addresses:
    http: 127.0.0.1:30000
    peer: 0.0.0.0:5005
    gossip: 0.0.0.0:5002
    serf: 0.0.0.0:5003
    metrics: 0.0.0.0:5004
    # The pod listener, e.g. 0.0.0.0:5006. It opens the model hubs and `podHosts` to every host in `hubAllow`, without TLS.
    # Empty: only pods on the host's network can use them, at `http`.
    hub: ""
  # A NodePort Service reserves those ports of `addresses` that are between 30000 and 32767, so that no other Service can take their connections.
  # true: no such Service. That is safe only if nobody else can create a Service with these ports (docs/policies.md#nodeport-services).
  skipPortReservation: false
  # --hub-allow: networks whose clients may use `addresses.hub`. Empty: private and loopback ones.
  hubAllow: []
  # --pod-hosts: hosts whose files and public images pods get at `addresses.hub`, e.g. [data.example.com, "*.cdn.example.com"].
  # Also list their token servers, and the hosts that they redirect to. Not with `consent: cluster`.
  podHosts: []

  # serf, dns or static
  membership: serf
  # Where nodes find each other. Empty: by the headless Service.
  join: []
  # One zone for all nodes. Empty: each node's label topology.kubernetes.io/zone.
  zone: ""
  # --filter-fp-rate
  filterFalsePositiveRate: ""

  serf:
    # Secret with the key that encrypts Serf's gossip, as `serf keygen` makes it, under `serf.key`. Empty: the chart creates one.
    existingSecret: ""
    # --serf-previous-port: the port of `addresses.serf` before you changed it. Nodes also look for others there, so that they stay one
    # cluster during an upgrade. auto: that of the running pods, which `helm template` and Argo CD cannot see. Empty: none.
    previousPort: auto
    # --serf-rpc-addr: use the Serf agent that already runs on each node.
    rpcAddr: ""
    # Secret with the token of that agent's `rpc_auth`, under `rpc-auth`. Empty: the agent has none.
    rpcAuthSecret: ""

  tls:
    # Secret of type kubernetes.io/tls with the cluster's CA and its ECDSA key. Empty: the chart creates one and keeps it at upgrades.
    # `helm template` and Argo CD cannot read it from the cluster, so create a Secret for them. Either way, the key reaches every node.
    existingSecret: ""
    # Validity of a node's certificate. Each start of a pod issues a new one.
    days: 1825
    # A volume (csi, hostPath, secret …) with certificates from elsewhere: ca.crt, tls.crt and tls.key, where tls.crt is for
    # <node name>.peerd and the node's address. The chart then creates neither a CA nor certificates.
    volume: {}

  cache:
    # A directory on the node. Empty: an emptyDir, which is deleted with the pod.
    hostPath: /var/lib/peerd
    size: 10GiB
    # --cache-min-free: what the cache leaves free on the disk, as a percentage or a size. Empty: 16%.
    minFree: ""
    # --chunk-size
    chunkSize: ""
    # --prefetch
    prefetch: true

  upstream:
    # --registry: a map of names to URLs, e.g. example.local: http://10.0.0.7:5000
    registries: {}
    # --hub: model hubs, a map of names to URLs. Empty: hf: https://huggingface.co
    hubs: {}
    # --default-registry
    defaultRegistry: ""
    # --pull-through
    pullThrough: true
    # Secret of type kubernetes.io/dockerconfigjson, as an image pull secret is, with credentials for pulls
    # by clients that have none. Pods with imagePullSecrets need no credential here.
    # Every pod can then pull any image that these credentials can access.
    credentialsSecret: ""
    # Log in with the kubelet's credential provider, to keep and preheat private images: eks, gke or aks. Their paths have not been
    # tried on these clouds. Or the kubelet's paths, with any others that its plugins read: {config: PATH, binDir: PATH, extraPaths: []}.
    credentialProvider: null
    # --upstream-allow: patterns of private hosts that all clients may reach through peerd
    allow: []
    # --upstream-deny-unlisted
    denyUnlisted: false
    # ConfigMap with CA certificates to trust for upstreams, under `ca.crt`, in addition to the system's.
    caConfigMap: ""
    # --tag-ttl: reuse a tag's digest for this time, although the tag may have moved. Empty: each pull asks the registry.
    tagTTL: ""
    # --mirror-timeout
    mirrorTimeout: ""
    # --cluster-upstream-limit: bytes per second for all nodes together, e.g. 100MiB
    clusterLimit: ""
    # --air-gapped: nodes cannot reach the registries, and share the images that you import.
    airGapped: false
    # --consent: auto, cluster or upstream. With cluster, every pod can read cached private content by its digest.
    consent: auto
    # --consent-ttl: reuse an access check for this time, although the credential may be revoked. Empty: each pull asks.
    consentTTL: ""

  containerd:
    # Paths on the node. null: those of `platform`.
    socket: null
    config: null
    # The directory for hosts.toml files, if it is not the usual one of `platform`. null: peerd finds it in containerd's configuration.
    hostsDir: null
    # The directories that follow the first one in containerd's config_path. peerd's hosts.toml files keep the settings that
    # registries have there.
    laterHostsDirs: null
    # "": blobs are read through containerd.
    contentDir: null
    # containerd's own namespace, not one of Kubernetes.
    namespace: k8s.io
    # --share-filter. Empty with configureMirrors: false: the images of `hosts`.
    shareFilter: ""

  downloads:
    # --download-limit: bytes per second for each node, e.g. 200MiB
    limit: ""

  uploads:
    # --upload-limit
    limit: ""
    # --max-uploads
    max: ""

  # --drain-timeout. The pod is given 30 seconds more than that.
  drainSeconds: 30

  # More arguments for `peerd serve`. They override the values above.
  extraArgs: []
  # More environment variables, e.g. HTTPS_PROXY for upstreams. They replace the chart's variables of the same name.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

  # If other pods use all of a node's CPU time, raise the CPU request, because peerd then gets no more: see docs/sizing.md.
  # Set a CPU limit only if a quota demands it (docs/policies.md), because it slows pulls down.
  # Page cache counts towards the memory limit, but the kernel frees it when needed.
  # To serve large models from memory, raise the request and the limit together: see docs/sizing.md.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
      # For logs. A cache in a hostPath does not count; add `cache.size` if it is an emptyDir.
      ephemeral-storage: 128Mi
    limits:
      memory: 1Gi
  # For each container of the Deployment peerd-taint, the upgrade check and the uninstall. Quotas may demand all four numbers.
  helperResources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      cpu: 400m
      memory: 256Mi

  # false: in an upgrade, the old pod ends first. For some seconds containerd pulls from the registries, and overlaybd's reads wait.
  # true: the new pod starts next to the old one and takes over its listeners. Where a node has no room for both, it evicts other pods.
  takeOver: false
  # How many nodes are updated at the same time. With takeOver: false they are without peerd meanwhile, and pull from the registries.
  maxUnavailable: 10%
  # Under disk pressure, the kubelet evicts and refuses all pods but those of the system's classes. On a full node, the scheduler evicts
  # other pods to make room for peerd's first one. Empty: the cluster's default.
  priorityClassName: system-node-critical
  # Create a ResourceQuota that admits a class of the system to peerd's namespace, as GKE requires.
  resourceQuota: true
  # Run on every node, because every node pulls images.
  tolerations:
    - operator: Exists
  nodeSelector:
    kubernetes.io/os: linux
  # The chart adds rules that keep its pods off Fargate, EKS Auto Mode and virtual-kubelet nodes.
  affinity: {}
  podAnnotations: {}
  podLabels: {}
  serviceAccount:
    # false: it exists. It gets peerd's roles in both cases.
    create: true
    # Empty: the name of the other resources.
    name: ""
    annotations: {}

  # Root without capabilities, because containerd's socket and directories belong to root.
  securityContext:
    runAsUser: 0
    runAsGroup: 0
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
    seccompProfile:
      type: RuntimeDefault
  podSecurityContext: {}

  metrics:
    prometheus:
      # Annotate pods for Prometheus. On AKS with managed Prometheus, also create its kind of PodMonitor.
      aksAutoDiscovery: true
    # For the Prometheus operator; enable only one of the two.
    podMonitor:
      enabled: false
      labels: {}
      interval: 15s
    serviceMonitor:
      enabled: false
      labels: {}
      interval: 15s
    # The alerts of docs/alerts.md, for the Prometheus operator.
    prometheusRule:
      enabled: false
      # The URL at which you publish docs/alerts.md. Each alert's runbook_url then links to its section there.
      runbookUrl: ""
      labels: {}
    # A ConfigMap for Grafana's sidecar.
    grafanaDashboard:
      enabled: false
      # Empty: peerd's namespace.
      namespace: ""
      labels:
        grafana_dashboard: "1"
      annotations: {}

  # What `helm uninstall` does before anything else is deleted.
  uninstall:
    # Stop peerd and restore containerd's hosts.toml files on every node. `helm template` leaves these hooks out, because
    # `kubectl apply` would run them at once. `always` renders them there too, for tools that run pre-delete hooks.
    restoreHosts: true
    # Also delete the cache (cache.hostPath).
    deleteCache: false
    # Must be less than Helm's --timeout (5m).
    timeoutSeconds: 240
    # For the two Jobs that Helm waits for. Empty: those of peerd, but not for nodes that are full, cordoned or not ready, and only for
    # taints that nodes had at the last install or upgrade.
    tolerations: []
