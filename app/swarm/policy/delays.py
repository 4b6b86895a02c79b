"""Tells a slow node from a dead one, by how long responses have taken lately.

If links or processors are overloaded, on this node or on many others, all responses are late. A node that gave up on
its peers then would ask upstream for what they are fetching, and add to the load. So all time-outs for peers grow with
the usual delay. One frozen node does not change that delay, because it never responds.
"""

from collections import deque
from collections.abc import Callable

SAMPLES, SAMPLE_SECONDS = 32, 30.0
TIMES, SECONDS_MAX = 10, 20.0
"""A node may take this many times as long as three quarters of the recent responses, up to this maximum."""


class Delays:
    """The recent delays of one node's requests. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._delays: deque[tuple[float, float]] = deque(maxlen=SAMPLES)

    def add(self, seconds: float) -> None:
        """A response has begun after this time, or a timer of this node was this late."""
        self._delays.append((seconds, self._clock()))

    def timeout(self) -> float:
        """How long a silent node may still be alive. On a healthy cluster, this is far less than any time-out."""
        since = self._clock() - SAMPLE_SECONDS
        delays = sorted(seconds for seconds, at in self._delays.copy() if at > since)
        return min(TIMES * delays[(len(delays) - 1) * 3 // 4], SECONDS_MAX) if delays else 0.0
