"""Fetches the bytes for small random reads, such as those of a program that starts from a lazily loaded image.

Such a program waits for each read, and typically needs only a tenth of its layer. So a cache miss fetches only a small
*block* around the read, and not the whole chunk. If the program has run on a peer, the peer's *access trace* lists the
32 KiB *fragments* that it read there, and those are fetched ahead of the program, in the same order. Blocks and
fragments stay in memory (`app.cache.fragments`) while the prefetcher completes the chunks.

If upstream is far away, further blocks would cost more than the whole chunk. A miss then fetches the chunk for later
reads, and waits only for its own fragments, which it requests at the same time.

Fragments only shorten the wait. If anything fails here, the reader fetches the whole chunk, and reports the errors of
that fetch.
"""

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from app.cache.entry import Entry
from app.cache.fragments import Fragments
from app.cache.hashing import checksum_of
from app.cache.layout import FRAGMENT_BYTES
from app.cache.open_file import Slice
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange, chunk_range
from app.content.source import Candidate, Content, Demand, PeerCandidate, PeerTrace, SourceKind
from app.download.downloader import Downloader
from app.download.fetch import Fetch, SourceTransfer
from app.download.fill import Fill
from app.download.prefetch_pause import PrefetchPause
from app.errors import PeerdError, SourceError, SourceLied, SourceUnavailable

log = logging.getLogger(__name__)

BLOCK_BYTES = 128 << 10
"""How many bytes are fetched around a small random read that misses the cache. The size is the same on all nodes, so
that nodes that run the same program request the same blocks, and can share them."""

CHUNKS_WITHOUT_FRAGMENTS = 2
"""Small reads of a blob with up to this many chunks fetch whole chunks, not small blocks. Blocks would save little,
because such a blob is quickly fetched completely."""

HELD_FRAGMENTS_MAX = 4096
"""The maximum number of fragments that a node holds in memory for all blobs together, which limits that memory to 128
MiB. At the limit, cache misses fetch whole chunks instead."""

BATCH_FRAGMENTS_MIN, BATCH_FRAGMENTS_MAX, BATCHES_AT_ONCE = 16, 64, 2
"""The fragments that a program has read on a peer are requested from that peer in batches, which grow from
BATCH_FRAGMENTS_MIN to BATCH_FRAGMENTS_MAX fragments. BATCHES_AT_ONCE requests run concurrently, so that the next
request travels while the peer responds to the previous one."""

QUICK_BATCH_SECONDS = 0.04
"""After a batch that arrived within this time, the next batch is twice as large. On such a fast link the CPU is the
bottleneck, and fewer requests leave more CPU time for the program's reads."""

BATCH_SECONDS = 1.0
"""The timeout for a batch of fragments from a peer. It is short, because reads may be waiting for the batch. After a
timeout, the task that requested the batch stops requesting batches."""

NEAR_SECONDS = 0.012
"""If upstream sends a block within this time, its latency is low. Cache misses then continue to fetch small blocks,
without testing whether whole chunks would be faster."""

BLOCKS_PER_CHUNK = 3.5
"""In each chunk that a program touches, it typically needs about this many small blocks. So fetching whole chunks pays
off if one chunk arrives sooner than this many blocks."""

TRIAL_CHUNKS, TRIAL_TOLERANCE = 8, 1.5
"""If small blocks arrive slowly, the next TRIAL_CHUNKS cache misses fetch whole chunks, to test whether that is faster.
The trial ends early if the fastest chunk takes longer than `TRIAL_TOLERANCE * BLOCKS_PER_CHUNK` blocks. The tolerance
allows for a new connection, which is slow at first."""


