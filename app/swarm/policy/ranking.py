"""Decides in which order peers are asked for a chunk, based on their earlier behaviour.

Peers in the same zone come first. Among them, the best peer is the one from which a further request can expect the
highest speed: its recent speed, divided among this node's requests to it. Chance decides between similar peers, so that
requests are spread over all of them. Peers that have failed are avoided for a while.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from typing import Literal, NamedTuple

from cachetools import FIFOCache, TLRUCache, TTLCache

from app.concurrency.backoff import backoff_seconds
from app.swarm.policy.deadline import RESPONSE_SECONDS, RESPONSE_SECONDS_MIN
from peerd_gossip import Member

FAILURE_SECONDS = 2.0
"""How long a node is avoided after a failure; doubled with each consecutive failure, up to FAILURE_SECONDS_MAX."""

FAILURE_SECONDS_MAX = 60.0
FALSE_DATA_SECONDS = 60.0
"""How long a node is avoided after it sent false data."""

LACK_SECONDS = 5.0
"""How long a peer is not asked again for something that it turned out not to have."""

LACKS_MAX = 10_000
CONSIDERED_MAX = 16
"""The maximum number of peers that are ranked for one request. If there are more, this many are chosen at random. A
thousand nodes may have a popular chunk, and ranking all of them would take too long."""

CHANCE_TIMES = 2.0
"""Each peer's speed is multiplied by a random factor between 1 and this value, to spread requests over similar
peers."""

SPEED_BYTES_MIN = 256 << 10
"""A transfer of fewer bytes than this is not used to measure speed, because its duration is mostly latency."""

SAMPLES_MAX = 16
"""The usual speed of all peers is a moving average over about this many transfers."""

SPEED_SECONDS = 30.0
"""A measured speed is ignored after this many seconds."""

TRANSFER_BYTES_PER_S = 1 << 20
"""If transfers from peers are usually slower than this, fewer transfers run at once (see `Ranking.link_share`)."""

FIRST_SHARE = 0.5
"""The factor by which concurrent prefetches are reduced while the link's speed is unknown. It applies only if other
nodes fetch the same blob."""

SILENT_SECONDS = 8.0
"""After a peer has timed out, its requests get only the minimum timeout for this many seconds. In that time, gossip
will report the peer if it is dead. As soon as any peer responds, all peers get the normal timeout again."""

FAILED_REMEMBERED_MAX = 256
SPEEDS_REMEMBERED_MAX = 256
SKIPPED_MAX = 10_000

Duty = Literal["names", "schedule"]
"""A job that one node does for all nodes. `names` is asking upstream about tags, URLs and manifests. `schedule` is
dividing the bandwidth of `--cluster-upstream-limit`."""


class _PeerFailures(NamedTuple):
    in_a_row: int
    retry_at: float


class _Speed(NamedTuple):
    bytes_per_s: float
    expires_at: float


class Ranking:
    """Orders peers by their recent failures and speed."""

    def __init__(self, clock: Callable[[], float], rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng
        self._in_flight: Counter[str] = Counter()
        self._failures: FIFOCache[str, _PeerFailures] = FIFOCache(FAILED_REMEMBERED_MAX)
        self._lacks: TTLCache[tuple[str, Hashable], None] = TTLCache(LACKS_MAX, LACK_SECONDS, timer=clock)
        self._speeds: FIFOCache[str, _Speed] = FIFOCache(SPEEDS_REMEMBERED_MAX)
        self._usual_speed = 1.0  # The first sample replaces it.
        self._samples = 0
        self._sampled_at = -math.inf
        self._silent: TTLCache[str, None] = TTLCache(FAILED_REMEMBERED_MAX, SILENT_SECONDS, timer=clock)
        self._skipped: TLRUCache[tuple[str, Duty], float] = TLRUCache(
            SKIPPED_MAX, lambda _key, seconds, now: now + seconds, timer=clock
        )

    def order(self, members: Iterable[Member], what: Hashable, *, zone: str, across: bool = True) -> list[Member]:
        """Return the best of `members` to ask for `what`, the best first.

        Nodes outside `zone` come last, and are left out unless `across` is true. Peers that have recently failed, or
        turned out not to have `what`, are left out too.
        """
        near: list[Member] = []
        far: list[Member] = []
        for member in members:
            (near if member.zone == zone else far).append(member)
        return self._best(near, what) + (self._best(far, what) if across and far else [])

    def failing(self) -> frozenset[str]:
        """Return the names of the peers that are currently avoided because they have failed."""
        if not self._failures:
            return frozenset()
        now = self._clock()
        return frozenset(name for name, failures in self._failures.items() if failures.retry_at > now)

    def begin(self, member: Member) -> None:
        """Record that a request to the peer has started."""
        self._in_flight[member.name] += 1

    def end(self, member: Member) -> None:
        """Record that a request to the peer has ended."""
        self._in_flight -= Counter([member.name])  # Also removes a count of zero.

    def served(self, member: Member) -> None:
        """Record that the peer has sent what was requested or has properly declined, and forget its failures."""
        self._failures.pop(member.name, None)
        self._silent.clear()

    def sent(self, member: Member, size: int, seconds: float) -> None:
        """Record that the peer has sent `size` bytes in `seconds`, and update its speed and the usual speed."""
        if size < SPEED_BYTES_MIN:
            return
        now = self._clock()
        speed = size / max(seconds, 1e-6)
        # The mean is geometric, so that neither a few chunks on an idle link nor those of a freezing peer dominate it.
        self._samples = min(self._samples + 1, SAMPLES_MAX)
        self._sampled_at = now
        weight = 1 / self._samples
        self._usual_speed = self._usual_speed ** (1 - weight) * speed**weight
        known = self._speeds.get(member.name)
        if known is not None and known.expires_at > now:
            speed = (speed + known.bytes_per_s) / 2
        self._speeds[member.name] = _Speed(speed, now + SPEED_SECONDS)

    def usual_seconds(self, size: int) -> float | None:
        """Return how long nodes usually take to send `size` bytes, or None if it is unknown."""
        return size / self._usual_speed if self._samples else None

    def link_share(self) -> float | None:
        """Return the factor, at most 1, by which to scale the number of concurrent transfers on a slow link.

        Returns None if no speed was measured lately.

        With fewer concurrent transfers, each chunk is complete sooner, and so can be passed on to other nodes sooner.
        """
        if self._clock() - self._sampled_at >= SPEED_SECONDS:
            return None
        return min(1.0, self._usual_speed / TRANSFER_BYTES_PER_S)

    def is_occupied(self, name: str) -> bool:
        """Return whether a request to the peer is already running, on a link that may be slow.

        A further request would then cost a TLS handshake, only to share that link.
        """
        return name in self._in_flight and self.link_share() != 1.0

    def lags(self, member: Member, size: int, seconds: float) -> None:
        """Record that the peer has sent only `size` bytes so far in `seconds`, so that faster peers are preferred."""
        # With a speed of 0, neither chance nor the number of requests would affect the order of such peers.
        speed = max(size, 1) / max(seconds, 1e-6)
        self._speeds[member.name] = _Speed(speed, self._clock() + SPEED_SECONDS)

    def failed(self, member: Member) -> None:
        """Record that the peer was unreachable, aborted its response or stalled, and avoid it for a while.

        Concurrent requests fail together, so they count as only one failure.
        """
        known = self._failures.get(member.name)
        if known is not None and known.retry_at > self._clock():
            return
        times = known.in_a_row if known is not None else 0
        seconds = backoff_seconds(times, first=FAILURE_SECONDS, longest=FAILURE_SECONDS_MAX)
        self._failures[member.name] = _PeerFailures(times + 1, self._clock() + seconds)

    def silent(self, member: Member) -> None:
        """Record that the peer did not respond in time. That counts as a failure, and shortens its next timeouts."""
        self._silent.setdefault(member.name, None)
        self.failed(member)

    def response_seconds(self, member: Member) -> float:
        """Return the longest time in seconds that the peer may take to begin a response."""
        return RESPONSE_SECONDS_MIN if member.name in self._silent else RESPONSE_SECONDS

    def sent_false_data(self, member: Member) -> None:
        """Record that the peer has sent false data, and avoid it for FALSE_DATA_SECONDS."""
        known = self._failures.get(member.name)
        self._failures[member.name] = _PeerFailures(known.in_a_row if known else 0, self._clock() + FALSE_DATA_SECONDS)

    def rejoined(self, member: Member) -> None:
        """Forget the failures of a peer that is back in the cluster, possibly after a restart."""
        self._failures.pop(member.name, None)
        for key in [(name, duty) for name, duty in self._skipped if name == member.name]:
            self._skipped.pop(key, None)

    def skip(self, member: Member, duty: Duty, seconds: float) -> None:
        """Record that the peer has failed at `duty`, a job that one node does for all, and avoid it for that job.

        Another node does the job for the next `seconds`. The peer is still asked for chunks and keeps its other duties,
        because it may only be slow, and moving a duty to another node costs requests to upstream.
        """
        self._skipped[member.name, duty] = seconds

    def skipped(self, duty: Duty) -> frozenset[str]:
        """Return the names of the peers that have recently failed at `duty`, and so are not chosen for it now."""
        return frozenset(name for name, failed_at in self._skipped if failed_at == duty)

    def record_lack(self, member: Member, what: Hashable) -> None:
        """Record that the peer lacks `what` although its Bloom filter matched, so that it is not asked again soon."""
        self._lacks[member.name, what] = None

    def _best(self, members: list[Member], what: Hashable) -> list[Member]:
        if len(members) > CONSIDERED_MAX:
            members = self._rng.sample(members, CONSIDERED_MAX)
        if members and (self._failures or self._lacks):
            failing = self.failing()
            members = [one for one in members if one.name not in failing and (one.name, what) not in self._lacks]
        if len(members) < 2:
            return members
        now = self._clock()
        return sorted(members, key=lambda member: self._score(member.name, now), reverse=True)

    def _score(self, name: str, now: float) -> float:
        """Return the speed that a further request to the peer can expect, multiplied by a random factor.

        A peer whose speed is unknown is assumed to have the usual speed.
        """
        known = self._speeds.get(name)
        speed = known.bytes_per_s if known is not None and known.expires_at > now else self._usual_speed
        return speed / (1 + self._in_flight[name]) * self._rng.uniform(1, CHANCE_TIMES)
