"""An open pull: its requests, what they wait for, and whether containerd still works on it. No I/O.

Times are in seconds since the epoch.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from app.cache.entry import Entry
from app.concurrency.cpu_time import CpuReading
from app.containerd.store.pulls import PullActivity, StoredImage, StoredName
from app.content.digest import Digest
from app.content.reference import split_image
from app.download.wait_cause import CONTAINERD, CPU, UPSTREAM, WaitCause

QUIET_SECONDS = 2.0
"""How many seconds without a request or download end a pull that has no containerd lease.

containerd deletes a pull's lease when the pull ends. But a running pull in another containerd namespace also seems to
have no lease, so the node waits this long.
"""

LEASE_SECONDS = 10.0
"""The maximum seconds between the creation of a pull's containerd lease and the pull's first request.

An older lease is assumed to belong to another pull.
"""

SILENT_SECONDS_MAX = 3600.0
"""How many seconds without a request or download end any pull, even one that still has a containerd lease.

The lease alone proves nothing, because a client of containerd that is killed leaves its lease behind for a day.
"""

STALLED_SECONDS, STALLED_ELSEWHERE_SECONDS = 30.0, 300.0
"""How many seconds without a request or download end a pull that has a partly downloaded layer.

- `STALLED_SECONDS` is the usual limit.
- `STALLED_ELSEWHERE_SECONDS` applies after the node has sent containerd an error. containerd then downloads from the
  registry, and waits this long for progress (`image_pull_progress_timeout`).

A pull without a partly downloaded layer may be unpacking, so `SILENT_SECONDS_MAX` applies to it instead.
"""

SAMPLE_SECONDS_MIN = 0.005
"""The minimum seconds between two calls of `OpenPull.sample` that take effect.

