"""Decides whose access check also begins a download, so that new content costs no request but that of its bytes.

If every client of a crowd requested the beginning, upstream would send it to each. So only the first request in the
cluster does. Its *turn* lasts until its range fetch has the leases and takes over the response. The other requests wait
for that, and then find a running download.
"""

import asyncio
import re
from collections.abc import Hashable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from urllib.parse import urlsplit

from app.concurrency.timeouts import sleep_until_set
from app.content.byte_range import chunk_count
from app.content.location import FileAtUrl, Location
from app.content.opening import Opening
from app.content.source import Turns
from app.download.bandwidth_limit import BandwidthLimits

WHOLE_BYTES_MAX, BEGINNING_BYTES = 8 << 20, 4 << 20
"""An access check requests all of a blob of up to WHOLE_BYTES_MAX, and as much of a file of unknown size. Of a larger
blob it requests BEGINNING_BYTES, because several connections then bring the rest sooner."""

WAIT_SECONDS = 4.0
"""How long a request waits for an earlier one on this node. The time is less than the default `--mirror-timeout`."""

_NO_SECRET = re.compile(r"download|[a-z_-]+=([01]|true|false|yes|no|v?\d{1,4}(\.\d{1,4})+)", re.IGNORECASE)
"""Matches the fields of a query that anybody could guess: switches and version numbers."""


def opening_bytes(size: int | None) -> int:
    """Return how many bytes of a blob or file of this size its access check requests at most."""
    if size is None:
        return WHOLE_BYTES_MAX
    return size if size <= WHOLE_BYTES_MAX else BEGINNING_BYTES


def may_work_once(location: Location) -> bool:
    """Return whether a URL may be a link that works only once, so that one response must bring the whole file.

    Such a link needs a secret. The signatures of the known stores work any number of times.
    """
    if not isinstance(location, FileAtUrl) or location.is_signed:
        return False
    return not all(_NO_SECRET.fullmatch(field) for field in urlsplit(location.url).query.split("&") if field)


class Openings:
    """The turns of this node's requests for content that no node has."""

    def __init__(self, limits: BandwidthLimits, turns: Turns, chunk_size: int) -> None:
        self._limits = limits
        self._turns = turns
        self._chunk_size = chunk_size
        self._ended: dict[Hashable, asyncio.Event] = {}

    def unjoined(self, location: Location) -> Opening | None:
        """Return a request's opening, if its access check may still become the beginning of a download.

        A download under a bandwidth limit must wait for that limit first.
        """
        opening = location.opening
        is_limited = self._limits.download.rate is not None or self._limits.upstream.rate is not None
        return opening if opening and opening.reads_all and not (opening.has_turn or is_limited) else None

    async def follow(self, location: Location, topic: Hashable) -> bool:
        """If an earlier request on this node has the turn for the content `topic`, wait for its end, and return True.

        A request that needs no access check, thanks to that very turn, must not begin a second download either.
        """
        if (opening := self.unjoined(location)) is None or (earlier := self._ended.get(topic)) is None:
            return False
        opening.has_turn = True
        await sleep_until_set(earlier, WAIT_SECONDS)
        return True

    async def join[T](
        self, location: Location, topic: Hashable, in_cluster: AbstractAsyncContextManager[T | None], size: int | None
    ) -> T | None:
        """Make a request the first for the content `topic`, or else wait for the turn of the first.

        `in_cluster` yields None on the first node, and on other nodes the first node's result, which is returned.
        """
        if await self.follow(location, topic) or (opening := self.unjoined(location)) is None:
            return None
        opening.has_turn = True
        async with AsyncExitStack() as turn:
            self._ended[topic] = asyncio.Event()
            turn.callback(lambda: self._ended.pop(topic).set())
            if (result := await turn.enter_async_context(in_cluster)) is None:
                await opening.hold_turn(turn.pop_all(), {"Range": self._first_range(location, size)})
            return result

    def _first_range(self, location: Location, size: int | None) -> str:
        """Return the `Range` of an opening. In a crowd it is one chunk, because all nodes wait for that connection."""
        if may_work_once(location):
            return "bytes=0-"
        chunks = 1 if self._turns.is_in_crowd(location) else chunk_count(opening_bytes(size) or 1, self._chunk_size)
        return f"bytes=0-{chunks * self._chunk_size - 1}"
