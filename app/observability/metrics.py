"""All metrics of a node, with their labels. No other module registers metrics.

Labels never contain URLs, digests or credentials. The label `self` is the node's name, as in Azure/peerd, so that
dashboards for that project continue to work.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from itertools import product
from typing import Literal

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector

from app.content.source import SourceKind

# Azure/peerd's buckets are linear and end at 0.4 s and 3 GiB/s; these cover the same range with a tenth of the series.
_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_DISCOVERY_SECONDS = (0.00001, 0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.025, 0.1, 0.4)
_PULL_SECONDS = (0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 900)
_DIRECTIONS = ("sent", "received")
_MIB_PER_SECOND = (1, 2.5, 5, 10, 16, 31, 46, 61, 76, 91, 121, 151, 226, 301, 451, 601, 901, 1201, 2986)

# Every reason has a counter from the start, at 0: Prometheus sees no increase in a series that begins at 1.
FILTER_REFUSALS = ("claims_everything", "impostor", "index_full", "malformed", "member", "oversize", "protocol")
FINDING_KINDS = (
    "taint",
    "mirroring",
    "certificate",
    "disk",
    "machines",
    "peers",
    "overlaybd",
    "credential_provider",
    "keeping",
    "bypass",
    "registry",
    "cpu",
    "before_peerd",
    "unmirrored",
    "login",
)
FINDING_VERDICTS = ("warning", "failed")
GOAL_REASONS = ("kept", "prepared")
GOAL_STATES = ("waiting", "fetching", "unpacking", "ready", "failed", "skipped")
CLIENT_GROUPS = ("everybody", "nodes", "accepted")
MIRROR_FAULTS = ("containerd", "config_path", "mirror_file")
PULL_SOURCES = ("present", "prepared", "cache", "peer", "upstream", "bypassed", "lazy")
STALE_KINDS = ("file", "model", "tag")
UPSTREAM_REFUSALS = ("address", "host", "redirect", "scheme", "userinfo")

REGISTRIES_MAX = 256
"""The maximum number of registries that get their own series in `peerd_registry_bypassed_bytes_total`. Further
registries are counted as `other`, so that the number of series stays bounded."""


class Metrics:
    """The metrics of one node.

    They have their own Prometheus registry, so that a test can run several nodes at once.
    """

    def __init__(self, node: str) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)
        self._node = node
        self._declare_durations(partial(Histogram, registry=registry))
        gauge = partial(Gauge, registry=registry)
        self._declare_bytes(self._counter, gauge)
        self._declare_savings(self._counter)
        self._declare_sources(self._counter, gauge)
        self._declare_state(gauge)

    def _counter(self, name: str, text: str, **labels: Iterable[str]) -> Counter:
        """Create a counter, with a series at 0 for each combination of the given label values."""
        family = Counter(name, text, list(labels), registry=self.registry)
        for values in product(*labels.values()) if labels else ():
            family.labels(*values)
        return family

    def _declare_durations(self, histogram: Callable[..., Histogram]) -> None:
        self.request_duration = histogram(
            "peerd_request_duration_seconds",
            "Duration of requests, from the first byte of the request to the last byte of the response.",
            ["method", "handler", "code"],
            buckets=_SECONDS,
        )
        self._duration_of = cache(self.request_duration.labels)
        self.discovery_duration = histogram(
            "peerd_peer_discovery_duration_seconds",
            "Duration of looking up which nodes may hold a chunk (in memory only).",
            ["self"],
            buckets=_DISCOVERY_SECONDS,
        )
        pull_duration = histogram(
            "peerd_pull_duration_seconds",
            "Duration of complete pulls, until containerd had the image, by the source of most of their new bytes.",
            ["source"],
            buckets=_PULL_SECONDS,
        )
        self._pull_duration_of = {source: pull_duration.labels(source) for source in PULL_SOURCES}
        self._speed_of = {}
        for kind, senders in ((SourceKind.PEER, "peers"), (SourceKind.UPSTREAM, "upstream")):
            name = f"peerd_{kind.value}_response_speed_mib_per_second"
            text = f"Speed of responses from {senders}, from the request to the last byte."
            self._speed_of[kind] = cache(histogram(name, text, ["self", "op"], buckets=_MIB_PER_SECOND).labels)

    def _declare_bytes(self, counter: Callable[..., Counter], gauge: Callable[..., Gauge]) -> None:
        served = counter(
            "peerd_served_bytes_total",
            "Bytes sent to clients of this node, by the source that they came from when they were first sent.",
            source=(),
        )
        received = counter("peerd_received_bytes_total", "Bytes received over the network.", source=())
        self.served = {kind: served.labels(kind.value) for kind in SourceKind}
        self.received = {kind: received.labels(kind.value) for kind in (SourceKind.PEER, SourceKind.UPSTREAM)}
        self.uploaded = counter("peerd_uploaded_bytes_total", "Bytes sent to other nodes.")
        waited = counter(
            "peerd_limit_wait_seconds_total",
            "Time during which any download waited for --download-limit or --cluster-upstream-limit.",
            limit=(),
        )
        self.download_waited = waited.labels("download")
        self.upstream_waited = waited.labels("cluster_upstream")
        self.cache_bytes = gauge("peerd_cache_bytes", "Size of the chunk cache in bytes.")
        self.cache_quota = gauge("peerd_cache_quota_bytes", "--cache-size in bytes.")
        self.cache_limit = gauge(
            "peerd_cache_limit_bytes",
            "Size to which the chunk cache may grow now: --cache-size, or less if its disk has less room.",
        )
        self.cache_disk_full = gauge(
            "peerd_cache_disk_full", "1 while other programs leave less than --cache-min-free of the cache's disk free."
        )
        self.evicted = counter(
            "peerd_cache_evicted_bytes_total", "Bytes evicted from the chunk cache to stay within its limit."
        )
        self.corrupt = counter(
            "peerd_corrupt_chunks_total",
            "Chunks with a wrong checksum, by source.",
            source=[kind.value for kind in SourceKind],
        )
        self.not_kept = counter(
            "peerd_chunks_not_kept_total",
            "Chunks that could not be written to the cache's disk; they were served from memory and are not cached.",
        )

    def _declare_savings(self, counter: Callable[..., Counter]) -> None:
        self.delivered = counter(
            "peerd_delivered_bytes_total",
            "Bytes that clients of this node got: responses, each layer once, and prepared layers that pulls used.",
        )
        self.upstream_sent = counter(
            "peerd_upstream_bytes_total", "Bytes that upstream sent to this node, without those of `peerd selftest`."
        )
        self.bypassed = counter(
            "peerd_bypassed_bytes_total", "Bytes of layers that containerd or overlaybd has got without this node."
        )
        # Prometheus misses the first increase of a new series, so the sum is a separate metric.
        self._bypassed_by_registry = counter(
            "peerd_registry_bypassed_bytes_total", "As peerd_bypassed_bytes_total, by registry.", registry=["other"]
        )
        self._bypassed_registries: set[str] = set()

    def _declare_sources(self, counter: Callable[..., Counter], gauge: Callable[..., Gauge]) -> None:
        self.members = gauge("peerd_members", "Members of the cluster, including this node.", ["state"])
        self.index_keys = gauge("peerd_index_keys", "Keys of all members, by their filters' own counts.")
        self.false_positives = counter(
            "peerd_filter_false_positives_total",
            "Requests to nodes that did not have the chunk although their filter matched.",
        )
        self.gossip_bytes = counter("peerd_gossip_bytes_total", "Bytes of gossip messages.", direction=_DIRECTIONS)
        self.gossip_deltas = counter(
            "peerd_gossip_deltas_total", "Gossip messages with filter changes.", direction=_DIRECTIONS
        )
        self.filters_refused = counter(
            "peerd_filters_refused_total", "Refused filters, gossip messages and members.", reason=FILTER_REFUSALS
        )
        self.cross_zone_bytes = counter(
            "peerd_cross_zone_bytes_total",
            "Bytes sent to and received from nodes in other zones.",
            direction=_DIRECTIONS,
        )
        self.hedged = counter(
            "peerd_hedged_requests_total", "Requests repeated at another source because the first one stalled."
        )
        self.upstream_refused = counter(
            "peerd_upstream_refused_total",
            "Requests to upstream servers that are not allowed.",
            reason=UPSTREAM_REFUSALS,
        )
        self._access_checks = counter(
            "peerd_consents_total",
            "Checks whether a client may read some content (--consent), by result and by the source of the answer.",
            answer=["given"],
            source=["upstream"],
        )
        self._stale = counter(
            "peerd_stale_responses_total",
            "Responses with the last known version of a tag, file or model, because upstream did not answer.",
            kind=STALE_KINDS,
        )

    def _declare_state(self, gauge: Callable[..., Gauge]) -> None:
        self.certificate_expiry = gauge(
            "peerd_certificate_expiry_timestamp_seconds",
            "Expiry time of this node's certificate, in seconds since the epoch; 0 without a certificate.",
        )
        self.certificate_lifetime = gauge(
            "peerd_certificate_lifetime_seconds",
            "Time from the beginning of this node's certificate to its expiry; 0 without a certificate.",
        )
        self.tasks = gauge(
            "peerd_tasks",
            "Tasks on the event loop. A number that grows and does not fall while the node is idle indicates a leak.",
        )
        self.node_door_exposed = gauge("peerd_node_door_exposed", "1 if --http-addr is reachable from other hosts.")
        self._mirror_faults = gauge(
            "peerd_mirror_faults", "1 while containerd does not ask this node for images, by reason.", ["reason"]
        )
        self.set_mirror_faults(frozenset())
        self._unmirrored = gauge(
            "peerd_unmirrored_bytes",
            "Size of the images that containerd has pulled from a registry that is not in --hosts.",
            ["registry"],
        )
        self._findings = gauge("peerd_findings", "Findings that `peerd status` shows.", ["kind", "verdict"])
        self.set_findings({})

        self._goals = gauge("peerd_goals", "Images, files and models that this node should have.", ["reason", "state"])
        self.set_goals({})
        self._kept_ready = gauge(
            "peerd_kept_ready", "Entries that are ready on this node, by who gets them without upstream.", ["audience"]
        )
        self.set_kept_ready({})
        self.kept_bytes = gauge("peerd_kept_bytes", "Bytes in the chunk cache that are kept for the list.")
        self.prepared_unused = gauge(
            "peerd_prepared_unused_bytes", "Layers that were unpacked before a pull, and that no pull has used so far."
        )
        self.missing_copies = gauge(
            "peerd_kept_missing_copies",
            "Copies that the cluster lacks of entries with a number of copies, and this node of those for all nodes.",
        )
        self.only_in_cluster = gauge(
            "peerd_kept_only_in_cluster", "Images that this node keeps and upstream has deleted."
        )
        self.excess_bytes = gauge(
            "peerd_kept_excess_bytes",
            "Bytes by which kept content exceeds --cache-size, or the room above --cache-min-free.",
        )
        self.keep_faults = gauge(
            "peerd_keep_faults",
            "More than 0 while the list of what is kept, or this node's labels for it, cannot be read.",
        )

    def set_goals(self, counts: Mapping[tuple[str, str], int]) -> None:
        """Set the number of images, files and models that this node should keep or unpack in advance.

        The keys of `counts` are pairs of one of GOAL_REASONS and one of GOAL_STATES.
        """
        for labels in product(GOAL_REASONS, GOAL_STATES):
            self._goals.labels(*labels).set(counts.get(labels, 0))

    def set_kept_ready(self, counts: Mapping[str, int]) -> None:
        """Set how many of the permanently cached images, files and models could be served while upstream is down.

        `counts` has one number for each group of clients in CLIENT_GROUPS.
        """
        for client_group in CLIENT_GROUPS:
            self._kept_ready.labels(client_group).set(counts.get(client_group, 0))

    def request_ended(self, handler: Literal["files", "oci"], status: int, seconds: float) -> None:
        """Record the duration of a GET request that bypassed FastAPI. `instrument` records all other requests."""
        self._duration_of("GET", handler, status).observe(seconds)

    def pull_completed(self, source: str, seconds: float) -> None:
        """Record the duration of a pull; `source` is one of PULL_SOURCES."""
        self._pull_duration_of[source].observe(seconds)

    def source_responded(self, kind: SourceKind, count: int, seconds: float) -> None:
        """Record the speed of a response: `count` bytes in `seconds`. Only peers and upstream are recorded."""
        if seconds > 0 and kind in self._speed_of:
            self._speed_of[kind](self._node, "pread").observe(count / (1 << 20) / seconds)

    def was_corrupt(self, kind: SourceKind) -> None:
        """Count a chunk that had a wrong checksum, by the kind of source that it came from."""
        self.corrupt.labels(kind.value).inc()

    def was_not_cached(self) -> None:
        """Count a chunk that could not be written to disk."""
        self.not_kept.inc()

    def refused(self, reason: str) -> None:
        """Count a request that peerd did not send, because the upstream server is not allowed."""
        self.upstream_refused.labels(reason).inc()

    def count_access_check(self, answer: str, source: str) -> None:
        """Count an access check, which finds out whether upstream lets a client read some content.

        `answer` is `given`, `refused` or `unknown`. `source` is `memory`, `peer` or `upstream`.
        """
        self._access_checks.labels(answer, source).inc()

    def served_stale(self, kind: str) -> None:
        """Count a response with the last known version, served because upstream failed.

        `kind` is one of STALE_KINDS.
        """
        self._stale.labels(kind).inc()

    def count_received(self, kind: SourceKind, count: int) -> None:
        """Count received bytes, including those of incomplete chunks and of responses that are not cached."""
        counter = self.received.get(kind)
        if counter is not None:
            counter.inc(count)

    def set_mirror_faults(self, reasons: frozenset[str]) -> None:
        """Record the `reasons` why containerd does not use this node, in one gauge for each of MIRROR_FAULTS."""
        for reason in MIRROR_FAULTS:
            self._mirror_faults.labels(reason).set(reason in reasons)

    def count_bypassed(self, registry: str, count: int) -> None:
        """Count bytes that containerd has pulled directly from a registry, bypassing peerd."""
        if len(self._bypassed_registries) < REGISTRIES_MAX:
            self._bypassed_registries.add(registry)
        self._bypassed_by_registry.labels(registry if registry in self._bypassed_registries else "other").inc(count)
        self.bypassed.inc(count)

    def set_findings(self, counts: Mapping[tuple[str, str], int]) -> None:
        """Set the number of problems that `peerd status` reports, by kind and severity (`verdict`)."""
        for labels in product(FINDING_KINDS, FINDING_VERDICTS):
            self._findings.labels(*labels).set(counts.get(labels, 0))

    def set_unmirrored(self, registries: Iterable[tuple[str, int, int]]) -> None:
        """Set the gauges for registries that are not in `--hosts` but that containerd has pulled from. Drop all others.

        Each tuple has the registry's name, the number of its images, and their total size in bytes.
        """
        self._unmirrored.clear()
        for name, _, size_bytes in registries:
            self._unmirrored.labels(name).set(size_bytes)


def value_of(counter: Counter) -> int:
    """Return the current value of a counter without labels, or of one labelled series of a counter."""
    (family,) = counter.collect()
    return int(family.samples[0].value)
