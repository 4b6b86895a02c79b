"""Detects that a node sends a chunk too slowly, or not at all.

There are two thresholds. If a request takes several times as long as usual and its end is not near, the node is *slow*:
another node that has the chunk is asked in addition, and the first to finish wins (hedged requests: "The tail at
scale", Dean and Barroso, 2013). That node sends the whole chunk, and the loser's connection is closed, so a needless
hedge takes time on this node's link and costs a TLS handshake.

If no byte arrives for too long, the node has *stalled*: the request is aborted, and the node is avoided for a while.
This limit is two seconds before the response begins, and one second after that. On slow links the second limit is up to
four seconds: if many connections share a full link, one may lose several packets in a row and be silent for seconds.
If all nodes respond late, both limits grow (`delays`).

Time is measured in checks, which are rare while a request makes progress and cannot be slow yet. Little more than the
planned interval counts between two checks, even if this process was delayed for longer because its machine is
overloaded. Otherwise many nodes on a busy machine would consider each other dead and ask upstream.
"""

import math
from enum import Enum

CHECK_SECONDS = 0.1
"""Interval of the checks of a request that is late or silent."""

CHECK_SECONDS_MAX = 0.5
"""Longest interval. It must be much shorter than STALL_SECONDS: only the next check can see that no byte has arrived in
between."""

CHECKS_PER_TIMEOUT = 10
"""Where time-outs have grown, because links or processors are overloaded, the intervals grow with them."""

STALL_SECONDS = 1.0
"""A node that sends no byte for this time, within a chunk, has stalled."""

STALL_SECONDS_MAX = 4.0
"""Maximum of this limit, on slow links."""

ANSWER_SECONDS = 2.0
"""A node that does not begin to respond within this time has also stalled. The limit is longer because live nodes
respond late on full links, and because upstream is asked for a chunk twice if the node that fetches it for all is
considered dead."""

TRICKLE_SECONDS = 10.0
TRICKLE_BYTES_PER_S = 64 << 10
"""A node whose average speed is below this after TRICKLE_SECONDS also counts as stalled, unless that is usual. Even
upstream is a better source then."""

SLOW_SECONDS_MIN = 0.2
SLOW_TIMES = 3
"""A request that takes this many times as long as usual, and longer than SLOW_SECONDS_MIN, is late."""

REST_SHARE = 2 / 3
"""A late request is hedged if its rest would take this share of the same limit, or if it has been silent for as long.
After twice the limit it is always hedged, because the node may have slowed down near the end."""

HEDGES_MAX = 6
"""How many other nodes are asked in addition to a slow one, one after the other, because each may be busy."""


class Verdict(Enum):
    """The state of a request."""

    ON_TIME = "on time"
    SLOW = "slow"
    STALLED = "stalled"


def first_check_seconds(usual: float | None) -> float:
    """Return when to check a request for the first time.

    `usual` is the usual duration for its size, or None if it is unknown.
    """
    return min(_slow_after(usual), CHECK_SECONDS_MAX)


def _slow_after(usual: float | None) -> float:
    return STALL_SECONDS if usual is None else max(SLOW_SECONDS_MIN, SLOW_TIMES * usual)


class Watch:
    """Monitors a request for `size` bytes that began at `now`.

    `usual` is the usual duration for its size, or None if it is unknown.

    The response may take `answer_seconds` to begin. All times are in seconds, of the same clock.

    Attributes:
        interval: the time until the next check.
    """

    __slots__ = (
        "_answer_seconds",
        "_checked_at",
        "_received",
        "_sending",
        "_silent",
        "_size",
        "_slow_after",
        "interval",
        "waited",
    )

    def __init__(self, size: int, usual: float | None, now: float, answer_seconds: float = ANSWER_SECONDS) -> None:
        self._answer_seconds = answer_seconds
        self._size = size
        self.waited = 0.0
        self._slow_after = _slow_after(usual)
        self.interval = first_check_seconds(usual)
        self._checked_at = now
        self._silent = self._sending = 0.0
        self._received: int | None = None

    def check(self, received: int | None, now: float, timeout_min: float = 0.0, held: float = 0.0) -> Verdict:
        """Check the request; must be called again after `interval`.

        `received` is the total number of bytes, or None before the response begins. `timeout_min`: `Delays.timeout`.
        The node may hold the request for `held` seconds before it responds.
        """
        elapsed = min(now - self._checked_at, self.interval + CHECK_SECONDS)
        self._checked_at = now
        self.waited += elapsed
        self._silent = 0.0 if received != self._received else self._silent + elapsed
        self._received = received
        self._sending += 0.0 if received is None else elapsed
        until_late = 0.0 if self._silent else self._slow_after - self.waited
        self.interval = max(min(max(CHECK_SECONDS, until_late), CHECK_SECONDS_MAX), timeout_min / CHECKS_PER_TIMEOUT)
        stall_after = (
            self._answer_seconds if received is None else min(max(STALL_SECONDS, self._slow_after), STALL_SECONDS_MAX)
        )
        least = min(TRICKLE_BYTES_PER_S, self._size / max(self._slow_after, TRICKLE_SECONDS * timeout_min))
        trickles = self._sending >= TRICKLE_SECONDS and (received or 0) < least * self._sending
        stall_after = max(stall_after, timeout_min + held)
        if self._silent >= stall_after - CHECK_SECONDS / 2 or trickles:
            return Verdict.STALLED
        rest = self.waited * (self._size - received) / received if received else math.inf
        late = max(self._slow_after, timeout_min / SLOW_TIMES)
        is_slow = self.waited >= late and max(rest, self._silent) >= REST_SHARE * late
        is_slow |= self._silent >= stall_after / 2  # Also if no usual duration is known yet.
        return Verdict.SLOW if is_slow or self.waited >= 2 * late else Verdict.ON_TIME
