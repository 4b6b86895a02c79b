"""Passes a file on to one client without caching it, because upstream gives no validator that identifies its version.

All bytes that a client receives come from a single response of upstream, so two versions are never mixed. They go
through an unnamed file, because a client may be slower than upstream, and because a response without a length must be
read to its end before a range of it can be served.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from app.cache.chunk_cache import ChunkCache
from app.cache.open_file import MemoryFile, OpenFile, Slice, nameless
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.location import Location
from app.content.source import Abandoned, Content, SourceKind, Upstream, Want
from app.errors import (
    ContentUnknown,
    PeerdError,
    SourceError,
    SourceLied,
    SourceUnavailable,
    Unobtainable,
    anew,
    without_frames,
)
from app.fetching.fetch import FetchContext
from app.fetching.paced import paced

log = logging.getLogger(__name__)

UNCACHED_MAX = 32
"""How many files are passed on at once. Each needs one of the `upstream` threads while its client reads; the others
remain for chunks."""

UNCACHED_WAIT_SECONDS = 10.0
"""How long a client waits for one of these slots. Others may read slowly, or not at all, for hours."""

WINDOW_BYTES = 8 << 20
"""How far upstream may be ahead of a client that reads in order."""

MEMORY_BYTES_MAX = 32 << 20
"""Maximum size of what is stored if the disk refuses it."""

SLICE_BYTES = 1 << 20
"""Maximum size of a slice. Upstream continues only after a client has taken a whole slice, and may close the connection
if that lasts too long."""


class Uncached:
    """The files that are being passed on."""

    def __init__(self, cache: ChunkCache, upstream: Upstream, context: FetchContext) -> None:
        self._cache = cache
        self._upstream = upstream
        self._context = context
        self._slots = asyncio.Semaphore(UNCACHED_MAX)

    @contextlib.asynccontextmanager
    async def reading(self, content: Content, wanted: Sequence[ByteRange]) -> AsyncIterator["UncachedResponse"]:
        """As `Library.reading`."""
        location = content.location
        stat = content.stat
        cache = self._cache
        if location is None:
            raise ContentUnknown("this request may not use upstream")
        kept_from = min((part.start for part in wanted), default=0)
        span = None
        if stat.size:
            hull = ByteRange(kept_from, max((part.stop for part in wanted), default=stat.size))
            span = hull if stat.ranged else ByteRange(0, stat.size)
        try:
            async with asyncio.timeout(UNCACHED_WAIT_SECONDS):
                await self._slots.acquire()
        except TimeoutError as error:
            raise Unobtainable(f"{UNCACHED_MAX} clients are reading files that cannot be cached") from error
        # Not a TaskGroup, which would wrap errors of the code that reads, so that the route could not recognize them.
        async with contextlib.AsyncExitStack() as stack, Tasks() as tasks:
            stack.callback(self._slots.release)
            passing = UncachedResponse(
                span, folder=cache.layout.scratch, room=cache.limit, kept_from=kept_from, in_order=len(wanted) <= 1
            )
            if stat.size != 0:  # An empty file has no bytes to request.
                fetch = partial(self._fetch, content, location, span)
                tasks.create_task(passing.drive(fetch), name=f"pass on {location.host}")
            try:
                yield passing
            finally:
                passing.close()
                self._context.tally.count_received(SourceKind.UPSTREAM, passing.progress())

    async def _fetch(
        self, content: Content, location: Location, span: ByteRange | None, passing: "UncachedResponse"
    ) -> None:
        with paced(passing, self._context.limits, Want(awaited=True)) as sink:
            if span is None:
                await self._upstream.fetch_all(location, sink, encoding=content.stat.encoding)
                return
            problem: SourceError | None = None
            for offer in self._upstream.offers(content, 0):
                try:
                    await offer.fetch(span, sink)
                except SourceError as error:
                    # A client receives bytes of a single response only, so no other one can continue it.
                    if passing.progress():
                        raise
                    problem = error
                else:
                    return
            if problem is not None:
                raise problem


class UncachedResponse:
    """One response of upstream, passed on to one client.

    `span` is the range requested from upstream; None for a whole file of unknown length. Bytes before `kept_from` are
    received but not stored, because the client does not need them. `in_order`: the client reads once, from the
    beginning. Otherwise everything is stored until the client has finished, up to `room` bytes.
    """

    def __init__(
        self, span: ByteRange | None, *, folder: Path, room: int, kept_from: int = 0, in_order: bool = True
    ) -> None:
        self.size: int | None = None
        self._span = span
        self._start = span.start if span else 0
        self._position = self._start
        self._kept_from = kept_from
        self._read_up_to = kept_from
        self._given_back = kept_from - self._start
        self._room = room
        self._error: PeerdError | None = None
        self._ended = False
        self._abandoned = False
        self._in_order = in_order
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._may_go_on = threading.Condition()
        # Each file has the bytes from its position on. A thread adds one in memory when the disk refuses them.
        self._files: list[tuple[int, OpenFile]] = []
        try:
            self._files.append((self._start, nameless(folder)))
        except OSError as error:
            self._go_on_in_memory(error)

    def _go_on_in_memory(self, error: OSError) -> None:
        log.warning("an uncacheable response passes through memory: %s", error)
        self._files.append((self._position, MemoryFile("passing")))
        self._room = min(self._room, self._position - self._start + MEMORY_BYTES_MAX)

    async def drive(self, fetch: Callable[["UncachedResponse"], Awaitable[None]]) -> None:
        """Run `fetch`, which writes the response to this object."""
        try:
            await fetch(self)
            if self._span is None:
                self.size = self._position
            elif self._position != self._span.stop:
                self._error = SourceUnavailable(f"ended {self._span.stop - self._position} bytes early")
        except PeerdError as error:
            self._error = without_frames(error)
        except Abandoned:
            self._error = Unobtainable("the client disconnected")
        except BaseException:
            self._error = Unobtainable("the response was aborted")
            raise
        finally:
            self._ended = True
            self._notify()

    def close(self) -> None:
        """The client has disconnected; no more bytes are accepted."""
        with self._may_go_on:
            self._abandoned = True
            self._may_go_on.notify()

    def progress(self) -> int:
        """Number of received bytes."""
        return self._position - self._start

    def activity(self) -> object:
        """As `Reading.activity`."""
        return self.progress()

    async def measured(self) -> int:
        """Wait for the end of the response, and return its size. Raises PeerdError."""
        self._in_order = False
        with self._may_go_on:
            self._may_go_on.notify()
        while not self._ended:
            await self._changed.wait()
        if self._error is not None or self.size is None:
            raise anew(self._error or Unobtainable("the size of the response is unknown"))
        return self.size

    async def slices(self, wanted: ByteRange | None) -> AsyncGenerator[Slice, None]:
        """The bytes of `wanted`, or all."""
        position = wanted.start if wanted else self._start
        while wanted is None or position < wanted.stop:
            available = self._position
            if available > position:
                stop = min(available, position + SLICE_BYTES, available if wanted is None else wanted.stop)
                file = [file for start, file in self._files if start <= position][-1]
                stop = min([stop, *(start for start, _ in self._files if start > position)])
                yield Slice(file, position - self._start, stop - position, SourceKind.UPSTREAM)
                position = stop
                self._was_read(position)
            elif self._error is not None:
                raise anew(self._error)
            elif self._ended:
                return
            else:
                await self._changed.wait()

    def _was_read(self, position: int) -> None:
        if self._in_order:
            start = self._given_back
            stop = (position - self._start) // SLICE_BYTES * SLICE_BYTES
            if start < stop:
                for _, file in self._files:
                    with contextlib.suppress(OSError):  # At the latest, the space is freed with the file.
                        file.punch(start, stop - start)
                self._given_back = stop
        with self._may_go_on:
            self._read_up_to = max(self._read_up_to, position)
            self._may_go_on.notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    # Called by the thread of the offer

    def expect_checksum(self, checksum: bytes) -> None:
        """Ignored: upstream names no checksums."""

    def write(self, data: bytes | memoryview) -> None:
        """Take the next bytes. Blocks while the client is far behind."""
        stop = self._position + len(data)
        if self._span is not None and stop > self._span.stop:
            raise SourceLied(f"sent more than the {len(self._span)} requested bytes")
        if not self._in_order and stop - self._start > self._room:
            raise SourceUnavailable(f"sent more than the {self._room} bytes that can be stored without caching")
        with self._may_go_on:
            self._may_go_on.wait_for(
                lambda: (
                    self._abandoned
                    or not self._in_order
                    or stop - self._read_up_to <= WINDOW_BYTES
                    or stop <= self._kept_from
                )
            )
            if self._abandoned:
                raise Abandoned
        if stop > self._kept_from:
            try:
                self._store(data)
            except OSError as error:
                raise SourceUnavailable(f"the response could not be stored: {error}") from error
        self._position = stop
        self._loop.call_soon_threadsafe(self._notify)

    def _store(self, data: bytes | memoryview) -> None:
        _, file = self._files[-1]
        try:
            file.write(data, self._position - self._start)
        except OSError as error:
            if isinstance(file, MemoryFile):
                raise
            self._go_on_in_memory(error)
            self._store(data)
