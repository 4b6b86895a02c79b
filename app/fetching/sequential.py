"""A stream: one response with a whole file, from a source that can only send it from the beginning.

An upstream that ignores `Range` would send the whole file again for each chunk. So one request fills all chunks, and
clients wait until it reaches theirs. The stream stays within a limited distance ahead of the furthest reader, so that a
file larger than the cache does not evict chunks that are still to be read. It ends a while after the last client has
left.

The stream does not write to the cache itself. It takes over the fill of each chunk, or skips the chunk if another
source is filling it.
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVarTuple, Unpack

from app.cache.entry import Entry
from app.content.byte_range import ByteRange
from app.content.source import Abandoned, Offer, SourceKind, Want
from app.errors import PeerdError, SourceLied, SourceUnavailable, Unobtainable, anew, without_frames
from app.fetching.fill import Fill, FillSink
from app.fetching.limit import Limits
from app.fetching.paced import PacedOffer

log = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")

AHEAD_CHUNKS = 32
"""How far the stream may be ahead of the furthest chunk that a client waits for."""

IDLE_SECONDS = 15.0
"""How long the stream waits for a client to need more, before it closes its connection. It waits longer for clients
that still read the file, because another stream would receive all of it again from the beginning."""

LOOP_SECONDS = 15.0
"""If the event loop does not respond within this time, the stream ends: the loop may have ended too."""


class Stream:
    """Fills an entry from its first chunk on. It is a `Sink`, and one thread writes to it.

    `claim` returns the fill of a chunk to the stream, or None to skip the chunk. `land` caches a completed chunk; it
    raises SourceLied if the chunk is wrong. `received` is called with the source, position and number of received
    bytes. All three are called on the event loop. The bytes are received within `limits`.
    """

    def __init__(
        self,
        entry: Entry,
        offer: Offer,
        *,
        limits: Limits,
        ahead: int = AHEAD_CHUNKS,
        claim: Callable[["Stream", int], Fill | None],
        land: Callable[[Fill, FillSink], None],
        received: Callable[[SourceKind, int, int], None],
    ) -> None:
        self.entry = entry
        self.error: PeerdError | None = None
        self.ended = False
        self.next_chunk = 0
        self.source = offer.name
        self.urgency = Want(awaited=True)
        self._offer = PacedOffer(offer, limits, self.urgency)
        self._ahead = ahead
        self._claim = claim
        self._land = land
        self._received = received
        self._loop = asyncio.get_running_loop()
        self._changed: asyncio.Future[None] = self._loop.create_future()
        self._awaited: set[Fill] = set()
        self._position = 0
        self._current: tuple[Fill, FillSink] | None = None
        self._wanted = 0
        self._waits_before: int | None = None
        self._more_wanted = threading.Condition()

    def __repr__(self) -> str:
        state = "ended" if self.ended else "idle" if self.idle else "running"
        return f"<Stream {self.entry.meta.key} before chunk {self.next_chunk} {state}>"

    # On the event loop

    @property
    def idle(self) -> bool:
        """Whether the stream waits because no client needs more.

        False as soon as one does, even if the thread has not resumed yet.
        """
        before = self._waits_before
        return before is not None and before >= self._wanted + self._ahead

    def want(self, index: int) -> bool:
        """A client needs chunk `index`. Returns whether the stream will still reach it."""
        with self._more_wanted:
            if self.ended or index < self.next_chunk:
                return False
            self._wanted = max(self._wanted, index)
            self._more_wanted.notify()
            return True

    async def reach(self, fill: Fill) -> None:
        """Wait until the chunk of `fill` is complete.

        Raises PeerdError if the stream ends or passes the chunk without filling it.
        """
        self._awaited.add(fill)
        try:
            while not fill.done:
                if self.error is not None:
                    raise anew(self.error)
                if self.ended or (fill.index < self.next_chunk and not self._is_current(fill)):
                    raise SourceUnavailable(f"the stream of {self.entry.meta.key} did not fill chunk {fill.index}")
                await asyncio.shield(self._changed)
        finally:
            self._awaited.discard(fill)

    def awaits(self, fill: Fill) -> bool:
        """Whether the fetch of this chunk waits for the stream."""
        return fill in self._awaited

    def stop(self) -> None:
        """End the stream."""
        with self._more_wanted:
            self.ended = True
            self._more_wanted.notify()

    async def drive(self) -> None:
        """Read the whole file."""
        try:
            await self._offer.fetch(ByteRange(0, self.entry.meta.size), self)
        except PeerdError as error:
            self.error = without_frames(error)
        except Abandoned:
            self.error = SourceUnavailable("no client needed more")
        except BaseException:
            self.error = Unobtainable("the stream was aborted")
            raise
        finally:
            self.stop()
            if self._current is not None:
                self._current[1].close()
            self._notify()

    def _is_current(self, fill: Fill) -> bool:
        return self._current is not None and self._current[0] is fill

    def _notify(self) -> None:
        if not self._changed.done():
            self._changed.set_result(None)
        if not self.ended:
            self._changed = self._loop.create_future()

    def _begin(self, index: int) -> None:
        """Claim the fill of chunk `index`, or skip the chunk."""
        fill = None if self.ended else self._claim(self, index)
        self._current = (fill, fill.sink(self._offer)) if fill is not None else None
        self.next_chunk = index + 1
        self._notify()

    def _end(self) -> None:
        """Land the current chunk, whose last byte was received."""
        current, self._current = self._current, None
        try:
            if current is not None:
                self._land(*current)
        finally:
            self._notify()

    # Called by the thread of the offer

    def expect_checksum(self, checksum: bytes) -> None:
        """Ignored: a checksum is for one chunk, and the stream covers many."""

    def write(self, data: bytes | memoryview) -> None:
        """Take the next bytes, which may span several chunks."""
        view = memoryview(data)
        if self._position + len(view) > self.entry.meta.size:
            raise SourceLied(f"sent more than the {self.entry.meta.size} requested bytes")
        self._loop.call_soon_threadsafe(self._received, SourceKind.UPSTREAM, self._position, len(view))
        while view:
            span = self.entry.span(self._position // self.entry.meta.chunk_size)
            index = span.start // self.entry.meta.chunk_size
            if self._position == span.start:
                self._wait_until_wanted(index)
                self._on_loop(self._begin, index)
            piece, view = view[: span.stop - self._position], view[span.stop - self._position :]
            self._put(piece)
            self._position += len(piece)
            if self._position == span.stop:
                self._on_loop(self._end)

    def _put(self, piece: memoryview) -> None:
        """Write to the current fill, without the bytes that it already has from another source."""
        current = self._current
        if current is not None:
            fill, sink = current
            missing = piece[max(0, fill.position - self._position) :]
            if missing:
                sink.write(missing)

    def _wait_until_wanted(self, index: int) -> None:
        with self._more_wanted:
            self._waits_before = index
            while not self._more_wanted.wait_for(
                lambda: self.ended or index < self._wanted + self._ahead, timeout=IDLE_SECONDS
            ):
                self.ended = not self.entry.readers
            self._waits_before = None
        if self.ended:
            raise Abandoned

    def _on_loop(self, step: Callable[[Unpack[Arguments]], None], *args: *Arguments) -> None:
        """Run `step` on the event loop, and wait for it."""
        done: Future[None] = Future()

        def run() -> None:
            try:
                step(*args)
            except PeerdError as error:
                done.set_exception(error)
            except BaseException as error:
                done.set_exception(error)
                raise
            else:
                done.set_result(None)

        self._loop.call_soon_threadsafe(run)
        try:
            done.result(LOOP_SECONDS)
        except TimeoutError:
            raise SourceUnavailable(f"the event loop did not respond for {LOOP_SECONDS:g} seconds") from None
