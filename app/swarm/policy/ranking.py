"""Decides in which order nodes are asked for a chunk, based on their earlier behaviour.

Nodes of the same zone come first; among them, those that are not known to be slow, and then those with the least load,
by their latest reports and this node's own requests. Otherwise the order is random, so that requests are spread over
all nodes. Nodes that failed are avoided for a while.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from typing import NamedTuple

from cachetools import FIFOCache, TTLCache

from app.swarm.policy.deadline import ANSWER_SECONDS, ANSWER_SECONDS_MIN
from peerd_gossip import Member

FAILURE_SECONDS = 2.0
"""How long a node is avoided after a failure; doubled with each consecutive failure, up to FAILURE_SECONDS_MAX."""

FAILURE_SECONDS_MAX = 60.0
FALSE_DATA_SECONDS = 60.0
"""How long a node is avoided after it sent false data."""

DENIAL_SECONDS = 5.0
"""How long a node that turned out not to have an item is not asked for it again."""

DENIALS_MAX = 10_000
CONSIDERED_MAX = 16
"""Number of nodes that are compared. If there are more, this many are chosen at random: a thousand nodes may have a
popular chunk."""

SLOW_SHARE = 0.4
"""A node that is slower than this share of the usual speed is asked after the others."""

SPEED_BYTES_MIN = 256 << 10
"""Smaller transfers are not used to measure speed, because they mostly show the latency."""

SAMPLES_MAX = 16
"""The usual speed follows about this number of recent chunks."""

SPEED_SECONDS = 30.0
"""How long a measured speed is used."""

TRANSFER_BYTES_PER_S = 1 << 20
"""If transfers are slower than this, fewer run at once."""

FIRST_SHARE = 0.5
"""The share of the usual prefetches with which a crowd begins, until a peer's chunk has shown the link's speed."""

LOAD_SECONDS = 0.2
"""The time over which a reported load loses its influence."""

OWN_WEIGHT = 2
"""Weight of this node's own requests to the other node, which did not know of them when it reported its load."""

SILENT_SECONDS = 8.0
"""For this time, a node that has missed a deadline does not get a full one again, unless any node responds meanwhile.
By then, gossip has reported a dead node."""

LOADS_KEPT_MAX = 64
FAILED_KEPT_MAX = 256
SPEEDS_KEPT_MAX = 256


class _Failures(NamedTuple):
    in_a_row: int
    retry_at: float


class _Speed(NamedTuple):
    bytes_per_s: float
    expires_at: float


class _Load(NamedTuple):
    uploads: int
    reported_at: float


