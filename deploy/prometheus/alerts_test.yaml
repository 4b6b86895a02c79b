# What fires when, in the rules' own time: promtool test rules alerts_test.yaml
#
# Beside each fault stands the same at a measure that is no fault, as the job `peerd-well` or the instance `well`; it must not fire.
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a node that does not respond, for longer than a restart takes
    interval: 1m
    input_series:
      - { series: 'up{job="peerd",instance="ill"}', values: 1 0x30 }
      - { series: 'up{job="peerd",instance="well"}', values: 1 0x3 1x30 }
      - { series: 'up{job="another",instance="ill"}', values: 0x30 }
    alert_rule_test:
      - { eval_time: 5m, alertname: PeerdNodeDown, exp_alerts: [] }
      - eval_time: 6m
        alertname: PeerdNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill }
            exp_annotations:
              summary: peerd on ill does not respond
              description: The metrics endpoint has not responded for five minutes. This node pulls from the registries.
              runbook_url: docs/alerts.md#peerdnodedown
      - { eval_time: 20m, alertname: PeerdAbsent, exp_alerts: [] }

  - name: a startup taint that stays for longer than peerd's start takes
    interval: 1m
    input_series:
      - { series: 'kube_node_spec_taint{node="ill",key="startup-taint.cluster-autoscaler.kubernetes.io/peerd"}', values: 1x5 stale }
      - { series: 'kube_node_spec_taint{node="well",key="startup-taint.cluster-autoscaler.kubernetes.io/peerd"}', values: 1x1 stale }
      - { series: 'kube_node_spec_taint{node="well",key="gpu"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 2m, alertname: PeerdTaintBlocksPods, exp_alerts: [] }
      - eval_time: 3m
        alertname: PeerdTaintBlocksPods
        exp_alerts:
          - exp_labels: { severity: critical, node: ill }
            exp_annotations:
              summary: No pod can start on ill
              description: The node has had peerd's startup taint for three minutes, so peerd is not starting there.
              runbook_url: docs/alerts.md#peerdtaintblockspods
      - { eval_time: 7m, alertname: PeerdTaintBlocksPods, exp_alerts: [] }

  - name: a failed finding that several nodes report
    interval: 1m
    input_series:
      - { series: 'peerd_findings{job="peerd",instance="a",kind="machines",verdict="failed"}', values: 1x30 }
      - { series: 'peerd_findings{job="peerd",instance="b",kind="machines",verdict="failed"}', values: 1x30 }
      - { series: 'peerd_findings{job="peerd",instance="a",kind="mirroring",verdict="failed"}', values: 1x30 }
      - { series: 'peerd_findings{job="peerd-well",instance="a",kind="peers",verdict="failed"}', values: 1x5 0x25 }
      - { series: 'peerd_findings{job="peerd-well",instance="a",kind="disk",verdict="warning"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdFindingFailed, exp_alerts: [] }
      - eval_time: 10m
        alertname: PeerdFindingFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, kind: machines }
            exp_annotations:
              summary: Something in peerd needs a repair (machines)
              description: 2 of its nodes report it. `peerd status --cluster` says what to do.
              runbook_url: docs/alerts.md#peerdfindingfailed

  - name: a registry that is down or rate-limiting
    interval: 1m
    input_series:
      - { series: 'peerd_findings{job="peerd",instance="a",kind="registry",verdict="warning"}', values: 2x30 }
      - { series: 'peerd_findings{job="peerd",instance="b",kind="registry",verdict="warning"}', values: 1x30 }
      - { series: 'peerd_findings{job="peerd",instance="c",kind="registry",verdict="warning"}', values: 0x30 }
      - { series: 'peerd_findings{job="peerd-well",instance="a",kind="registry",verdict="warning"}', values: 1x2 0x27 }
      - { series: 'peerd_findings{job="peerd-well",instance="a",kind="disk",verdict="warning"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 4m, alertname: PeerdRegistryUnavailable, exp_alerts: [] }
      - eval_time: 5m
        alertname: PeerdRegistryUnavailable
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: A registry is down or rate-limiting for peerd
              description: 2 of its nodes report it. Tags may be stale, and images that no node has may fail. `peerd status --cluster` shows the registry and the cause.
              runbook_url: docs/alerts.md#peerdregistryunavailable

  - name: bypasses that last
    interval: 1m
    input_series:
      - { series: 'peerd_findings{job="peerd",kind="bypass",verdict="warning"}', values: 0 1x40 }
      - { series: 'peerd_bypassed_bytes_total{job="peerd"}', values: 0 0 200000000x40 }
      - { series: 'peerd_findings{job="peerd-once",kind="bypass",verdict="warning"}', values: 0 1x15 0x40 }
      - { series: 'peerd_bypassed_bytes_total{job="peerd-once"}', values: 0 0 200000000x40 }
      - { series: 'peerd_findings{job="peerd-small",kind="bypass",verdict="warning"}', values: 0 1x40 }
      - { series: 'peerd_bypassed_bytes_total{job="peerd-small"}', values: 0 0 5000000x40 }
    alert_rule_test:
      - { eval_time: 31m, alertname: PeerdBypassesLasting, exp_alerts: [] }
      - eval_time: 32m
        alertname: PeerdBypassesLasting
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Downloads keep bypassing peerd
              description: 200MB in the last six hours. `peerd status --cluster` shows the registry and the cause.
              runbook_url: docs/alerts.md#peerdbypasseslasting

  - name: no node at all
    interval: 1m
    input_series:
      - { series: 'up{job="monitoring/peerd",instance="a"}', values: 1x5 0x20 }
      - { series: 'up{job="another",instance="a"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 10m, alertname: PeerdAbsent, exp_alerts: [] }
      - eval_time: 11m
        alertname: PeerdAbsent
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: peerd does not respond on any node
              description: Prometheus cannot scrape any peerd pod. All pulls go to the registries.
              runbook_url: docs/alerts.md#peerdabsent

  - name: members that have failed, for longer than one takes to start again
    interval: 1m
    input_series:
      - { series: 'peerd_members{job="peerd",instance="a",state="failed"}', values: 0x4 1x30 }
      - { series: 'peerd_members{job="peerd",instance="b",state="failed"}', values: 0x4 2x30 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="failed"}', values: 0x4 1x8 0x30 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="left"}', values: 3x40 }
      - { series: 'peerd_members{job="peerd",instance="a",state="alive"}', values: 3x4 1x30 }
      - { series: 'up{job="peerd",instance="a"}', values: 1x40 }
      - { series: 'up{job="peerd",instance="b"}', values: 1x40 }
      - { series: 'up{job="peerd",instance="c"}', values: 1x40 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="alive"}', values: 2x4 1x8 2x30 }
      - { series: 'up{job="peerd-well",instance="a"}', values: 1x42 }
      - { series: 'up{job="peerd-well",instance="b"}', values: 1x42 }
      # Scaled down from three nodes to one: Prometheus finds the others no longer.
      - { series: 'peerd_members{job="peerd-scaled-down",instance="a",state="failed"}', values: 0x4 2x60 }
      - { series: 'peerd_members{job="peerd-scaled-down",instance="a",state="alive"}', values: 3x4 1x60 }
      - { series: 'up{job="peerd-scaled-down",instance="a"}', values: 1x60 }
      - { series: 'up{job="peerd-scaled-down",instance="b"}', values: 1x4 0x2 }
      - { series: 'up{job="peerd-scaled-down",instance="c"}', values: 1x4 0x2 }
      - { series: 'peerd_members{job="peerd-upgrade",instance="a",pod="old",state="failed"}', values: 1x60 }
      - { series: 'peerd_members{job="peerd-upgrade",instance="a",pod="old",state="alive"}', values: 1x60 }
      - { series: 'up{job="peerd-upgrade",instance="a",pod="old"}', values: 1x60 }
      - { series: 'up{job="peerd-upgrade",instance="a",pod="new"}', values: 1x60 }
    alert_rule_test:
      - { eval_time: 14m, alertname: PeerdMembersFailed, exp_alerts: [] }
      - eval_time: 15m
        alertname: PeerdMembersFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: 2 members of peerd have failed
              description: They left the cluster without a shutdown and have not returned.
              runbook_url: docs/alerts.md#peerdmembersfailed

  - name: a node that sees fewer members than there are
    interval: 1m
    input_series:
      - { series: 'peerd_members{job="peerd",instance="a",state="alive"}', values: 2x30 }
      - { series: 'peerd_members{job="peerd",instance="b",state="alive"}', values: 2x30 }
      - { series: 'peerd_members{job="peerd",instance="c",state="alive"}', values: 1x30 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="alive"}', values: 3x30 }
      - { series: 'peerd_members{job="peerd-well",instance="b",state="alive"}', values: 1x5 3x30 }
      - { series: 'peerd_members{job="peerd-upgrade",instance="a",pod="old",state="alive"}', values: 1x30 }
      - { series: 'peerd_members{job="peerd-upgrade",instance="a",pod="new",state="alive"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdClusterSplit, exp_alerts: [] }
      - eval_time: 10m
        alertname: PeerdClusterSplit
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Nodes of peerd do not find each other
              description: A node sees only 1 live members, which is less than the number of nodes. It does not share with the others.
              runbook_url: docs/alerts.md#peerdclustersplit

  # Four nodes that pull the same. 60e6 bytes a minute is 1e6 a second; shared well, upstream gives a quarter of it.
  - name: too much from upstream
    interval: 1m
    input_series:
      - { series: 'peerd_upstream_bytes_total{job="peerd"}', values: 0+150000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd"}', values: 0+200000000x90 }
      - { series: 'peerd_members{job="peerd",instance="a",state="alive"}', values: 4x90 }
      - { series: 'peerd_members{job="peerd",instance="b",state="alive"}', values: 4x90 }
      - { series: 'peerd_members{job="peerd",instance="c",state="alive"}', values: 4x90 }
      # Shared well.
      - { series: 'peerd_upstream_bytes_total{job="peerd-well"}', values: 0+150000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd-well"}', values: 0+600000000x90 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="alive"}', values: 3x90 }
      - { series: 'peerd_members{job="peerd-well",instance="b",state="alive"}', values: 3x90 }
      - { series: 'peerd_members{job="peerd-well",instance="c",state="alive"}', values: 3x90 }
      # Two nodes: nobody to share with but one.
      - { series: 'peerd_upstream_bytes_total{job="peerd-pair"}', values: 0+150000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd-pair"}', values: 0+150000000x90 }
      - { series: 'peerd_members{job="peerd-pair",instance="a",state="alive"}', values: 2x90 }
      - { series: 'peerd_members{job="peerd-pair",instance="b",state="alive"}', values: 2x90 }
    alert_rule_test:
      - { eval_time: 16m, alertname: PeerdUpstreamShareHigh, exp_alerts: [] }
      - eval_time: 80m
        alertname: PeerdUpstreamShareHigh
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: peerd fetches too much from upstream
              description: "For each byte sent to clients, 0.75 bytes came from upstream in the last hour, so the nodes hardly share."
              runbook_url: docs/alerts.md#peerdupstreamsharehigh

  - name: prepared images, which reach containerd without a response
    interval: 1m
    input_series:
      - { series: 'peerd_served_bytes_total{job="peerd",instance="a",source="upstream"}', values: 0+600000000x90 }
      - { series: 'peerd_received_bytes_total{job="peerd",instance="a",source="upstream"}', values: 0+600000000x90 }
      - { series: 'peerd_upstream_bytes_total{job="peerd",instance="a"}', values: 0+600000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd",instance="a"}', values: 0+600000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd",instance="b"}', values: 0+600000000x90 }
      - { series: 'peerd_delivered_bytes_total{job="peerd",instance="c"}', values: 0+600000000x90 }
      - { series: 'peerd_members{job="peerd",instance="a",state="alive"}', values: 3x90 }
      - { series: 'peerd_members{job="peerd",instance="b",state="alive"}', values: 3x90 }
      - { series: 'peerd_members{job="peerd",instance="c",state="alive"}', values: 3x90 }
    alert_rule_test:
      - { eval_time: 80m, alertname: PeerdUpstreamShareHigh, exp_alerts: [] }

  - name: clients that get 5xx, and a mirror that is passed by
    interval: 1m
    input_series:
      - { series: 'peerd_request_duration_seconds_count{job="peerd",handler="files",code="206"}', values: 0+90x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd",handler="files",code="502"}', values: 0+10x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd",handler="oci",code="200"}', values: 0+20x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd",handler="oci",code="404"}', values: 0+30x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd",handler="oci",code="502"}', values: 0+30x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd-well",handler="files",code="206"}', values: 0+97x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd-well",handler="files",code="502"}', values: 0+3x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd-well",handler="oci",code="200"}', values: 0+60x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd-well",handler="oci",code="404"}', values: 0+20x60 }
      # So few that chance decides.
      - { series: 'peerd_request_duration_seconds_count{job="peerd-idle",handler="files",code="502"}', values: 0+1x60 }
      - { series: 'peerd_request_duration_seconds_count{job="peerd-idle",handler="oci",code="404"}', values: 0+1x60 }
    alert_rule_test:
      - { eval_time: 10m, alertname: PeerdRequestsFailing, exp_alerts: [] }
      - eval_time: 12m
        alertname: PeerdRequestsFailing
        exp_alerts:
          - exp_labels: { severity: critical, job: peerd, handler: files }
            exp_annotations:
              summary: Clients of peerd get 5xx
              description: 10% of the requests to `files` fail with 5xx.
              runbook_url: docs/alerts.md#peerdrequestsfailing
      - { eval_time: 15m, alertname: PeerdMirrorPassedBy, exp_alerts: [] }
      - eval_time: 17m
        alertname: PeerdMirrorPassedBy
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, handler: oci }
            exp_annotations:
              summary: Pulls bypass peerd
              description: 75% of the mirror's responses are 403, 404 or 502. Pulls work, because containerd falls back to the registry, but nothing is shared.
              runbook_url: docs/alerts.md#peerdmirrorpassedby

  - name: one corrupt chunk is enough, for an hour
    interval: 1m
    input_series:
      - { series: 'peerd_corrupt_chunks_total{job="peerd",instance="ill",source="cache"}', values: 0x9 1x120 }
      - { series: 'peerd_corrupt_chunks_total{job="peerd",instance="well",source="cache"}', values: 3x130 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdCorruptChunks, exp_alerts: [] }
      - eval_time: 65m
        alertname: PeerdCorruptChunks
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill, source: cache }
            exp_annotations:
              summary: Chunks from cache are corrupt on ill
              description: In the last hour, 1 chunks from cache did not match their hash. They were fetched again, and not sent to clients.
              runbook_url: docs/alerts.md#peerdcorruptchunks
      - { eval_time: 75m, alertname: PeerdCorruptChunks, exp_alerts: [] }

  - name: a disk that cannot be written
    interval: 1m
    input_series:
      - { series: 'peerd_chunks_not_kept_total{job="peerd",instance="ill"}', values: 0x9 0+14x60 }
      - { series: 'peerd_chunks_not_kept_total{job="peerd",instance="well"}', values: 0x70 }
    alert_rule_test:
      - { eval_time: 12m, alertname: PeerdCacheDiskRefuses, exp_alerts: [] }
      - eval_time: 40m
        alertname: PeerdCacheDiskRefuses
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill }
            exp_annotations:
              summary: The cache disk on ill cannot be written
              description: 210 chunks could not be written in the last 15 minutes. Clients received them, but peers get no new chunks from this node.
              runbook_url: docs/alerts.md#peerdcachediskrefuses

  - name: disks that leave most nodes little cache
    interval: 1m
    input_series:
      - { series: 'peerd_cache_limit_bytes{job="peerd-ill",instance="a"}', values: 9x60 }
      - { series: 'peerd_cache_quota_bytes{job="peerd-ill",instance="a"}', values: 100x60 }
      - { series: 'peerd_cache_limit_bytes{job="peerd-well",instance="a"}', values: 9x60 }
      - { series: 'peerd_cache_quota_bytes{job="peerd-well",instance="a"}', values: 100x60 }
      - { series: 'peerd_cache_limit_bytes{job="peerd-well",instance="b"}', values: 5x60 }
      - { series: 'peerd_cache_quota_bytes{job="peerd-well",instance="b"}', values: 5x60 }
    alert_rule_test:
      - { eval_time: 14m, alertname: PeerdCacheStarved, exp_alerts: [] }
      - eval_time: 16m
        alertname: PeerdCacheStarved
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd-ill }
            exp_annotations:
              summary: The disks of peerd-ill leave too little room for the cache
              description: 100% of the nodes have room for less than a tenth of --cache-size. Nodes that pull later than others may have to use the registry.
              runbook_url: docs/alerts.md#peerdcachestarved

  # A cache that is full evicts as much as comes in; what is read once only is given out once.
  - name: a cache that evicts more than it gives out
    interval: 1m
    input_series:
      - { series: 'peerd_cache_evicted_bytes_total{job="peerd",instance="ill",zone="x"}', values: 0+600000000x60 }
      - { series: 'peerd_served_bytes_total{job="peerd",instance="ill",zone="x",source="cache"}', values: 0+100000000x60 }
      - { series: 'peerd_served_bytes_total{job="peerd",instance="ill",zone="x",source="peer"}', values: 0+200000000x60 }
      - { series: 'peerd_uploaded_bytes_total{job="peerd",instance="ill",zone="x"}', values: 0+200000000x60 }
      - { series: 'peerd_cache_evicted_bytes_total{job="peerd",instance="well",zone="x"}', values: 0+600000000x60 }
      - { series: 'peerd_served_bytes_total{job="peerd",instance="well",zone="x",source="peer"}', values: 0+600000000x60 }
      - { series: 'peerd_uploaded_bytes_total{job="peerd",instance="well",zone="x"}', values: 0+1x60 }
    alert_rule_test:
      - { eval_time: 15m, alertname: PeerdCacheThrashing, exp_alerts: [] }
      - eval_time: 17m
        alertname: PeerdCacheThrashing
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill, zone: x }
            exp_annotations:
              summary: The cache on ill is too small
              description: "It evicts 10M bytes per second, more than it sends. Chunks are evicted before they are used. If peerd_cache_limit_bytes is below --cache-size, the disk is the limit: free some space."
              runbook_url: docs/alerts.md#peerdcachethrashing

  - name: filters that are refused
    interval: 1m
    input_series:
      - { series: 'peerd_filters_refused_total{job="peerd",instance="ill",reason="impostor"}', values: 0+2x60 }
      - { series: 'peerd_filters_refused_total{job="peerd",instance="well",reason="impostor"}', values: 7x60 }
    alert_rule_test:
      - { eval_time: 5m, alertname: PeerdFiltersRefused, exp_alerts: [] }
      - eval_time: 30m
        alertname: PeerdFiltersRefused
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill, reason: impostor }
            exp_annotations:
              summary: ill rejects a peer's data (impostor)
              description: 30 filters, messages or members were rejected in the last 15 minutes. peerd does not download from a peer whose Bloom filter it rejected.
              runbook_url: docs/alerts.md#peerdfiltersrefused

  # 600 chunks a minute with 20 other members are 12000 looks at filters: 1% of them would be 120 that lead nowhere.
  - name: filters that are wrong
    interval: 1m
    input_series:
      - { series: 'peerd_filter_false_positives_total{job="peerd",instance="a"}', values: 0+2400x60 }
      - { series: 'peerd_peer_discovery_duration_seconds_count{job="peerd",instance="a",self="a"}', values: 0+600x60 }
      - { series: 'peerd_members{job="peerd",instance="a",state="alive"}', values: 21x60 }
      - { series: 'peerd_filter_false_positives_total{job="peerd-well",instance="a"}', values: 0+240x60 }
      - { series: 'peerd_peer_discovery_duration_seconds_count{job="peerd-well",instance="a",self="a"}', values: 0+600x60 }
      - { series: 'peerd_members{job="peerd-well",instance="a",state="alive"}', values: 21x60 }
    promql_expr_test:
      - expr: job:peerd_filter_false_positives:ratio_rate15m{job="peerd-well"}
        eval_time: 30m
        exp_samples: [{ labels: 'job:peerd_filter_false_positives:ratio_rate15m{job="peerd-well"}', value: 0.02 }]
    alert_rule_test:
      - { eval_time: 15m, alertname: PeerdFalsePositivesHigh, exp_alerts: [] }
      - eval_time: 17m
        alertname: PeerdFalsePositivesHigh
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Bloom filters in peerd have too many false positives
              description: 20% of the requests that a filter suggested went to a peer without the chunk. The default of --filter-fp-rate is 1%.
              runbook_url: docs/alerts.md#peerdfalsepositiveshigh

  - name: members that keep others waiting
    interval: 1m
    input_series:
      - { series: 'peerd_hedged_requests_total{job="peerd",instance="a"}', values: 0+120x60 }
      - { series: 'peerd_peer_response_speed_mib_per_second_count{job="peerd",instance="a",self="a",op="pread"}', values: 0+600x60 }
      - { series: 'peerd_hedged_requests_total{job="peerd-well",instance="a"}', values: 0+6x60 }
      - { series: 'peerd_peer_response_speed_mib_per_second_count{job="peerd-well",instance="a",self="a",op="pread"}', values: 0+600x60 }
      # So few that chance decides.
      - { series: 'peerd_hedged_requests_total{job="peerd-idle",instance="a"}', values: 0+0.5x60 }
      - { series: 'peerd_peer_response_speed_mib_per_second_count{job="peerd-idle",instance="a",self="a",op="pread"}', values: 0+1x60 }
    alert_rule_test:
      - { eval_time: 15m, alertname: PeerdHedgedRequestsHigh, exp_alerts: [] }
      - eval_time: 17m
        alertname: PeerdHedgedRequestsHigh
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Peers in peerd are slow
              description: 20% of the peer requests switched to another peer, because the first was slow.
              runbook_url: docs/alerts.md#peerdhedgedrequestshigh

  - name: upstreams that policy forbids, asked for again and again
    interval: 1m
    input_series:
      - { series: 'peerd_upstream_refused_total{job="peerd",instance="ill",reason="address"}', values: 0+4x60 }
      - { series: 'peerd_upstream_refused_total{job="peerd",instance="well",reason="host"}', values: 0x5 1x15 4x60 }
    alert_rule_test:
      - { eval_time: 7m, alertname: PeerdUpstreamRefused, exp_alerts: [] }
      - eval_time: 30m
        alertname: PeerdUpstreamRefused
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill, reason: address }
            exp_annotations:
              summary: Clients of ill request forbidden upstreams (address)
              description: "60 requests in the last 15 minutes were denied. Either a registry is missing from the configuration, or a client is probing the node's network."
              runbook_url: docs/alerts.md#peerdupstreamrefused

  - name: a containerd that does not ask
    interval: 1m
    input_series:
      - { series: 'peerd_mirror_faults{job="peerd",instance="ill",reason="config_path"}', values: 1x30 }
      - { series: 'peerd_mirror_faults{job="peerd",instance="ill",reason="mirror_file"}', values: 0x30 }
      - { series: 'peerd_mirror_faults{job="peerd",instance="well",reason="config_path"}', values: 1x5 0x25 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdNotAsked, exp_alerts: [] }
      - eval_time: 10m
        alertname: PeerdNotAsked
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill, reason: config_path }
            exp_annotations:
              summary: containerd does not ask peerd on ill (config_path)
              description: Pulls on this node go to the registries. `peerd doctor` there says what to do.
              runbook_url: docs/alerts.md#peerdnotasked

  - name: a registry that is not mirrored
    interval: 1m
    input_series:
      - { series: 'peerd_unmirrored_bytes{job="peerd",instance="a",registry="large.example"}', values: 2000000000x30 }
      - { series: 'peerd_unmirrored_bytes{job="peerd",instance="b",registry="large.example"}', values: 600000000x30 }
      - { series: 'peerd_unmirrored_bytes{job="peerd",instance="a",registry="small.example"}', values: 400000000x30 }
      - { series: 'peerd_unmirrored_bytes{job="peerd",instance="b",registry="small.example"}', values: 400000000x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdRegistryNotMirrored, exp_alerts: [] }
      - eval_time: 10m
        alertname: PeerdRegistryNotMirrored
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, registry: large.example }
            exp_annotations:
              summary: Pulls from large.example bypass peerd
              description: A node has 2GB of images from this registry. To share them, add it to `peerd.hosts`.
              runbook_url: docs/alerts.md#peerdregistrynotmirrored

  - name: an exposed listener
    interval: 1m
    input_series:
      - { series: 'peerd_node_door_exposed{job="peerd",instance="ill"}', values: 1x30 }
      - { series: 'peerd_node_door_exposed{job="peerd",instance="well"}', values: 0x30 }
    alert_rule_test:
      - { eval_time: 4m, alertname: PeerdNodeDoorExposed, exp_alerts: [] }
      - eval_time: 5m
        alertname: PeerdNodeDoorExposed
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill }
            exp_annotations:
              summary: --http-addr of ill can be reached from other hosts
              description: Any host that can connect to it can read and fetch everything that peerd can.
              runbook_url: docs/alerts.md#peerdnodedoorexposed

  - name: kept content
    interval: 1m
    input_series:
      - { series: 'peerd_kept_missing_copies{job="peerd",instance="ill"}', values: 2x40 }
      - { series: 'peerd_kept_missing_copies{job="peerd",instance="well"}', values: 0x40 }
      - { series: 'peerd_kept_only_in_cluster{job="peerd",instance="ill"}', values: 1x40 }
      - { series: 'peerd_kept_excess_bytes{job="peerd",instance="ill"}', values: 1000x40 }
      - { series: 'peerd_kept_excess_bytes{job="peerd",instance="well"}', values: 1000 0x39 }
      - { series: 'peerd_keep_faults{job="peerd",instance="ill"}', values: 1x40 }
    alert_rule_test:
      - { eval_time: 29m, alertname: PeerdKeptShortfall, exp_alerts: [] }
      - { eval_time: 4m, alertname: PeerdKeptOnlyInCluster, exp_alerts: [] }
      - { eval_time: 4m, alertname: PeerdKeepListUnusable, exp_alerts: [] }
      - { eval_time: 4m, alertname: PeerdKeptPressesOnDisk, exp_alerts: [] }
      - eval_time: 5m
        alertname: PeerdKeptPressesOnDisk
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: ill }
            exp_annotations:
              summary: Kept content on ill takes more room than the cache may use
              description: It cannot be downloaded again, so peerd keeps it, even if the kubelet evicts pods. `peerd ls` shows it.
              runbook_url: docs/alerts.md#peerdkeptpressesondisk
      - eval_time: 30m
        alertname: PeerdKeptShortfall
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Kept content of peerd has too few copies
              description: At least 2 copies have been missing for 30 minutes. `peerd ls` says where and why.
              runbook_url: docs/alerts.md#peerdkeptshortfall
      - eval_time: 5m
        alertname: PeerdKeptOnlyInCluster
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: The registry has deleted an image that peerd keeps
              description: It exists only in the cluster, and is lost with its last copy. `peerd ls` shows it.
              runbook_url: docs/alerts.md#peerdkeptonlyincluster
      - eval_time: 5m
        alertname: PeerdKeepListUnusable
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd }
            exp_annotations:
              summary: Nodes of peerd cannot apply the keep list
              description: The list is invalid, or they cannot read their labels. `peerd ls` shows the fault.
              runbook_url: docs/alerts.md#peerdkeeplistunusable

  # Time begins at 0 here: 864000 is in ten days. 0 is a node without a certificate.
  - name: certificates that end
    interval: 1m
    input_series:
      - { series: 'peerd_certificate_expiry_timestamp_seconds{job="peerd",instance="soon"}', values: 864000x30 }
      - { series: 'peerd_certificate_expiry_timestamp_seconds{job="peerd",instance="sooner"}', values: 87600x30 }
      - { series: 'peerd_certificate_expiry_timestamp_seconds{job="peerd",instance="well"}', values: 31536000x30 }
      - { series: 'peerd_certificate_expiry_timestamp_seconds{job="peerd",instance="alone"}', values: 0x30 }
      - { series: 'peerd_certificate_lifetime_seconds{job="peerd",instance="soon"}', values: 31536000x30 }
      - { series: 'peerd_certificate_lifetime_seconds{job="peerd",instance="sooner"}', values: 31536000x30 }
      - { series: 'peerd_certificate_lifetime_seconds{job="peerd",instance="well"}', values: 31536000x30 }
      - { series: 'peerd_certificate_expiry_timestamp_seconds{job="peerd",instance="daily"}', values: 28800x30 }
      - { series: 'peerd_certificate_lifetime_seconds{job="peerd",instance="daily"}', values: 86400x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PeerdCertificateExpiring, exp_alerts: [] }
      - { eval_time: 9m, alertname: PeerdCertificateNearlyExpired, exp_alerts: [] }
      - eval_time: 20m
        alertname: PeerdCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, job: peerd, instance: soon }
            exp_annotations:
              summary: The certificate of soon expires soon
              description: It expires in 9d 23h 40m 0s. After that, this node cannot share with its peers.
              runbook_url: docs/alerts.md#peerdcertificateexpiring
          - exp_labels: { severity: warning, job: peerd, instance: sooner }
            exp_annotations:
              summary: The certificate of sooner expires soon
              description: It expires in 1d 0h 0m 0s. After that, this node cannot share with its peers.
              runbook_url: docs/alerts.md#peerdcertificateexpiring
      - eval_time: 20m
        alertname: PeerdCertificateNearlyExpired
        exp_alerts:
          - exp_labels: { severity: critical, job: peerd, instance: sooner }
            exp_annotations:
              summary: The certificate of sooner expires in less than three days
              description: It expires in 1d 0h 0m 0s. After that, this node cannot share with its peers.
              runbook_url: docs/alerts.md#peerdcertificatenearlyexpired