Each request that begins or ends causes a sample, and each sample visits all open requests. Without this minimum, a
burst of n requests would cost O(n²).
"""

BLOBS_MAX = 1000

REFUSED = "the registry refused access"


@dataclass(slots=True, eq=False)
class ContainerdRequest:
    """One of containerd's requests to this node, and the pulls to which it may belong.

    Attributes:
        resolves: whether the request is the HEAD for a manifest with which a pull begins.
        waits_for: returns what the request is waiting for, or None while the node waits for containerd to read. The
            default returns `UPSTREAM`, because a request first waits for the node to look up the content.
    """

    pulls: Sequence[OpenPull]
    resolves: bool
    waits_for: Callable[[], WaitCause | None] = lambda: UPSTREAM

    def found(self, digest: Digest, *, is_stale: bool = False) -> None:
        """Record that the node has found the requested content, and that containerd may read it.

        An earlier `REFUSED` error of the pull is cleared, because that error only made containerd log in. If this
        request is the HEAD that begins a pull, any earlier error is cleared, and `is_stale` applies to its tag.
        """
        for pull in self.pulls:
            if self.resolves:
                pull.root = digest
                pull.has_stale_tag = is_stale
            if self.resolves or pull.error == REFUSED:
                pull.error = None

    def reads(self, digest: Digest, entry: Entry) -> None:
        """Record that the blob with `digest` is sent from this cache entry."""
        for pull in self.pulls:
            if digest in pull.blobs:
                pull.entries[digest] = entry


@dataclass(slots=True, eq=False)
class OpenPull:
    """What the node has seen of a pull that has not ended.

    Attributes:
        reference: the tag or digest; None if containerd has resolved the image without this node.
        resolved_at: when containerd last asked the node to resolve the reference.
        active_at: when a request last began or ended.
        written_at: when containerd last wrote to one of the pull's layers, from any source.
        waits: the seconds that requests have waited for each cause, up to `sampled_at`. Time in which the node waited
            for containerd is not included.
        starved_share: the share of the latest interval between samples in which the node was starved of CPU time.
        cpu_before: the counters of CPU time when the pull began, if the kernel has them.
        is_left: for each requested large layer, whether the node has left it to the registry (`app.step_aside`).
        was_declined: whether the last request ended with an error, so that containerd has fallen back to another host.
        away_seconds: the total time from each error response to containerd's next request to this node.
        has_had_lease: whether the pull was ever seen with a lease in the containerd namespace that the node watches.
        gone_at: when the pull was found to be silent for too long; None while it counts as active.
        own_blobs: the `blobs` that were requested while this was the only open pull of its repository.
        entries: the cache entries from which the pull's blobs are sent. The references are weak, because a strong
            reference would keep a deleted file open.
    """

    registry: str
    repository: str
    reference: Digest | str | None
    began_at: float
    resolved_at: float
    active_at: float
    sampled_at: float
    root: Digest | None = None
    has_stale_tag: bool = False
    error: str | None = None
    starved_share: float = 0.0
    cpu_before: CpuReading | None = None
    is_left: dict[Digest, bool] = field(default_factory=dict)
    was_declined: bool = False
    away_seconds: float = 0.0
    written_at: float = 0.0
    has_had_lease: bool = False
    gone_at: float | None = None
    requests: set[ContainerdRequest] = field(default_factory=set)
    blobs: set[Digest] = field(default_factory=set)
    own_blobs: set[Digest] = field(default_factory=set)
    entries: WeakValueDictionary[Digest, Entry] = field(default_factory=WeakValueDictionary)
    waits: defaultdict[WaitCause, float] = field(default_factory=lambda: defaultdict(float))

    @property
    def image(self) -> str:
        """The name of the image, without a tag or digest if the node has not seen one."""
        if self.reference is None:
            return f"{self.registry}/{self.repository}"
        separator = "@" if isinstance(self.reference, Digest) else ":"
        return f"{self.registry}/{self.repository}{separator}{self.reference}"

    def sample(self, now: float) -> None:
        """Add the time since the last call to `waits`, under the causes that the open requests are waiting for.

        The time in which the node was starved goes to `CPU`, whatever the requests seem to wait for. Each open request
        accounts for an equal share of the rest.
        """
        seconds = now - self.sampled_at
        if 0 <= seconds < SAMPLE_SECONDS_MIN:
            return
        self.sampled_at = now
        if seconds < 0 or not self.requests:
            return
        starved_seconds = seconds * self.starved_share
        if starved_seconds:
            self.waits[CPU] += starved_seconds
        for request in self.requests:
            if (wait := request.waits_for()) is not None:
                self.waits[wait] += (seconds - starved_seconds) / len(self.requests)

    def note_request(self, now: float) -> None:
        """Record that a request begins or ends now.

        Call this before the request is added to or removed from `requests`.
        """
        self.sample(now)
        if self.was_declined and not self.requests:
            self.away_seconds += max(0.0, now - self.active_at)
        self.active_at = now
        self.gone_at = None

    def check(self, activity: PullActivity, now: float) -> None:
        """Set `gone_at` if containerd no longer seems to work on this pull.

        A containerd lease does not say which image it is for, so any lease that was created at a plausible time counts
        as this pull's.
        """
        earliest = self.began_at - (SILENT_SECONDS_MAX if self.reference is None else LEASE_SECONDS)
        has_lease = any(earliest <= at <= self.resolved_at for at in activity.leases)
        self.has_had_lease |= has_lease
        for digest in self.blobs.intersection(activity.downloads):
            self.written_at = max(self.written_at, activity.downloads[digest])
        seconds_max = self._silent_seconds_max(activity) if has_lease else QUIET_SECONDS
        if self.gone_at is None and self.silent_seconds(now) >= seconds_max:
            self.gone_at = now

    def silent_seconds(self, now: float) -> float:
        """Return for how long the pull has had neither a request nor a download, or 0 while a request is open."""
        return 0.0 if self.requests else now - max(self.active_at, self.written_at)

    def _silent_seconds_max(self, activity: PullActivity) -> float:
        if self.own_blobs.isdisjoint(activity.downloads):
            return SILENT_SECONDS_MAX
        return STALLED_SECONDS if self.error is None else STALLED_ELSEWHERE_SECONDS

    def name_in(self, image: StoredImage) -> StoredName | None:
        """Return the name under which this pull has stored `image`, or None if `image` is not this pull's result."""
        return next((name for name in image.names if name.at >= self.began_at and self._is(name, image.root)), None)

    def _is(self, name: StoredName, root: Digest) -> bool:
        registry, repository, tag, _ = split_image(name.text)
        is_repository = ((registry or "").lower(), repository) == (self.registry, self.repository)
        # The digest also identifies an image whose repository a `hosts.toml` has rewritten.
        return (is_repository or root == self.root) and self.reference in (None, tag, root)


def longest_wait(
    seen: OpenPull | None, began_at: float, seconds: float, direct_until: float
) -> tuple[WaitCause | None, float]:
    """Return what a pull waited for longest, and for how many seconds; (None, 0.0) if that is unknown.

    The cause is unknown if the time that the node could not observe is longer than each known wait.

    Args:
        seen: what the node saw of the pull; None if it saw no request.
        began_at: when the pull began.
        seconds: the pull's duration.
        direct_until: for how many seconds, from its start, containerd was downloading without the node.
    """
    totals = dict(seen.waits) if seen else {}
    observed_seconds = sum(totals.values())
    away_seconds = seen.began_at - began_at + seen.away_seconds if seen else 0.0
    unobserved_seconds = max(away_seconds, direct_until - observed_seconds)
    totals[CONTAINERD] = max(0.0, seconds - observed_seconds - unobserved_seconds)
    by_kind: defaultdict[str, float] = defaultdict(float)
    for wait, count in totals.items():
        by_kind[wait.kind] += count
    # Several peers together may have taken longer than any other cause. Then the slowest peer is reported.
    longest = max(totals, key=lambda wait: (by_kind[wait.kind], totals[wait]))
    if by_kind[longest.kind] < unobserved_seconds:
        return None, 0.0
    return longest, min(totals[longest], seconds)
