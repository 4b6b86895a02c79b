"""Reads byte ranges of blobs and files, for `/v2`, `/blobs` and preheating.

Each chunk comes from this node's cache or from a fetch that other clients may share; if a source fails, the fetch
continues at the same byte from the next one. The result is a sequence of *slices*: ranges of open files that are ready
to be sent. If bytes cannot be obtained, an error is raised and the route aborts the response. Nothing is padded, and an
incomplete response never ends as if it were complete: if a client reads a whole blob with a digest, the last chunk is
held back until the blob has been verified, unless the verification is left to containerd (`digest_verification`).
"""

import asyncio
import logging
import weakref
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

from app.cache.checks_ahead import AHEAD_CHUNKS, GROUP_CHUNKS
from app.cache.chunk_cache import TRUST_SECONDS, ChunkCache
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.open_file import Slice
from app.cache.transit import Skippable
from app.content.byte_range import ByteRange
from app.content.location import FileAtUrl
from app.content.source import Content, Demand, Stat
from app.download.cursors import Cursor
from app.download.digest_verification import DigestVerifier
from app.download.downloader import Downloader
from app.download.fill import Fill
from app.download.prefetch import Prefetcher
from app.download.random_reads import CHUNKS_WITHOUT_FRAGMENTS, RandomReads
from app.download.replaced_files import ReplacedFiles
from app.download.wait_cause import WaitCause
from app.errors import DigestMismatch, PeerdError

log = logging.getLogger(__name__)

FOOTER_CHUNKS = 4
"""A client that reads up to this many chunks at the end of a blob may want only a footer. Such a read does not count as
a download of the whole blob."""

SAVE_SECONDS = 5.0
"""A blob's access trace (the order of its small random reads) is written to disk this long after it has changed."""

SLICE_CHUNKS, SHORT_SLICE_CHUNKS = 64, 8
"""The maximum number of chunks that are sent to a client in one call. These chunks cannot be evicted until all are
sent, so a higher number would let a slow client block much cache space. The lower limit, SHORT_SLICE_CHUNKS, applies
while the blob is being prefetched, or while some of its chunks are in memory or in containerd's file."""


@dataclass(slots=True)
class _Read:
    """The state of one read of a byte range.

    Attributes:
        held_back: the first chunk that is not sent until the whole blob is verified; None if no chunk waits for that.
        disagreements: the value of `Entry.disagreements` when the read began. That counter rises when a chunk is
            fetched again and has different bytes.
        is_prefetched: whether the prefetcher fetches the rest of the content.
        is_random: whether this is a small random read, which need not wait for a whole chunk (`random_reads`).
        is_whole: whether the client reads from the first byte to the last.
        checks_stop: the chunks before this index were already given to `ChecksAhead`, which verifies their checksums
            before the client needs them.
    """

    held_back: int | None
    disagreements: int
    is_prefetched: bool
    is_random: bool
    is_whole: bool
    checks_stop: int = 0