@dataclass(slots=True)
class Distance:
    """Decides whether upstream's latency is so high that cache misses should fetch whole chunks, not small blocks.

    It compares the fastest block with the fastest chunk, because handshakes and TCP's slow start distort other times. A
    busy node can also make blocks look slow. So a block is timed again after TRIAL_CHUNKS chunks, then after twice as
    many, and so on.
    """

    blocks: int = 0
    chunks: int = 0
    block_seconds: float = math.inf
    chunk_seconds: float = math.inf

    def sent_block(self, seconds: float) -> None:
        """Record that upstream sent a block in `seconds`.

        Call this only if no chunk was fetched at the same time. The time that a block waits behind a chunk would be
        mistaken for upstream's latency.
        """
        self.blocks = self.blocks + 1
        self.block_seconds = min(self.block_seconds, seconds)

    def sent_chunk(self, seconds: float) -> None:
        """Record that upstream sent a whole chunk in `seconds`."""
        self.chunks = self.chunks + 1
        self.chunk_seconds = min(self.chunk_seconds, seconds)

    @property
    def is_far(self) -> bool:
        """Whether cache misses should fetch whole chunks instead of small blocks, because upstream seems far away.

        Slow blocks may also be due to low bandwidth, and only timing a whole chunk shows the cause. So the result is
        True on trial once blocks are slow. After the trial, it is True only if one chunk arrives faster than
        BLOCKS_PER_CHUNK blocks.
        """
        if self.blocks < 2 + (self.chunks // TRIAL_CHUNKS).bit_length() or self.block_seconds < NEAR_SECONDS:
            return False
        tolerance = TRIAL_TOLERANCE if self.chunks < TRIAL_CHUNKS else 1.0
        return not self.chunks or self.chunk_seconds < tolerance * BLOCKS_PER_CHUNK * self.block_seconds

    @property
    def has_spare_link(self) -> bool:
        """Whether upstream is slow because of latency and not bandwidth, so that prefetching may run during a miss.

        Unlike `is_far`, this is False until a chunk has been timed, because prefetching would distort that measurement.
        """
        return self.is_far and self.chunk_seconds < BLOCKS_PER_CHUNK * self.block_seconds


@dataclass(slots=True, eq=False)
class _Blob:
    """The state of the random reads of one blob.

    Attributes:
        source: the kind of source that served the latest miss.
        has_failed: whether upstream failed to send a block. It may not support ranges.
    """

    content: Content
    entry: Entry
    fragments: Fragments
    distance: Distance = field(default_factory=Distance)
    source: SourceKind = SourceKind.UPSTREAM
    has_failed: bool = False

    @property
    def is_far(self) -> bool:
        return self.source is SourceKind.UPSTREAM and self.distance.is_far

    @property
    def has_spare_link(self) -> bool:
        return self.is_far and self.distance.has_spare_link

    def chunk_of(self, position: int) -> int:
        return position // self.entry.meta.chunk_size


class RandomReads:
    """Serves small random reads from blocks and fragments, so that their clients need not wait for whole chunks."""

    def __init__(
        self,
        downloader: Downloader,
        *,
        find_trace: Callable[[Content], Awaitable[PeerTrace | None]] | None,
        tasks: Tasks,
        pause: PrefetchPause,
    ) -> None:
        self._downloader = downloader
        self._find_trace = find_trace
        self._tasks = tasks
        self._pause = pause
        self._blobs: dict[Entry, _Blob] = {}

    def end(self, entry: Entry) -> None:
        """Free the fragments of a blob whose prefetching has ended."""
        self._blobs.pop(entry, None)
        entry.fragments = None

    async def read(self, content: Content, entry: Entry, span: ByteRange) -> Slice | None:
        """Return the bytes of `span`, which lies in a chunk that is not cached.

        Returns None if the caller must wait for the whole chunk instead. Call this only while the blob is being
        prefetched, because its fragments are freed only when the prefetcher calls `end`.
        """
        blob = self._blobs.get(entry) or self._begin(content, entry)
        # The fragments were discarded, because one of them was wrong.
        if blob is not None and entry.fragments is not blob.fragments:
            blob = None
        if blob is not None and (found := blob.fragments.read(span)) is not None:
            return found
        index = span.start // entry.meta.chunk_size
        if blob is not None and not blob.fragments.is_coming(span):
            # For more than half of a chunk, blocks would save less than their requests cost.
            is_small = 2 * len(span) <= entry.meta.chunk_size
            if is_small and self._may_fetch(blob, span.start):
                if blob.is_far:
                    self._start_fragments_and_chunk(blob, content, span)
                else:
                    self._start_blocks(blob, content, span)
        if blob is not None and blob.fragments.is_coming(span):
            with self._pause.miss(is_far=blob.has_spare_link):
                await blob.fragments.arrival(span)
            return blob.fragments.read(span)
        if not self._downloader.pending(entry) >> index & 1:
            self._start_chunk(blob, content, entry, index)
        return None

    def _begin(self, content: Content, entry: Entry) -> _Blob | None:
        if entry.meta.chunk_size % (2 * BLOCK_BYTES) or not content.stat.ranged:
            return None
        try:
            entry.fragments = Fragments()
        except OSError:
            return None
        blob = self._blobs[entry] = _Blob(content, entry, entry.fragments)
        if self._find_trace is not None:
            self._tasks.create_task(self._follow(blob), name=f"follow the order of {content.key}")
        return blob

    def _may_fetch(self, blob: _Blob, position: int) -> bool:
        """Return whether a block or fragment may be fetched at this position of the blob.

        The result is False if the chunk's checksum is known, because only the whole chunk can be checked against it.
        """
        entry = blob.entry
        index = blob.chunk_of(position)
        if blob.has_failed or entry.fragments is not blob.fragments or self._downloader.is_suspect(blob.content.key):
            return False
        if entry.verified or entry.checksum(index) is not None or self._downloader.pending(entry) >> index & 1:
            return False
        return sum(len(other.fragments) for other in self._blobs.values()) < HELD_FRAGMENTS_MAX

    # Misses

    def _start_chunk(self, blob: _Blob | None, content: Content, entry: Entry, index: int) -> asyncio.Task[None]:
        fill = self._downloader.join(content, entry, index)
        return self._tasks.create_task(self._watch(blob, fill), name=f"miss in {content.key}")

    async def _watch(self, blob: _Blob | None, fill: Fill) -> None:
        """Pause prefetching while a cache miss fetches a whole chunk, and record the fetch's duration in `Distance`."""
        began = time.monotonic()
        with self._pause.miss(is_far=blob is not None and blob.has_spare_link):
            await fill.ended()
        if blob is not None and fill.done and fill.is_cached:
            blob.source = fill.kind
            if fill.kind is SourceKind.UPSTREAM:
                blob.distance.sent_chunk(time.monotonic() - began)

    def _start_blocks(self, blob: _Blob, content: Content, span: ByteRange) -> None:
        for number in span.chunks(BLOCK_BYTES):
            block = chunk_range(number, content.size, BLOCK_BYTES)
            if not blob.fragments.is_coming(ByteRange(max(block.start, span.start), min(block.stop, span.stop))):
                self._start_block(blob, content, block)

    def _start_fragments_and_chunk(self, blob: _Blob, content: Content, span: ByteRange) -> None:
        """Request the fragments of a read beside its whole chunk, which a distant upstream takes longer to send.

        Upstream sends these bytes twice, so they are limited to the size of a block. Their fetch ends with that of the
        chunk, so that a stalled connection does not hold up a read whose bytes are cached.
        """
        fragments = span.chunks(FRAGMENT_BYTES)
        block = ByteRange(fragments.start * FRAGMENT_BYTES, min(fragments.stop * FRAGMENT_BYTES, content.size))
        fetch = self._start_block(blob, content, block) if len(block) <= BLOCK_BYTES else None
        chunk = self._start_chunk(blob, content, blob.entry, blob.chunk_of(span.start))
        if fetch is not None:
            chunk.add_done_callback(lambda _: fetch.end())

    def _start_block(self, blob: _Blob, content: Content, block: ByteRange) -> _BlockFetch:
        fetch = _BlockFetch(self._downloader, blob, content, block)
        fetch.task = self._tasks.create_task(fetch.run_quietly(), name=f"block of {content.key}")
        blob.fragments.expect(block.chunks(FRAGMENT_BYTES), fetch.task)
        return fetch

    # Following a peer's access trace

    async def _follow(self, blob: _Blob) -> None:
        trace = None if self._find_trace is None else await self._find_trace(blob.content)
        if trace is None:
            return
        # A generator, so that each fragment is tested as late as possible: the program may have asked for it meanwhile.
        wanted = (
            fragment
            for fragment in trace.order
            if fragment not in blob.fragments and self._may_fetch(blob, fragment * FRAGMENT_BYTES)
        )
        with self._pause.miss():
            await asyncio.gather(*(self._fetch_batches(blob, trace, wanted) for _ in range(BATCHES_AT_ONCE)))

    async def _fetch_batches(self, blob: _Blob, trace: PeerTrace, wanted: Iterator[int]) -> None:
        context = self._downloader.context
        demand = Demand(awaited=True)
        count = BATCH_FRAGMENTS_MIN
        while batch := list(itertools.islice(wanted, count)):
            arrived = asyncio.get_running_loop().create_future()
            began = time.monotonic()
            blob.fragments.expect(batch, arrived)
            try:
                await context.limits.download.reserve(len(batch) * FRAGMENT_BYTES, demand)
                async with asyncio.timeout(BATCH_SECONDS):
                    fetched = await trace.fetch(batch)
                for fragment, data in zip(batch, fetched, strict=True):
                    context.counter.count_received(SourceKind.PEER, len(data))
                    blob.fragments.add(fragment, data, SourceKind.PEER, is_from_disk=True)
            except (SourceError, OSError) as error:
                log.debug("stopped following another node's order of %s: %s", blob.content.key, error)
                return
            finally:
                context.limits.release(demand)
                arrived.set_result(None)
            if time.monotonic() - began < QUICK_BATCH_SECONDS:
                count = min(2 * count, BATCH_FRAGMENTS_MAX)


class _BlockFetch(Fetch):
    """Fetches one block, and adds it to the blob's fragments."""

    def __init__(self, downloader: Downloader, blob: _Blob, content: Content, block: ByteRange) -> None:
        demand = Demand(awaited=True, block=block)
        super().__init__(downloader.context, content, blob.entry, blob.chunk_of(block.start), demand)
        self._downloader = downloader
        self._blob = blob
        self._block = block
        self._has_arrived = False

    @property
    def missing_bytes(self) -> int:
        return len(self._block)

    @property
    def _is_done(self) -> bool:
        return self._has_arrived

    async def run_quietly(self) -> None:
        self._blob.fragments.demands.add(self.demand)
        try:
            with suppress(PeerdError, OSError):
                await self.run()
        finally:
            self._blob.fragments.demands.discard(self.demand)
            self.task = None

    def _candidates(self) -> Iterator[Candidate]:
        """Yield the peers, and then upstream once. Retries are not needed, because the fallback is the whole chunk.

        Stop when containerd's store is the next candidate, because a whole chunk from there is as quick as a block.
        """
        for candidate in super()._candidates():
            if candidate.kind is not SourceKind.CONTAINERD:
                yield candidate
            if candidate.kind is SourceKind.UPSTREAM:
                self._blob.has_failed = True
            if candidate.kind is not SourceKind.PEER:
                return

    async def _receive(self, candidate: Candidate) -> None:
        blob = self._blob
        block = self._block
        transfer = _BlockTransfer(candidate, self._block)
        began = time.monotonic()
        held = blob.entry.bits
        await self._transfer(transfer)
        if transfer.position < block.stop:
            raise SourceUnavailable("ended early")
        blob.source = candidate.kind
        self._has_arrived = True
        was_alone = blob.entry.bits == held and not self._downloader.pending(blob.entry)
        if candidate.kind is SourceKind.UPSTREAM and len(block) == BLOCK_BYTES and was_alone:
            blob.distance.sent_block(time.monotonic() - began)
        is_from_disk = _may_be_from_disk(candidate)
        for nth, fragment in enumerate(block.chunks(FRAGMENT_BYTES)):
            data = memoryview(transfer.data)[nth * FRAGMENT_BYTES :][:FRAGMENT_BYTES]
            blob.fragments.add(fragment, data, candidate.kind, is_from_disk=is_from_disk)


def _may_be_from_disk(candidate: Candidate) -> bool:
    """Return whether the block that this candidate sent may have been read from a node's disk."""
    if isinstance(candidate, PeerCandidate):
        return not candidate.was_from_memory()
    return candidate.kind is not SourceKind.UPSTREAM


class _BlockTransfer(SourceTransfer):
    """Collects a block in memory, and checks a peer's checksum at the last byte."""

    def __init__(self, candidate: Candidate, block: ByteRange) -> None:
        super().__init__(candidate, block)
        self.data = bytearray()
        self._checksum: bytes | None = None

    def stop(self) -> None:
        """Do nothing. Later bytes do no harm, because nothing reads them."""

    def expect_checksum(self, checksum: bytes) -> None:
        self._checksum = checksum

    def write(self, data: bytes | memoryview) -> None:
        if self.position + len(data) > self.span.stop:
            raise SourceLied(f"sent more than the {len(self.span)} bytes of a block")
        self.data += data
        self.position += len(data)
        if self.position == self.span.stop and not self.candidate.trusted and checksum_of(self.data) != self._checksum:
            self.is_corrupt = True
            raise SourceLied("sent a block with a wrong checksum")
