"""Limits how much a node uploads at the same time, and names alternates when it is busy.

Only complete chunks can be passed on, so a few fast uploads spread data faster than many slow ones. Other requests are
declined at once, with the names of nodes that recently received the same chunk.
"""

import math
from collections import Counter
from collections.abc import Callable

from cachetools import FIFOCache

SENDING_AT_ONCE = 8
"""Number of concurrent uploads, or half of `--max-uploads` if that is more. With fewer, the link idles if receivers are
slow; with more, each chunk is complete later, and is passed on later."""

CROWDED_SECONDS = 1.0
"""For this time after it has declined a request, a node sends single pieces: more would keep a place from others."""

ALTERNATES_MAX = 4
RECEIVERS_KEPT_MAX = 8
CHUNKS_KEPT_MAX = 1024


class Admission:
    """The uploads of one node. Sizes are in bytes, times in seconds.

    If all `places` are in use, half as many more are admitted, but only for chunks that a client waits for, and for
    those that no other node has received from here or is receiving: the first receiver can pass the chunk on. Otherwise
    such a chunk would compete with a hundred other requests.
    """

    def __init__(
        self,
        *,
        uploads_max: int,
        rate_max: float | None,
        clock: Callable[[], float],
        link_share: Callable[[], float | None] = lambda: None,
    ) -> None:
        self.in_flight = 0
        self._uploads_max = uploads_max
        self._link_share = link_share
        self._rate_max = rate_max
        self._clock = clock
        self._allowance = rate_max or 0.0
        self._allowance_at = clock()
        self._declined_at = -math.inf
        self._sending: Counter[tuple[str, int]] = Counter()
        self._receivers: FIFOCache[tuple[str, int], tuple[str, ...]] = FIFOCache(CHUNKS_KEPT_MAX)

    @property
    def places(self) -> int:
        """The number of concurrent uploads; down to half of the usual one on a slow link (`Ranking.link_share`)."""
        return round(max(SENDING_AT_ONCE, self._uploads_max // 2) * max(0.5, self._link_share() or 1.0))

    def admit(self, content: str, chunk: int, size: int, *, is_awaited: bool = False) -> bool:
        """Return whether a chunk of `size` bytes may be uploaded now.

        If so, it counts until `ended` is called.
        """
        key = content, chunk
        is_urgent = is_awaited or (key not in self._receivers and not self._sending[key])
        is_full = self.in_flight >= min(self._uploads_max, self.places * (3 if is_urgent else 2) // 2)
        if is_full or not self._allows(size):
            self._declined_at = self._clock()
            return False
        self.in_flight += 1
        self._sending[key] += 1
        return True

    def admit_more(self, size: int, *, is_same_piece: bool) -> bool:
        """Return whether an admitted upload may have a further chunk of `size` bytes."""
        return (is_same_piece or self._clock() - self._declined_at >= CROWDED_SECONDS) and self._allows(size)

    def ended(self, content: str, chunk: int) -> None:
        """The upload has ended, successfully or not."""
        self.in_flight -= 1
        self._sending[content, chunk] -= 1
        if not self._sending[content, chunk]:
            del self._sending[content, chunk]

    def uploaded(self, content: str, chunk: int, member: str) -> None:
        """Record that the member has received the chunk."""
        key = content, chunk
        others = [name for name in self._receivers.get(key, ()) if name != member]
        self._receivers[key] = (member, *others[: RECEIVERS_KEPT_MAX - 1])

    def alternates(self, content: str, chunk: int, asker: str) -> list[str]:
        """Return nodes that recently received the chunk from here, the latest first."""
        return [name for name in self._receivers.get((content, chunk), ()) if name != asker][:ALTERNATES_MAX]

    def _allows(self, size: int) -> bool:
        """Apply the rate limit: a token bucket for one second.

        A chunk may overdraw it, so that even one larger than the bucket is sent.
        """
        if self._rate_max is None:
            return True
        now = self._clock()
        self._allowance = min(self._rate_max, self._allowance + (now - self._allowance_at) * self._rate_max)
        self._allowance_at = now
        if self._allowance <= 0:
            return False
        self._allowance -= size
        return True
