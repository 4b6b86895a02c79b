# Values for a cluster that adds and removes nodes. Copy this file and edit it: docs/install.md says what each part costs.

peerd:
  # Images of other registries bypass peerd. This list replaces the chart's, so it repeats that one.
  hosts:
    - docker.io
    - ghcr.io
    - quay.io
    - gcr.io
    - registry.k8s.io
    - mcr.microsoft.com
    - public.ecr.aws
    # Add yours. All clients of a node can reach a listed registry through peerd, even at a private address.
    # - 123456789012.dkr.ecr.eu-west-1.amazonaws.com
    # - europe-west1-docker.pkg.dev
    # - example.azurecr.io

  # Pods on a new node wait for peerd, so that they pull from peers. Your node pools must set this taint.
  startupTaint:
    key: startup-taint.cluster-autoscaler.kubernetes.io/peerd

  # Twice the compressed size of the images that start together, plus kept content.
  cache:
    size: 30GiB

  # The CPU request matters while other pods use all CPU time. With 750m, peerd then still shares: see docs/sizing.md.
  # The memory request covers peerd and the layers that it holds in memory during a pull.
  resources:
    requests:
      cpu: 250m
      memory: 512Mi
    limits:
      memory: 1Gi

  # The first two need the Prometheus operator. Without it, set them to false.
  # If your Prometheus selects objects by a label, add it to both, e.g. labels: {release: kube-prometheus-stack}
  metrics:
    podMonitor:
      enabled: true
    prometheusRule:
      enabled: true
    grafanaDashboard:
      enabled: true
