"""Passes one upstream response on to one client, for a file that cannot be cached.

The response is read only as fast as the client reads. Bytes are buffered only for ranges that cannot be sent as they
arrive: ranges of a file whose length is unknown, and ranges in descending order. The first MEMORY_BYTES are buffered in
memory, and the rest in a temporary file. That file counts towards the cache's quota, so buffering fails if the cache
has no room.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

from app.cache.chunk_cache import ChunkCache
from app.cache.open_file import MemoryFile, OpenFile, Slice, nameless
from app.concurrency.slots import FairSlots
from app.content.byte_range import ByteRange, chunk_count
from app.content.location import Location
from app.content.opening import UnreadBody
from app.content.requester import Requester
from app.content.source import Content, SourceKind, Upstream
from app.download.downloader import Downloader
from app.download.throttling import pace
from app.errors import (
    ContentUnknown,
    SourceLied,
    SourceUnavailable,
    Unobtainable,
)

log = logging.getLogger(__name__)

UNCACHED_MAX = 64
"""The maximum number of uncacheable files that are streamed to clients at once. Each stream occupies a connection to
upstream, so slow clients could otherwise use up the connections.

The limit applies twice: once to requests from pods, and once to all other requests. Within each limit, a single
upstream host gets at most `UNCACHED_MAX / 2` streams.
"""

UNCACHED_WAIT_SECONDS = 10.0
"""A request fails with `Unobtainable` if it has waited this long for one of the UNCACHED_MAX slots. Waiting longer may
not help, because slow clients can hold their slots for hours."""

MEASURE_SECONDS = 5.0
"""To serve a range of a file of unknown length, the whole response is first buffered to learn its size. Buffering stops
after this time, because the response may be endless."""

MEMORY_BYTES = 512 << 10
"""How many of a response's buffered bytes are in memory. The rest is buffered on disk."""

_BORROWED_BYTES = 1 << 20
"""A buffer on disk takes space from the cache's quota in steps of this many bytes."""


class Uncached:
    """Opens the responses for files that cannot be cached, and limits how many are open at once."""

    def __init__(self, cache: ChunkCache, upstream: Upstream, downloader: Downloader) -> None:
        self._cache = cache
        self._upstream = upstream
        self._context = downloader.context
        self._cursors = downloader.cursors
        self._slots = {requester: FairSlots(UNCACHED_MAX) for requester in Requester}

    @contextlib.asynccontextmanager
    async def reading(
        self, content: Content, wanted: Sequence[ByteRange], body: UnreadBody | None
    ) -> AsyncIterator[UncachedResponse]:
        """Open the file for one client, who will read the `wanted` ranges. See `BlobFinder.reading`.

        `body` is an open response that contains those ranges. It is closed when the block ends. If `body` is None, the
        whole file is requested from upstream.
        """
        if content.location is None:
            raise ContentUnknown("this request may not use upstream")
        size = content.stat.size
        if body is None:
            stat, body = await self._upstream.respond(content.location, {})
            size = stat.size
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(body.close)
            await stack.enter_async_context(self._slot(content.location))
            stream = await stack.enter_async_context(contextlib.aclosing(self._counted(body, size)))
            passing = UncachedResponse(
                stream,
                0 if body.span is None else body.span.start,
                folder=self._cache.layout.scratch,
                borrow=partial(self._borrow, stack),
            )
            if any(after.start < before.start for before, after in pairwise(wanted)):
                await passing.buffer(ByteRange(min(wanted).start, max(wanted).stop))
            yield passing

    async def _counted(self, body: UnreadBody, size: int | None) -> AsyncGenerator[bytes]:
        """Yield the bytes of `body` within the bandwidth limits, and count them.

        Raises SourceLied instead of yielding the last bytes if the body is longer than expected.
        """
        length = size if body.span is None else len(body.span)
        received = 0
        async for data in body.stream:
            self._context.counter.count_received(SourceKind.UPSTREAM, len(data))
            await pace(len(data), self._context.limits)
            received += len(data)
            if received == length:  # Check that nothing follows. Reading to the end also lets the connection be reused.
                received += len(await anext(body.stream, b""))
            if length is not None and received > length:
                raise SourceLied(f"upstream sends more than the expected {length} bytes")
            yield data

    def _slot(self, location: Location) -> contextlib.AbstractAsyncContextManager[None]:
        text = f"too many clients are reading files that cannot be cached, so none is passed on from {location.host}"
        slots = self._slots[location.requester]
        return slots.slot(location.host, seconds=UNCACHED_WAIT_SECONDS, too_late=partial(Unobtainable, text))

    async def _borrow(self, stack: contextlib.AsyncExitStack, count: int) -> bool:
        """Take `count` bytes of the cache's quota until `stack` is closed. Return False if the cache lacks the room."""
        if count > self._cursors.spare() * self._cache.chunk_size:
            return False
        self._cache.reserve(count)
        stack.callback(self._cache.release, count)
        stack.enter_context(self._cursors.borrowing(chunk_count(count, self._cache.chunk_size)))
        if (backlog := self._cache.backlog) is not None:
            await asyncio.wait([backlog])
        return True


