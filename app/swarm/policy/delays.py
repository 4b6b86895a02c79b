"""Distinguishes a slow peer from a dead one, by how long responses have taken lately.

If links or processors are overloaded, on this node or on many others, all responses are late. If a node gave up on its
peers in that situation, it would ask upstream for chunks that the peers are already fetching, and so add to the load.
So the timeouts for peers' responses grow with the usual delay. A frozen peer does not raise that delay, because only
responses that arrive are measured.

On a full link, most responses are quick, but a connection that loses several packets in a row is silent for seconds. So
the timeouts also grow while several peers send slowly.

Responses reveal an overload only after several have arrived late, and the quick responses from before it still count.
So the timeouts also grow by the time for which this node itself has lately been *starved*: ready to run, but without
CPU time. Such a node sends its requests late and reads the responses late, so its peers only seem silent.
"""

import math
from collections import deque
from collections.abc import Callable
from itertools import islice
from statistics import median_low

SAMPLES, SAMPLE_SECONDS = 32, 30.0
TIMES, SECONDS_MAX = 10, 20.0
"""A timeout for a peer is extended to `TIMES * delay`, but not beyond SECONDS_MAX. `delay` is the 75th percentile of
the recent response times."""

OVERLOAD_SECONDS, OVERLOAD_SAMPLES_MIN = 1.0, 4
"""The cluster is overloaded if at least OVERLOAD_SAMPLES_MIN delays are known, and their upper quartile reaches
OVERLOAD_SECONDS."""

LATE_SECONDS = 0.08
"""A response that takes at least this many seconds counts as late (see `are_most_late`). A peer that responds from
memory needs that long only if a link is full or processors are busy."""

PACE_SECONDS, PACE_TIMES, PACES_MAX = 10.0, 3, 16
"""Timeouts also grow if several peers send slowly: to the time that the median peer needs to send PACE_TIMES MiB. For
that, each peer's *pace* (seconds per MiB) is remembered for PACE_SECONDS, for at most PACES_MAX peers."""

STARVED_HALF_LIFE_SECONDS = 15.0
"""Time for which this node was starved of CPU time counts half after this many seconds, a quarter after twice as many,
and so on."""

STARVED_SECONDS_MIN = 1.0
"""This node counts as starved while its recent waits for CPU time add up to this many seconds."""

REST_SHARE = 0.5
"""The longest pause of `Delays.rest`, as a share of the timeout."""

NEXT_SECONDS, NEXT_SHARE = 0.25, 0.25

CONNECT_SECONDS_MIN, CONNECT_SECONDS_MAX = 0.3, 1.0
"""The bounds of the timeout for a TCP connection, without TLS. Connecting takes only one round trip, because the peer's
kernel accepts the connection even if its processors are busy."""

FAR_MAX = 1024
"""The maximum number of distant peers that are remembered, to limit memory. A peer counts as distant if connecting to
it was slow, and then gets the longest connection timeout."""


class Delays:
    """Records how late peers have responded lately, and derives timeouts from these delays. It is thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._delays: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._round_trips: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._paces: dict[str, tuple[float, float]] = {}
        self._far: frozenset[str] = frozenset()
        self._starved = 0.0, -math.inf
        self._waiting_since = math.inf

    def add(self, seconds: float) -> None:
        """Record a delay: a response began after `seconds`, or a timer of this node fired that much too late."""
        self._delays.append((seconds, self._clock()))

    def connected(self, member: str, seconds: float) -> None:
        """Record that an attempt to connect to `member` took `seconds`, so that connection timeouts can adapt.

        Attempts that timed out count too, because the network may have become slower.
        """
        self._round_trips.append((seconds, self._clock()))
        if TIMES * seconds > CONNECT_SECONDS_MAX:
            self._far = frozenset([member, *islice(self._far, FAR_MAX - 1)])
        elif member in self._far:
            self._far -= {member}

    def sending(self, member: str, seconds_per_mib: float) -> None:
        """Record how many seconds `member` needs to send one MiB, as measured during a running transfer."""
        others = [(name, pace) for name, pace in self._paces.items() if name != member]
        self._paces = dict([*others[1 - PACES_MAX :], (member, (seconds_per_mib, self._clock()))])

    def starved(self, seconds: float) -> None:
        """Record that this node has just been starved of CPU time for `seconds`."""
        now = self._clock()
        self._starved = self._starved_seconds(now) + seconds, now

    def is_starved(self) -> bool:
        """Return whether this node has lately been so short of CPU time that it cannot judge the speed of peers."""
        return self._starved_seconds(self._clock()) >= STARVED_SECONDS_MIN

    def _starved_seconds(self, now: float) -> float:
        seconds, at = self._starved
        return seconds * math.exp2((at - now) / STARVED_HALF_LIFE_SECONDS)

    def timeout(self) -> float:
        """Return for how many seconds a live peer may be silent under the current load.

        Callers use the result as a minimum for their timeouts. In a healthy cluster, the result is too small to have an
        effect.
        """
        now = self._clock()
        paces = [seconds for seconds, at in self._paces.values() if at > now - PACE_SECONDS]
        by_pace = PACE_TIMES * median_low(paces) if len(paces) > 1 else 0.0
        return min(max(_limit(self._delays, now), by_pace, self._starved_seconds(now)), SECONDS_MAX)

    def is_overloaded(self) -> bool:
        """Return whether a quarter of the recent responses took OVERLOAD_SECONDS or more, or this node is starved.

        A client would then time out while this node sends just a few requests to peers, one after the other.
        """
        recent = _recent(self._delays, self._clock())
        are_late = len(recent) >= OVERLOAD_SAMPLES_MIN and _upper_quartile(recent) >= OVERLOAD_SECONDS
        return are_late or self.is_starved()

    def got_bytes(self) -> None:
        """Record that a peer has sent bytes of a blob."""
        self._waiting_since = math.inf

    def rest(self) -> float:
        """Record that no peer has a wanted chunk yet, and return for how many seconds not to ask them again.

        Under overload, that is as long as this node has already waited in vain. Otherwise the requests of the waiting
        nodes take the CPU time that the few downloading nodes need.
        """
        now = self._clock()
        self._waiting_since = min(self._waiting_since, now) if self.is_overloaded() else math.inf
        return max(0.0, min(now - self._waiting_since, REST_SHARE * self.timeout()))

    def are_most_late(self) -> bool:
        """Return whether more than three quarters of the recent responses were late.

        If this node is exchanging chunks with many peers, that indicates a general overload and not one slow peer.
        """
        recent = _recent(self._delays, self._clock())
        return 4 * sum(1 for seconds in recent if seconds >= LATE_SECONDS) > 3 * len(recent)

    def next_seconds(self) -> float:
        """Return how many seconds to wait for a small response before the next peer is asked as well."""
        return max(NEXT_SECONDS, NEXT_SHARE * self.timeout())

    def connect_seconds(self, member: str) -> float:
        """Return the timeout in seconds for connecting to `member`, for a request that could use another source.

        If most connections are quick, the timeout is short, so that a peer that has lost power is noticed sooner. A
        peer to which the last connection was slow gets CONNECT_SECONDS_MAX.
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
