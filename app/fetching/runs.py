"""Runs: one request for a chunk and those that follow it.

On a fast link, choosing a source and sending a request cost more than the bytes of a chunk. So a source may add the
next chunks to its request. Each still has its own fill, checksum and record, and is passed on as soon as it is
complete.

A run is as long as its source sends in RUN_SECONDS. So slow links keep single chunks, and a client that needs the last
chunk of a run does not wait long.
"""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from app.content.byte_range import ByteRange
from app.content.source import Abandoned, Content, Offer, RunSink, Sink, Source, WrappedOffer
from app.errors import SourceLied, SourceUnavailable
from app.fetching.fill import Fill, FillSink

CHUNKS_MAX = 16
BYTES_MAX = 16 << 20
RUN_SECONDS = 0.25

AT_ONCE = 8
"""How many runs a node has in flight: those of the prefetcher, and one for the client. Together they must fit into the
cache."""

GROWTH = 4
"""A run is at most this many times as long as the one before it. The first requests for a blob are for single chunks,
and show whether other nodes fetch it too."""


SHORT_SECONDS = 1.0
"""Runs do not grow for this time after a source sent only some of one: it is busy, or of an older version."""


@dataclass(slots=True)
class Length:
    """How many `chunks` the next run of a blob may have."""

    chunks: int = 1
    _grows_at: float = -math.inf

    def adjust(self, requested: int, completed: int, *, began: float, now: float, most: int = CHUNKS_MAX) -> None:
        """A run has ended."""
        if completed < requested:
            self._grows_at = now + SHORT_SECONDS
        growth = GROWTH if now >= self._grows_at else 1
        in_time = int(completed * RUN_SECONDS / max(now - began, 1e-6))
        self.chunks = max(1, min(in_time, completed * growth, CHUNKS_MAX, most))


class Run(RunSink):
    """Divides the bytes of one offer among the fills of consecutive chunks, and checks each chunk at its last byte.

    `span` is what is wanted of the first chunk. `claim` begins the fills after `first` that may be added. `land` caches
    a chunk that was checked. `give_back` ends an added fill that was not completed. All three are called on the event
    loop.

    Attributes:
        received: the number of bytes from the offer, also of chunks that turned out to be wrong.
        completed: the number of chunks that were complete and correct.
        is_corrupt: whether a chunk had the wrong checksum.
        extended_at: when the offer last set the length, by `time.monotonic`; None if it does not allow runs.
    """

    def __init__(
        self,
        first: Fill,
        offer: Offer,
        span: ByteRange,
        *,
        claim: Callable[[], list[Fill]],
        land: Callable[[Fill, FillSink], None],
        give_back: Callable[[Fill], None],
    ) -> None:
        self.received = self.completed = 0
        self.is_corrupt = False
        self.extended_at: float | None = None
        self._offer = offer
        self._claim = claim
        self._land = land
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self._span = span
        self._fills = [(first, first.sink(offer))]
        self._checksums = self._landed = 0
        self._lock = threading.Lock()
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._fills)

    # On the event loop

    def extend(self) -> range:
        """See `RunSink`."""
        self.extended_at = time.monotonic()
        if self._span.stop == self._fills[0][0].span.stop:
            self._fills += [(fill, fill.sink(self._offer)) for fill in self._claim()]
        return range(self._fills[0][0].index + 1, self._fills[-1][0].index + 1)

    def shorten(self, added: int) -> None:
        """See `RunSink`."""
        self.extended_at = time.monotonic()
        self._fills, surplus = self._fills[: 1 + added], self._fills[1 + added :]
        for fill, _ in surplus:
            self._give_back(fill)

    @property
    def span(self) -> ByteRange:
        """See `RunSink`."""
        return ByteRange(self._span.start, self._fills[-1][0].span.stop) if len(self._fills) > 1 else self._span

    def stop(self) -> None:
        """Accept no more bytes."""
        with self._lock:
            self._is_closed = True

    def settle(self) -> None:
        """After `stop`: cache the complete chunks, and give the others back, except the first."""
        self._land_completed()
        for place, (fill, sink) in enumerate(self._fills):
            sink.close()
            if place and not fill.done:
                self._give_back(fill)

    def _land_completed(self) -> None:
        while self._landed < self.completed:
            self._landed += 1
            with contextlib.suppress(SourceLied):  # The blob was verified since the check, with another chunk here.
                self._land(*self._fills[self._landed - 1])

    # Called by the thread of the offer

    def expect_checksum(self, checksum: bytes) -> None:
        """Set the checksum of the next chunk that has none. Raises SourceLied if all have one."""
        if self._checksums == len(self._fills):
            raise SourceLied("named more checksums than chunks were requested")
        self._fills[self._checksums][1].expect_checksum(checksum)
        self._checksums += 1

    def write(self, data: bytes | memoryview) -> None:
        """Take the next bytes, which may span several chunks. Raises Abandoned, SourceLied, SourceUnavailable."""
        rest = memoryview(data)
        with self._lock:
            if self._is_closed:
                raise Abandoned
            if self.is_corrupt:
                raise SourceUnavailable("an earlier chunk of the run was wrong")
            while rest:
                rest = self._write_chunk(rest)

    def _write_chunk(self, data: memoryview) -> memoryview:
        """Write to the current chunk, and return the bytes that belong to later ones."""
        if self.completed == len(self._fills):
            raise SourceLied("sent more than the requested bytes")
        fill, sink = self._fills[self.completed]
        is_last = self.completed == len(self._fills) - 1
        count = len(data) if is_last else min(len(data), fill.missing_bytes)  # The last fill refuses too many.
        sink.write(data[:count])
        self.received += count
        if not fill.missing_bytes:
            self._check(fill, sink)
            if not is_last:  # The end of the request wakes the event loop for the last one.
                self._loop.call_soon_threadsafe(self._land_completed)
        return data[count:]

    def _check(self, fill: Fill, sink: FillSink) -> None:
        try:
            fill.complete(sink)
        except SourceLied:
            self.is_corrupt = True
            raise
        self.completed += 1


@dataclass(frozen=True, slots=True)
class InRuns:
    """A source whose offers take any range, and which no other node asks."""

    source: Source

    def offers(self, content: Content, chunk: int) -> Iterator[Offer]:
        """The source's offers, each for as long a run as possible."""
        return map(_Extending, self.source.offers(content, chunk))


@dataclass(frozen=True, slots=True)
class _Extending(WrappedOffer):
    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        if isinstance(sink, RunSink):
            sink.extend()
            span = sink.span
        await self.offer.fetch(span, sink)