class Reading:
    """One client reading one blob or file."""

    def __init__(self, reader: Reader, content: Content, entry: Entry) -> None:
        self.content = content
        self.entry = entry
        self._reader = reader

    def __enter__(self) -> Self:
        self.entry.readers += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._reader.end_reading(self.entry)

    @property
    def is_streamed(self) -> bool:
        """Whether the bytes come from an upstream that can only send them from the beginning."""
        return bool(self._reader.downloader.streams(self.entry))

    def progress(self) -> int:
        """Return how many bytes of this content have been received, for this or another client."""
        return self._reader.downloader.received_bytes(self.entry)

    def activity(self) -> object:
        """Return a value that changes as long as the download is making progress or is merely delayed."""
        return self._reader.downloader.activity(self.entry)

    def waits_for(self) -> WaitCause | None:
        """Return what the download is waiting for, such as a peer or a bandwidth limit; None if no cause is known."""
        return self._reader.downloader.wait_of(self.entry)

    def is_stalled(self, seconds: float) -> bool:
        """Return whether the first chunk may never arrive, even if other chunks do. See `Downloader.is_stalled`."""
        return self._reader.downloader.is_stalled(self.entry, 0, seconds)

    async def slices(self, wanted: ByteRange | None = None) -> AsyncGenerator[Slice]:
        """Yield the bytes of `wanted`, or of the whole content if it is None, as slices in order.

        A slice is a range of an open file or of a chunk in memory, and is ready to be sent when it is yielded. Close
        the generator when the client disconnects.

        Raises:
            Unobtainable, ContentChanged, DigestMismatch, UpstreamError, ContentUnknown: the rest cannot be obtained.
        """
        if wanted is None and not self.content.size:
            return
        wanted = wanted or ByteRange(0, self.content.size)
        entry = self.entry
        cache = self._reader.cache
        read = self._begin(wanted)
        position = wanted.start
        cursors = self._reader.downloader.cursors
        with cursors.open(self.content, entry, wanted.chunks(entry.meta.chunk_size)) as cursor:
            while position < wanted.stop:
                index = position // entry.meta.chunk_size
                rest = ByteRange(position, wanted.stop)
                if read.held_back is not None and index >= read.held_back:
                    cursor.needs_all = True
                    self._reader.note_progress(entry)
                    await self._verify(read)
                if read.is_random and (fragment := await self._fragment(index, rest)) is not None:
                    yield fragment
                    position += fragment.count
                    continue
                await self._advance(read, cursor, index)
                if await self._check(read, index):
                    stop = self._cached_stop(read, cursor, index)
                    self._check_ahead(read, range(stop, cursor.stop))
                    count = min(wanted.stop, entry.span(stop - 1).stop) - position
                    with entry.pinned(index, stop), cursors.borrowing(stop - index - 1):
                        yield Slice(entry.file_of(index), position, count, entry.origin(index))
                        entry.touch(index, stop, cache.clock())
                    position += count
                elif not self._was_replaced(index):
                    fill = self._reader.downloader.join(
                        self.content, entry, index, Demand(awaited=True, until=cursor.reach)
                    )
                    with entry.pinned(index, index + 1):
                        async with aclosing(self._arriving(fill, rest, cursor)) as arriving:
                            async for arrived in arriving:
                                yield arrived
                                position += arrived.count
                        entry.touch(index, index + 1, cache.clock())

    async def slices_together(self, wanted: ByteRange) -> AsyncGenerator[Slice]:
        """Yield the same slices as `slices`, but obtain all bytes before yielding any.

        Use this only for short ranges, because all their chunks stay pinned.
        """
        collected: list[Slice] = []
        position = wanted.start
        with ExitStack() as pins:
            async with aclosing(self.slices(wanted)) as slices:
                async for one in slices:
                    chunks = ByteRange(position, position + one.count).chunks(self.entry.meta.chunk_size)
                    pins.enter_context(self.entry.pinned(chunks.start, chunks.stop))
                    collected.append(one)
                    position += one.count
            for one in collected:
                yield one

    def expected_failure(self, wanted: ByteRange) -> PeerdError | None:
        """Return the error of a recently failed fetch of this content, if `wanted` needs a fetch; otherwise None."""
        failure = self._reader.downloader.recent_failure(self.content.key)
        return None if failure is None or self._first_missing(wanted) is None else failure

    def without_upstream(self) -> Reading:
        """Return a reading of the same entry that never asks upstream. It is valid only while this reading is open."""
        return Reading(self._reader, replace(self.content, location=None), self.entry)

    async def fetch_first_missing(self, wanted: ByteRange) -> None:
        """Wait for the first chunk of `wanted` that is not cached. Raises the errors of `slices`."""
        if (index := self._first_missing(wanted)) is not None:
            await self._reader.downloader.wait_for_chunk(self.content, self.entry, index)

    def _first_missing(self, wanted: ByteRange) -> int | None:
        chunks = wanted.chunks(self.entry.meta.chunk_size)
        return next((index for index in chunks if not self.entry.has(index)), None)

    def _begin(self, wanted: ByteRange) -> _Read:
        """Announce a read to the digest verifier and the prefetcher, and decide how the read is served."""
        reader = self._reader
        entry = self.entry
        is_left = reader.verifier.leave_to_client(self.content, entry, wanted)
        held_back = None if is_left else self._held_back(wanted)
        streak = reader.note_read(entry, wanted.start, wanted.stop)
        first = wanted.start // entry.meta.chunk_size
        whole = _wants_the_rest(wanted, entry.meta)
        return _Read(
            held_back=held_back,
            disagreements=entry.disagreements,
            is_prefetched=reader.prefetcher.read(self.content, entry, first, whole=whole, streak=streak),
            is_random=not streak and not is_left and held_back is None,
            is_whole=len(wanted) == entry.meta.size,
        )

    async def _advance(self, read: _Read, cursor: Cursor, index: int) -> None:
        """Move the cursor to chunk `index`: unpin the chunks that the client no longer needs, and fetch the next."""
        downloader = self._reader.downloader
        done = index if read.held_back is None else await self._reader.verifier.keep_up(self.content, self.entry, index)
        downloader.cursors.release(cursor, done)
        skippable = Skippable(done, partial(self._reader.refetch, self.entry)) if self._may_skip(read) else None
        self._reader.note_progress(self.entry, skippable)
        downloader.look_ahead(cursor, index, is_prefetched=read.is_prefetched)

    def _may_skip(self, read: _Read) -> bool:
        """Return whether the chunks that this client has passed may stay unwritten, and be fetched again later.

        All of these conditions must hold:

        - The client reads all of a file that has a digest and fits into the cache. It is not background work, whose
          purpose is the cached copy.
        - The URL has no signature, which could expire while prefetching waits for the client.
        - No other client or node needs the chunks now.
        - The second download is free: a peer in this zone has the whole file, and there is no download limit.
        """
        content = self.content
        downloader = self._reader.downloader
        context = downloader.context
        is_file = isinstance(content.location, FileAtUrl) and content.digest is not None and not content.may_expire
        if not (is_file and read.is_whole and read.is_prefetched) or content.is_background:
            return False
        if len(downloader.cursors.of(self.entry)) > 1 or context.limits.download.rate is not None:
            return False
        return context.selector.is_whole_nearby(content) and not context.selector.others(content)

    async def _check(self, read: _Read, index: int) -> bool:
        """Return whether chunk `index` is cached and correct. See `ChunkCache.check`."""
        cache = self._reader.cache
        if index < read.checks_stop:
            await cache.checks_ahead.wait(self.entry, index)
        return await cache.check(self.entry, index)

    def _check_ahead(self, read: _Read, later: range) -> None:
        """Start verifying the checksums of the first chunks of `later` in the background.

        To save switches between threads, nothing is started for fewer than GROUP_CHUNKS chunks.
        """
        chunks = range(max(later.start, read.checks_stop), min(later.stop, later.start + AHEAD_CHUNKS))
        if len(chunks) >= GROUP_CHUNKS:
            self._reader.cache.checks_ahead.start(self.entry, chunks)
            read.checks_stop = chunks.stop

    def _cached_stop(self, read: _Read, cursor: Cursor, index: int) -> int:
        """Return the index after the last chunk that can be sent in one slice together with chunk `index`.

        The caller must have just verified the checksum of chunk `index`.
        """
        most = min(read.held_back or cursor.stop, index + self._slice_chunks(is_prefetched=read.is_prefetched))
        # The first chunk counts even if its check has just expired.
        return max(index + 1, self._reader.slice_stop(self.entry, index, most))

    def _slice_chunks(self, *, is_prefetched: bool) -> int:
        """Return the maximum number of chunks that the next slice may have.

        The client's position is updated only after each slice. Fetches, the prefetcher and `app.cache.transit` may be
        waiting for that position to advance, and a long slice would delay them.
        """
        downloader = self._reader.downloader
        is_followed = downloader.is_fetching(self.entry) and not (is_prefetched and downloader.has_room(self.entry))
        longest = (
            SHORT_SLICE_CHUNKS if self.entry.elsewhere or (is_prefetched and not self.entry.whole) else SLICE_CHUNKS
        )
        return 1 if is_followed else longest

    def _was_replaced(self, index: int) -> bool:
        """Return whether another fetch has cached chunk `index` since this client found it missing or corrupt."""
        return self.entry.has(index) and self._reader.cache.is_fresh(self.entry, index)

    async def _arriving(self, fill: Fill, rest: ByteRange, cursor: Cursor) -> AsyncGenerator[Slice]:
        """Yield the bytes of `rest` that lie in the fill's chunk, as soon as clients may read them.

        Ends early if the fill has failed but another fetch has cached the chunk.
        """
        position = rest.start
        stop = min(rest.stop, fill.span.stop)
        while position < stop:
            fill.was_read = True
            await fill.wait_beyond(position)
            until = min(stop, fill.released)
            if position < until:
                yield fill.slice(position, until)
                position = until
            elif self.entry.has(fill.index):
                return
            else:
                fill = self._reader.downloader.retry_fill(self.content, fill, cursor.reach)

    async def _verify(self, read: _Read) -> None:
        """Verify the blob's digest, and then allow the chunks that were waiting for this check to be sent.

        Raises DigestMismatch if the digest is wrong. It is also raised if a chunk has changed since the read began,
        because the client may have received the wrong bytes.
        """
        await self._reader.verifier.verify(self.content, self.entry)
        if self.entry.disagreements != read.disagreements:
            raise DigestMismatch(f"a chunk of {self.content.key} changed while a client was reading")
        read.held_back = None

    async def _fragment(self, index: int, rest: ByteRange) -> Slice | None:
        """Return the bytes of `rest` in chunk `index` from `RandomReads`; None if the whole chunk must be used."""
        if self.entry.has(index) or not self._reader.prefetcher.is_running(self.entry):
            return None
        span = ByteRange(rest.start, min(rest.stop, self.entry.span(index).stop))
        return await self._reader.random_reads.read(self.content, self.entry, span)

    def _held_back(self, wanted: ByteRange) -> int | None:
        """Return the first chunk that must not be sent until the whole blob is verified; None if there is none.

        Only a read that reaches the end of an unverified blob has to wait. The first case that fits applies:

        - The blob has recently failed verification: all chunks wait, because the client is probably retrying the
          response that was aborted for that reason.
        - containerd requests a layer that is already fully cached: all chunks wait too. containerd normally verifies a
          layer itself, so it may be retrying after a mismatch.
        - The read starts after chunks that are not cached, as for a footer: no chunk waits, because verification would
          have to fetch those earlier chunks.
        - Otherwise only the last chunk waits.
        """
        entry = self.entry
        if self.content.digest is None or entry.verified or wanted.stop != entry.meta.size:
            return None
        if self._reader.downloader.is_suspect(self.content.key) or (self.content.is_for_containerd and entry.whole):
            return wanted.start // entry.meta.chunk_size
        if wanted.start and not all(map(entry.has, range(wanted.start // entry.meta.chunk_size))):
            return None
        return entry.meta.chunks - 1


class Reader:
    """Opens blobs and files for reading."""

    def __init__(
        self,
        cache: ChunkCache,
        downloader: Downloader,
        verifier: DigestVerifier,
        prefetcher: Prefetcher,
        random_reads: RandomReads,
        replaced: ReplacedFiles,
    ) -> None:
        self.cache = cache
        self.downloader = downloader
        self.verifier = verifier
        self.prefetcher = prefetcher
        self.random_reads = random_reads
        self.replaced = replaced

    def reading(self, content: Content, entry: Entry) -> Reading:
        """Return a `Reading` for use in a `with` block, during which the client counts as a reader of the entry."""
        return Reading(self, content, entry)

    def note_read(self, entry: Entry, start: int, stop: int) -> int:
        """Record a client's read, and return how many bytes the client has read sequentially so far.

        A small random read returns 0, and is added to the blob's access trace (the list of such reads). Reads of a
        small blob, with up to CHUNKS_WITHOUT_FRAGMENTS chunks, are not recorded and return the blob's size.
        """
        if entry.meta.chunks <= CHUNKS_WITHOUT_FRAGMENTS:
            return entry.meta.size
        trace = entry.access_trace
        was_saved = trace.is_saved
        streak = trace.note(start, stop)
        if was_saved and not trace.is_saved:
            asyncio.get_running_loop().call_later(SAVE_SECONDS, _save_trace, self.cache, weakref.ref(entry))
        return streak

    def note_progress(self, entry: Entry, skippable: Skippable | None = None) -> None:
        """Record that a client has advanced or left, so that memory is freed and more chunks can be prefetched."""
        self.cache.transit.note_progress(entry, skippable)
        self.prefetcher.note_progress(entry)

    async def refetch(self, entry: Entry, chunks: range) -> None:
        """Fetch missing `chunks` with one request to a peer, as background work. Upstream is never asked.

        Nothing is fetched if the entry no longer fits into the cache. The caller must look which chunks have arrived.
        """
        meta = entry.meta
        content = Content(
            meta.key,
            meta.digest,
            meta.size,
            Stat(meta.size, None),
            location=None,
            is_background=True,
            is_unproven=not entry.verified,
        )
        if not self.downloader.cursors.fits(entry):
            return
        entry.readers += 1  # A fetch without a reader is soon ended.
        try:
            with suppress(OSError):
                fill = self.downloader.join(content, entry, chunks.start, Demand(awaited=True, until=chunks.stop))
                await self.downloader.fetch_ended(fill)
        finally:
            entry.readers -= 1

    def end_reading(self, entry: Entry) -> None:
        """Record that a client has stopped reading the entry.

        After the last client, the entry is removed if it is empty or can never be completed.
        """
        entry.readers -= 1
        entry.last_read = self.cache.clock()
        self.note_progress(entry)
        # Clients can receive a chunk before it is cached, so an entry with a fetch in progress is not empty.
        is_empty = entry.meta.size and not (entry.present or entry.fragments or self.downloader.pending(entry))
        if not entry.readers and (is_empty or not (entry.may_grow or entry.whole)):
            self.cache.forget(entry)
        self.cache.make_room(0)  # Chunks that were pinned by the client can be evicted now.

    def is_settled(self, entry: Entry) -> bool:
        """Return whether the entry is complete, is verified if it has a digest, and `is_current`."""
        return entry.whole and (entry.verified or entry.meta.digest is None) and self.is_current(entry)

    def is_current(self, entry: Entry) -> bool:
        """Return whether the entry is still in the cache, and upstream is not known to have replaced its version."""
        return self.cache.get(entry.meta.key) is entry and entry.meta.key not in self.replaced

    def pin_slice(self, content: Content | None, entry: Entry, start: int, stop: int) -> Slice | None:
        """Return the bytes from `start` up to `stop` as one slice without waiting, and pin them until `release`.

        Returns None if something must be fetched, checked or verified first, or if the chunks came from different
        sources. `entry` must be current (`is_current`). `content` is used to prefetch the rest for the client; pass
        None if nothing may be fetched.
        """
        meta = entry.meta
        first = start // meta.chunk_size
        end = (stop - 1) // meta.chunk_size + 1
        if stop == meta.size and meta.digest is not None and not meta.verified:
            return None  # `Reading` holds the end back until the whole is verified.
        if self.slice_stop(entry, first, end) == end:
            held: Slice | None = Slice(entry.file_of(first), start, stop - start, entry.origin(first))
        else:
            held = None if entry.fragments is None else entry.fragments.read(ByteRange(start, stop))
        if held is None:
            return None
        streak = self.note_read(entry, start, stop)
        if content is not None and not entry.whole:
            whole = _wants_the_rest(ByteRange(start, stop), meta)
            self.prefetcher.read(content, entry, first, whole=whole, streak=streak)
        entry.pin(first, end)
        self.downloader.cursors.borrow(end - first - 1)
        entry.readers += 1
        return held

    def release(self, entry: Entry, held: Slice, *, is_unreadable: bool = False) -> None:
        """Unpin a slice from `pin_slice`, after its bytes were sent or the response was aborted.

        Set `is_unreadable` if reading the slice has failed. Its chunks are then checked again before their next use.
        """
        chunks = ByteRange(held.offset, held.offset + held.count).chunks(entry.meta.chunk_size)
        if is_unreadable:
            entry.distrust(chunks.start, chunks.stop)
        entry.unpin(chunks.start, chunks.stop)
        self.downloader.cursors.borrow(1 - len(chunks))
        entry.touch(chunks.start, chunks.stop, self.cache.clock())
        self.end_reading(entry)

    def slice_stop(self, entry: Entry, first: int, stop: int) -> int:
        """Return the index at which a slice that begins with chunk `first` must end. The result is at most `stop`.

        The chunks of one slice must be cached, have been checked recently, come from the same source and be in the same
        file.
        """
        table = entry.table
        sources = entry.sources
        elsewhere = entry.elsewhere
        index = first
        if stop > first + 1:  # Take only half of the spare space, so that clients that stall leave some to the others.
            stop = min(stop, first + SLICE_CHUNKS, first + 1 + self.downloader.cursors.spare() // 2)
        fresh_since = self.cache.clock() - TRUST_SECONDS
        source = sources.get(first)
        file = elsewhere.get(first)
        while (
            index < stop
            and table.has(index)
            and (checked_at := table.checked_at(index))
            and checked_at > fresh_since
            and sources.get(index) is source
            and elsewhere.get(index) is file
        ):
            index += 1
        return index


def _save_trace(cache: ChunkCache, reference: weakref.ref[Entry]) -> None:
    if (entry := reference()) is not None:
        try:
            cache.save_trace(entry)
        except OSError as error:
            log.debug("the order of the reads of %s was not stored: %s", entry.meta.key, error)


def _wants_the_rest(wanted: ByteRange, meta: Meta) -> bool:
    """Return whether a client probably needs the whole content: it reads to the end, and not only a footer."""
    return wanted.stop == meta.size and (wanted.start == 0 or len(wanted.chunks(meta.chunk_size)) > FOOTER_CHUNKS)