class UncachedResponse:
    """One upstream response that one client reads. The methods raise the errors of `stream`, and OSError.

    Args:
        stream: the body of the response.
        start: the position of the body's first byte in the file.
        folder: where bytes are buffered on disk.
        borrow: reserves space for a number of bytes in `folder`, and returns whether there was enough.
    """

    def __init__(
        self, stream: AsyncIterator[bytes], start: int, *, folder: Path, borrow: Callable[[int], Awaitable[bool]]
    ) -> None:
        self._stream = stream
        self._start = start
        self._position = start
        self._folder = folder
        self._borrow = borrow
        self._memory = MemoryFile("passing")
        # The range of the response that each buffer file has, from the file's offset 0.
        self._buffered: dict[OpenFile, ByteRange] = {}
        self._unbuffered = b""  # The bytes from `_position` on that have been received.

    def progress(self) -> int:
        """Return how many bytes of the body have been received."""
        return self._position + len(self._unbuffered) - self._start

    def activity(self) -> object:
        """Return a value that changes as long as the download makes progress."""
        return self.progress()

    async def measured(self) -> int | None:
        """Buffer the whole response, and return the size of the file. Call this before `slices`.

        Returns None if there is not enough space, or if the response lasts longer than MEASURE_SECONDS.
        """
        deadline = asyncio.get_running_loop().time() + MEASURE_SECONDS
        return self._position if await self._buffer_until(math.inf, deadline) else None

    async def buffer(self, span: ByteRange) -> None:
        """Buffer the bytes of `span`, so that they can be sent in any order. Call this before `slices`.

        Raises Unobtainable if there is not enough space.
        """
        await self._skip_to(span.start)
        if not await self._buffer_until(span.stop):
            raise Unobtainable("the file cannot be cached, so request its ranges in ascending order")

    async def slices(self, wanted: ByteRange | None) -> AsyncGenerator[Slice]:
        """Yield the bytes of `wanted`, or all if it is None. Each slice is valid until the next is requested."""
        position = self._start if wanted is None else wanted.start
        await self._skip_to(position)
        while wanted is None or position < wanted.stop:
            if position >= self._position:
                if not await self._receive():
                    break
                self._buffered.clear()
                self._append_to(self._memory)
            file, span = next(one for one in self._buffered.items() if position < one[1].stop)
            stop = span.stop if wanted is None else min(span.stop, wanted.stop)
            yield Slice(file, position - span.start, stop - position, SourceKind.UPSTREAM)
            position = stop
        if wanted is not None and position < wanted.stop:
            raise SourceUnavailable(f"upstream ended {wanted.stop - position} bytes early")

    async def _receive(self) -> bool:
        """Wait for bytes from `_position` on. Returns False at the end of the response."""
        self._unbuffered = self._unbuffered or await anext(self._stream, b"")
        return bool(self._unbuffered)

    async def _skip_to(self, position: int) -> None:
        while self._position < position and await self._receive():
            count = min(len(self._unbuffered), position - self._position)
            self._unbuffered = self._unbuffered[count:]
            self._position += count

    async def _buffer_until(self, stop: float, deadline: float = math.inf) -> bool:
        """Buffer the bytes before `stop`, or up to the end. Return False if space or time ran out first."""
        clock = asyncio.get_running_loop().time
        in_memory = min(stop, self._position + MEMORY_BYTES)
        while self._position < in_memory and clock() < deadline and await self._receive():
            self._append_to(self._memory)
        disk = None
        room_until = self._position
        try:
            while self._position < stop and await self._receive():
                if clock() >= deadline:
                    return False
                while self._position + len(self._unbuffered) > room_until:
                    if not await self._borrow(_BORROWED_BYTES):
                        return False
                    room_until += _BORROWED_BYTES
                disk = disk or nameless(self._folder)
                await asyncio.to_thread(self._append_to, disk)
        except OSError as error:
            log.warning("a range of a file that cannot be cached needs room on disk: %s", error)
            return False
        return True

    def _append_to(self, file: OpenFile) -> None:
        start = self._buffered[file].start if file in self._buffered else self._position
        file.write(self._unbuffered, self._position - start)
        self._position += len(self._unbuffered)
        self._buffered[file] = ByteRange(start, self._position)
        self._unbuffered = b""
