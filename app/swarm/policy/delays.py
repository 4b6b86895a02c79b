"""Tells a slow node from a dead one, by how long responses have taken lately.

If links or processors are overloaded, on this node or on many others, all responses are late. A node that gave up on
its peers then would ask upstream for what they are fetching, and add to the load. So all time-outs for peers grow with
the usual delay. One frozen node does not change that delay, because it never responds.

On a full link, most responses are quick, but a connection that loses packets in a row is silent for seconds. So the
time-outs also grow while several peers send slowly.
"""

import math
from collections import deque
from collections.abc import Callable
from itertools import islice
from statistics import median_low

SAMPLES, SAMPLE_SECONDS = 32, 30.0
TIMES, SECONDS_MAX = 10, 20.0
"""A node may take this many times as long as three quarters of the recent responses, up to this maximum."""

OVERLOAD_SECONDS, OVERLOAD_SAMPLES_MIN = 1.0, 4
"""The cluster is overloaded if at least this many delays are known, and a quarter of them are this long."""

LATE_SECONDS = 0.08
"""A response from memory takes this long only behind a full link or busy processors."""

PACE_SECONDS, PACE_TIMES, PACES_MAX = 10.0, 3, 16
"""How long the pace of a peer counts. A node may be silent for this many times as long as peers need for a MiB."""

NEXT_SECONDS, NEXT_SHARE = 0.25, 0.25

CONNECT_SECONDS_MIN, CONNECT_SECONDS_MAX = 0.3, 1.0
"""For TCP only, which takes one round trip: the other machine's kernel accepts it even if its processors are busy."""

FAR_MAX = 1024
"""How many nodes are remembered whose last connection took long."""


class Delays:
    """The recent delays of one node's requests. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._delays: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._round_trips: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._paces: dict[str, tuple[float, float]] = {}
        self._far: frozenset[str] = frozenset()

    def add(self, seconds: float) -> None:
        """A response has begun after this time, or a timer of this node was this late."""
        self._delays.append((seconds, self._clock()))

    def connected(self, member: str, seconds: float) -> None:
        """An attempt to connect has ended after this time. Time-outs count too, because the network may have slowed."""
        self._round_trips.append((seconds, self._clock()))
        if TIMES * seconds > CONNECT_SECONDS_MAX:
            self._far = frozenset([member, *islice(self._far, FAR_MAX - 1)])
        elif member in self._far:
            self._far -= {member}

    def sending(self, member: str, seconds_per_mib: float) -> None:
        """A peer is sending at this pace, in a request that has lasted long enough to be checked."""
        others = [(name, pace) for name, pace in self._paces.items() if name != member]
        self._paces = dict([*others[1 - PACES_MAX :], (member, (seconds_per_mib, self._clock()))])

    def timeout(self) -> float:
        """How long a silent node may still be alive. On a healthy cluster, this is far less than any time-out."""
        now = self._clock()
        paces = [seconds for seconds, at in self._paces.values() if at > now - PACE_SECONDS]
        by_pace = PACE_TIMES * median_low(paces) if len(paces) > 1 else 0.0
        return min(max(_limit(self._delays, now), by_pace), SECONDS_MAX)

    def is_overloaded(self) -> bool:
        """Whether responses from memory are so late that a few requests in turn would use up a client's patience."""
        recent = _recent(self._delays, self._clock())
        return len(recent) >= OVERLOAD_SAMPLES_MIN and _upper_quartile(recent) >= OVERLOAD_SECONDS

    def are_most_late(self) -> bool:
        """Whether three quarters of the responses are late. In a crowd, one slow peer does not cause that."""
        recent = _recent(self._delays, self._clock())
        return 4 * sum(1 for seconds in recent if seconds >= LATE_SECONDS) > 3 * len(recent)

    def next_seconds(self) -> float:
        """How long to wait for a small response before the next node is asked as well."""
        return max(NEXT_SECONDS, NEXT_SHARE * self.timeout())

    def connect_seconds(self, member: str) -> float:
        """How long a connection may take if there are other sources.

        Where most are quick, a machine without power is noticed sooner. A node that is far away gets the full time.
        """
        if member in self._far:
            return CONNECT_SECONDS_MAX
        return min(max(CONNECT_SECONDS_MIN, _limit(self._round_trips, self._clock()) or math.inf), CONNECT_SECONDS_MAX)


def _limit(samples: deque[tuple[float, float]], now: float) -> float:
    return TIMES * _upper_quartile(_recent(samples, now))


def _recent(samples: deque[tuple[float, float]], now: float) -> list[float]:
    return [seconds for seconds, at in samples.copy() if at > now - SAMPLE_SECONDS]


def _upper_quartile(seconds: list[float]) -> float:
    return sorted(seconds)[(len(seconds) - 1) * 3 // 4] if seconds else 0.0