class Ranking:
    """Orders peers by their recent failures, speed and load."""

    def __init__(self, clock: Callable[[], float], rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng
        self._in_flight: Counter[str] = Counter()
        self._failures: FIFOCache[str, _Failures] = FIFOCache(FAILED_KEPT_MAX)
        self._denials: TTLCache[tuple[str, Hashable], None] = TTLCache(DENIALS_MAX, DENIAL_SECONDS, timer=clock)
        self._speeds: FIFOCache[str, _Speed] = FIFOCache(SPEEDS_KEPT_MAX)
        self._usual_speed = 0.0
        self._samples = 0
        self._sampled_at = -math.inf
        self._loads: FIFOCache[str, _Load] = FIFOCache(LOADS_KEPT_MAX)
        self._usual_load = 0.0
        self._silent: TTLCache[str, None] = TTLCache(FAILED_KEPT_MAX, SILENT_SECONDS, timer=clock)

    def order(self, members: Iterable[Member], what: Hashable, *, zone: str, across: bool = True) -> list[Member]:
        """Return the best nodes to ask for `what`, the best first. Nodes of other zones come last, or not at all."""
        near: list[Member] = []
        far: list[Member] = []
        for member in members:
            (near if member.zone == zone else far).append(member)
        return self._best(near, what) + (self._best(far, what) if across and far else [])

    def failing(self) -> frozenset[str]:
        """Return the nodes that are currently avoided."""
        if not self._failures:
            return frozenset()
        now = self._clock()
        return frozenset(name for name, failures in self._failures.items() if failures.retry_at > now)

    def begin(self, member: Member) -> None:
        """A request to the node has started."""
        self._in_flight[member.name] += 1

    def end(self, member: Member) -> None:
        """A request to the node has ended."""
        self._in_flight -= Counter([member.name])  # Also removes a count of zero.

    def served(self, member: Member) -> None:
        """The node sent what was requested, or correctly reported that it does not have it."""
        self._failures.pop(member.name, None)
        self._silent.clear()

    def reported_load(self, member: Member, uploads: int) -> None:
        """The node reported how many chunks it is sending or about to send."""
        self._usual_load += (uploads - self._usual_load) / 32
        self._loads[member.name] = _Load(uploads, self._clock())

    def sent(self, member: Member, size: int, seconds: float) -> None:
        """The node sent `size` bytes in `seconds`."""
        if size < SPEED_BYTES_MIN:
            return
        now = self._clock()
        speed = size / max(seconds, 1e-6)
        # A geometric mean, so that neither a few chunks on an idle link nor those of a freezing node dominate it.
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
        """Return the share of the usual number of transfers that should run at once, or None if none has lately.

        Only complete chunks reach clients and other nodes. On a slow link, many transfers at once would all end late.
        """
        if self._clock() - self._sampled_at >= SPEED_SECONDS:
            return None
        return min(1.0, self._usual_speed / TRANSFER_BYTES_PER_S)

    def is_occupied(self, name: str) -> bool:
        """Whether a further request to the node would cost a handshake, only to share a link that may be slow."""
        return name in self._in_flight and self.link_share() != 1.0

    def lags(self, member: Member, size: int, seconds: float) -> None:
        """The node has sent at most `size` bytes in `seconds` and is not done; others are preferred from now on."""
        self._speeds[member.name] = _Speed(size / max(seconds, 1e-6), self._clock() + SPEED_SECONDS)

    def failed(self, member: Member) -> None:
        """The node was unreachable, aborted its response, or stalled.

        Concurrent requests fail together and count only once.
        """
        known = self._failures.get(member.name)
        if known is not None and known.retry_at > self._clock():
            return
        times = known.in_a_row if known is not None else 0
        seconds = min(FAILURE_SECONDS * 2 ** min(times, 10), FAILURE_SECONDS_MAX)
        self._failures[member.name] = _Failures(times + 1, self._clock() + seconds)

    def silent(self, member: Member) -> None:
        """The node did not respond in time."""
        self._silent.setdefault(member.name, None)
        self.failed(member)

    def answer_seconds(self, member: Member) -> float:
        """Return how long the node may take at most to begin a response."""
        return ANSWER_SECONDS_MIN if member.name in self._silent else ANSWER_SECONDS

    def sent_false_data(self, member: Member) -> None:
        """The node sent false data."""
        known = self._failures.get(member.name)
        self._failures[member.name] = _Failures(known.in_a_row if known else 0, self._clock() + FALSE_DATA_SECONDS)

    def rejoined(self, member: Member) -> None:
        """The node is back, possibly as a new incarnation; its earlier failures no longer count."""
        self._failures.pop(member.name, None)

    def denied(self, member: Member, what: Hashable) -> None:
        """The node does not have `what`, although its filter matched."""
        self._denials[member.name, what] = None

    def _best(self, members: list[Member], what: Hashable) -> list[Member]:
        if len(members) > CONSIDERED_MAX:
            members = self._rng.sample(members, CONSIDERED_MAX)
        if members and (self._failures or self._denials):
            failing = self.failing()
            members = [one for one in members if one.name not in failing and (one.name, what) not in self._denials]
        if len(members) < 2:
            return members
        now = self._clock()
        return sorted(members, key=lambda member: self._cost(member.name, now))

    def _cost(self, name: str, now: float) -> tuple[bool, float, float]:
        """Return the sort key: own requests plus the reported load, whose influence decreases with its age."""
        load = self._usual_load + OWN_WEIGHT * self._in_flight[name]
        if (report := self._loads.get(name)) is not None and (age := now - report.reported_at) < LOAD_SECONDS:
            load += (report.uploads - self._usual_load) * (1 - age / LOAD_SECONDS)
        speed = self._speeds.get(name)
        is_slow = speed is not None and speed.bytes_per_s < SLOW_SHARE * self._usual_speed and speed.expires_at > now
        return is_slow, load, self._rng.random()
