# Recording rules and alerts for Prometheus. docs/alerts.md explains each alert and what to do. `severity` is `critical`: page
# someone, or `warning`: look at it during working hours.
#
# A Prometheus job belongs to peerd if its name contains `peerd`; the nodes of one job are one cluster. Scrape at least once a minute.
# `promtool test rules alerts_test.yaml` tests this file.
groups:
  - name: peerd
    rules:
      # These two include prepared images, and leave out `peerd selftest`.
      - record: job:peerd_delivered_bytes:rate1h
        expr: sum by (job) (rate(peerd_delivered_bytes_total[1h]))

      - record: job:peerd_upstream_bytes:rate1h
        expr: sum by (job) (rate(peerd_upstream_bytes_total[1h]))

      # Bytes from upstream for each byte that clients got: 1 / nodes if all nodes pull the same images, 1 if nothing is shared.
      - record: job:peerd_upstream_share:ratio_rate1h
        expr: job:peerd_upstream_bytes:rate1h / (job:peerd_delivered_bytes:rate1h > 0)

      - record: job_handler:peerd_requests:rate5m
        expr: sum by (job, handler) (rate(peerd_request_duration_seconds_count{handler=~"oci|files"}[5m]))

      # Share of filter lookups that suggested a node without the chunk: at most --filter-fp-rate.
      - record: job:peerd_filter_false_positives:ratio_rate15m
        expr: |-
          sum by (job) (rate(peerd_filter_false_positives_total[15m]))
            / (
              sum by (job) (rate(peerd_peer_discovery_duration_seconds_count[15m]))
                * (avg by (job) (peerd_members{state="alive"}) - 1)
              > 0
            )

      # Requests repeated at another node because the first was slow, for each response of a node.
      - record: job:peerd_hedged_requests:ratio_rate15m
        expr: |-
          sum by (job) (rate(peerd_hedged_requests_total[15m]))
            / (sum by (job) (rate(peerd_peer_response_speed_mib_per_second_count[15m])) > 0)

      - alert: PeerdAbsent
        expr: absent(up{job=~".*peerd.*"} == 1) and absent(peerd_members)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: peerd does not respond on any node
          description: Prometheus cannot scrape any peerd pod. All pulls go to the registries.
          runbook_url: docs/alerts.md#peerdabsent

      # From kube-state-metrics, because peerd may not run anywhere. The chart puts in peerd.startupTaint.key.
      - alert: PeerdTaintBlocksPods
        expr: max by (node) (kube_node_spec_taint{key="startup-taint.cluster-autoscaler.kubernetes.io/peerd"})
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "No pod can start on {{ $labels.node }}"
          description: The node has had peerd's startup taint for three minutes, so peerd is not starting there.
          runbook_url: docs/alerts.md#peerdtaintblockspods

      - alert: PeerdNodeDown
        expr: up{job=~".*peerd.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "peerd on {{ $labels.instance }} does not respond"
          description: The metrics endpoint has not responded for five minutes. This node pulls from the registries.
          runbook_url: docs/alerts.md#peerdnodedown

      # One alert for each kind, because all nodes report a node where peerd is not running. Two kinds have their own alerts.
      - alert: PeerdFindingFailed
        expr: count by (job, kind) (peerd_findings{verdict="failed",kind!~"mirroring|keeping"} > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Something in {{ $labels.job }} needs a repair ({{ $labels.kind }})"
          description: "{{ $value }} of its nodes report it. `peerd status --cluster` says what to do."
          runbook_url: docs/alerts.md#peerdfindingfailed

      - alert: PeerdRegistryUnavailable
        expr: count by (job) (peerd_findings{kind="registry"} > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A registry is down or rate-limiting for {{ $labels.job }}"
          description: "{{ $value }} of its nodes report it. Tags may be stale, and images that no node has may fail. `peerd status --cluster` shows the registry and the cause."
          runbook_url: docs/alerts.md#peerdregistryunavailable

      # The finding for one transient fault ends after 15 minutes. The threshold leaves room for a small image.
      - alert: PeerdBypassesLasting
        expr: |-
          sum by (job) (increase(peerd_bypassed_bytes_total[6h])) > 100e6
            and max by (job) (peerd_findings{kind="bypass"}) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Downloads keep bypassing {{ $labels.job }}"
          description: "{{ $value | humanize }}B in the last six hours. `peerd status --cluster` shows the registry and the cause."
          runbook_url: docs/alerts.md#peerdbypasseslasting

      # During an upgrade, a node has two pods with one address. These two alerts count addresses.
      # A node that was removed for good is a failed member for an hour, but no longer a target of Prometheus.
      - alert: PeerdMembersFailed
        expr: |-
          max by (job) (peerd_members{state="failed"}) > 0
            and min by (job) (peerd_members{state="alive"}) < count by (job) (count by (job, instance) (up))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} members of {{ $labels.job }} have failed"
          description: They left the cluster without a shutdown and have not returned.
          runbook_url: docs/alerts.md#peerdmembersfailed

      - alert: PeerdClusterSplit
        expr: |-
          min by (job) (peerd_members{state="alive"})
            < count by (job) (count by (job, instance) (peerd_members{state="alive"}))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Nodes of {{ $labels.job }} do not find each other"
          description: "A node sees only {{ $value }} live members, which is less than the number of nodes. It does not share with the others."
          runbook_url: docs/alerts.md#peerdclustersplit

      - alert: PeerdUpstreamShareHigh
        expr: |-
          job:peerd_upstream_share:ratio_rate1h > 0.5
            and job:peerd_upstream_bytes:rate1h > 1e6
            and count by (job) (peerd_members{state="alive"}) >= 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} fetches too much from upstream"
          description: "For each byte sent to clients, {{ printf \"%.2f\" $value }} bytes came from upstream in the last hour, so the nodes hardly share."
          runbook_url: docs/alerts.md#peerdupstreamsharehigh

      - alert: PeerdRequestsFailing
        expr: |-
          sum by (job, handler) (
            rate(peerd_request_duration_seconds_count{handler="files",code=~"5.."}[5m])
              or rate(peerd_request_duration_seconds_count{handler="oci",code="500"}[5m])
          )
            / job_handler:peerd_requests:rate5m > 0.05
            and job_handler:peerd_requests:rate5m > 0.05
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Clients of {{ $labels.job }} get 5xx"
          description: "{{ $value | humanizePercentage }} of the requests to `{{ $labels.handler }}` fail with 5xx."
          runbook_url: docs/alerts.md#peerdrequestsfailing

      - alert: PeerdMirrorPassedBy
        expr: |-
          sum by (job, handler) (rate(peerd_request_duration_seconds_count{handler="oci",code=~"403|404|502"}[5m]))
            / job_handler:peerd_requests:rate5m > 0.5
            and job_handler:peerd_requests:rate5m > 0.05
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Pulls bypass {{ $labels.job }}"
          description: "{{ $value | humanizePercentage }} of the mirror's responses are 403, 404 or 502. Pulls work, because containerd falls back to the registry, but nothing is shared."
          runbook_url: docs/alerts.md#peerdmirrorpassedby

      - alert: PeerdNotAsked
        expr: max by (job, instance, reason) (peerd_mirror_faults) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "containerd does not ask peerd on {{ $labels.instance }} ({{ $labels.reason }})"
          description: Pulls on this node go to the registries. `peerd doctor` there says what to do.
          runbook_url: docs/alerts.md#peerdnotasked

      # The threshold leaves room for a few small images, such as peerd's own.
      - alert: PeerdRegistryNotMirrored
        expr: max by (job, registry) (peerd_unmirrored_bytes) > 500e6
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Pulls from {{ $labels.registry }} bypass {{ $labels.job }}"
          description: "A node has {{ $value | humanize }}B of images from this registry. To share them, add it to `peerd.hosts`."
          runbook_url: docs/alerts.md#peerdregistrynotmirrored

      - alert: PeerdCorruptChunks
        expr: increase(peerd_corrupt_chunks_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Chunks from {{ $labels.source }} are corrupt on {{ $labels.instance }}"
          description: "In the last hour, {{ $value | humanize }} chunks from {{ $labels.source }} did not match their hash. They were fetched again, and not sent to clients."
          runbook_url: docs/alerts.md#peerdcorruptchunks

      - alert: PeerdCacheDiskRefuses
        expr: increase(peerd_chunks_not_kept_total[15m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cache disk on {{ $labels.instance }} cannot be written"
          description: "{{ $value | humanize }} chunks could not be written in the last 15 minutes. Clients received them, but peers get no new chunks from this node."
          runbook_url: docs/alerts.md#peerdcachediskrefuses

      - alert: PeerdCacheStarved
        expr: avg by (job) (peerd_cache_limit_bytes < bool peerd_cache_quota_bytes / 10) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The disks of {{ $labels.job }} leave too little room for the cache"
          description: "{{ $value | humanizePercentage }} of the nodes have room for less than a tenth of --cache-size. Nodes that pull later than others may have to use the registry."
          runbook_url: docs/alerts.md#peerdcachestarved

      - alert: PeerdCacheThrashing
        expr: |-
          rate(peerd_cache_evicted_bytes_total[15m]) > 1e6
            and rate(peerd_cache_evicted_bytes_total[15m])
              > sum without (source) (rate(peerd_served_bytes_total[15m])) + rate(peerd_uploaded_bytes_total[15m])
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cache on {{ $labels.instance }} is too small"
          description: "It evicts {{ $value | humanize }} bytes per second, more than it sends. Chunks are evicted before they are used. If peerd_cache_limit_bytes is below --cache-size, the disk is the limit: free some space."
          runbook_url: docs/alerts.md#peerdcachethrashing

      - alert: PeerdFiltersRefused
        expr: increase(peerd_filters_refused_total[15m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects a peer's data ({{ $labels.reason }})"
          description: "{{ $value | humanize }} filters, messages or members were rejected in the last 15 minutes. peerd does not download from a peer whose Bloom filter it rejected."
          runbook_url: docs/alerts.md#peerdfiltersrefused

      - alert: PeerdFalsePositivesHigh
        expr: job:peerd_filter_false_positives:ratio_rate15m > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Bloom filters in {{ $labels.job }} have too many false positives"
          description: "{{ $value | humanizePercentage }} of the requests that a filter suggested went to a peer without the chunk. The default of --filter-fp-rate is 1%."
          runbook_url: docs/alerts.md#peerdfalsepositiveshigh

      - alert: PeerdHedgedRequestsHigh
        expr: |-
          job:peerd_hedged_requests:ratio_rate15m > 0.1
            and sum by (job) (increase(peerd_hedged_requests_total[15m])) > 10
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Peers in {{ $labels.job }} are slow"
          description: "{{ $value | humanizePercentage }} of the peer requests switched to another peer, because the first was slow."
          runbook_url: docs/alerts.md#peerdhedgedrequestshigh

      - alert: PeerdUpstreamRefused
        expr: increase(peerd_upstream_refused_total[15m]) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.instance }} request forbidden upstreams ({{ $labels.reason }})"
          description: "{{ $value | humanize }} requests in the last 15 minutes were denied. Either a registry is missing from the configuration, or a client is probing the node's network."
          runbook_url: docs/alerts.md#peerdupstreamrefused

      - alert: PeerdNodeDoorExposed
        expr: peerd_node_door_exposed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "--http-addr of {{ $labels.instance }} can be reached from other hosts"
          description: Any host that can connect to it can read and fetch everything that peerd can.
          runbook_url: docs/alerts.md#peerdnodedoorexposed

      - alert: PeerdKeptShortfall
        expr: max by (job) (peerd_kept_missing_copies) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Kept content of {{ $labels.job }} has too few copies"
          description: "At least {{ $value }} copies have been missing for 30 minutes. `peerd ls` says where and why."
          runbook_url: docs/alerts.md#peerdkeptshortfall

      - alert: PeerdKeptOnlyInCluster
        expr: max by (job) (peerd_kept_only_in_cluster) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The registry has deleted an image that {{ $labels.job }} keeps"
          description: It exists only in the cluster, and is lost with its last copy. `peerd ls` shows it.
          runbook_url: docs/alerts.md#peerdkeptonlyincluster

      - alert: PeerdKeptPressesOnDisk
        expr: peerd_kept_excess_bytes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Kept content on {{ $labels.instance }} takes more room than the cache may use"
          description: It cannot be downloaded again, so peerd keeps it, even if the kubelet evicts pods. `peerd ls` shows it.
          runbook_url: docs/alerts.md#peerdkeptpressesondisk

      - alert: PeerdKeepListUnusable
        expr: max by (job) (peerd_keep_faults) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Nodes of {{ $labels.job }} cannot apply the keep list"
          description: The list is invalid, or they cannot read their labels. `peerd ls` shows the fault.
          runbook_url: docs/alerts.md#peerdkeeplistunusable

      # A certificate that is renewed daily is never far from its end.
      - alert: PeerdCertificateExpiring
        expr: |-
          (peerd_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
            and peerd_certificate_expiry_timestamp_seconds - time() < peerd_certificate_lifetime_seconds / 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon"
          description: "It expires in {{ $value | humanizeDuration }}. After that, this node cannot share with its peers."
          runbook_url: docs/alerts.md#peerdcertificateexpiring

      - alert: PeerdCertificateNearlyExpired
        expr: |-
          (peerd_certificate_expiry_timestamp_seconds > 0) - time() < 3 * 86400
            and peerd_certificate_expiry_timestamp_seconds - time() < peerd_certificate_lifetime_seconds / 20
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in less than three days"
          description: "It expires in {{ $value | humanizeDuration }}. After that, this node cannot share with its peers."
          runbook_url: docs/alerts.md#peerdcertificatenearlyexpired
