"""Fetches consecutive chunks with one range request.

Each chunk has its own checksum and its own *fill*, the object from which clients read the chunk as it arrives. A range
fetch plans its chunks when it starts, so that no other fetch takes them, and begins each fill when it reaches that
chunk. The fetch has succeeded once its first chunk is complete. If the source does not send the later chunks, other
fetches request them. If a peer sends quickly, the fetch begins a batch of fills at once, and the event loop
periodically commits the complete chunks to the cache.

An upstream that ignores `Range` would send the whole file again for each range fetch. So a fetch that meets such an
upstream becomes a *stream*: it receives the file from its beginning, for all clients, and skips the cached chunks.

A fetch may pause between two chunks when it reaches the end of its clients' read-ahead (`cursors`). TCP then makes the
sender wait. A *paced* fetch always pauses there. Streams are paced, and so is a client's fetch from a signed URL if the
prefetcher is not fetching the rest of the file, and the response to an access check that is too long for the cache's
room. Other range fetches pause there only while the cache has no room.
"""

import asyncio
import threading
import time
from collections import deque
from contextlib import closing, suppress
from itertools import pairwise
from typing import Protocol

from app.cache.entry import Entry
from app.cache.open_file import Slice
from app.content.byte_range import ByteRange
from app.content.source import Abandoned, Candidate, Content, Demand, RangeSink, SourceKind
from app.download.fetch import CHECK_SECONDS, Fetch, FetchContext, SourceTransfer
from app.download.fetch_state import FetchState
from app.download.fill import Fill, FillSink
from app.errors import FetchDeferred, RangesUnsupported, SourceLied, SourceUnavailable

NEAR_SECONDS, SOON_SECONDS = 5.0, 0.5
"""A client waits for a running fetch if that fetch will reach the client's chunk within NEAR_SECONDS, or within
SOON_SECONDS if the client needs only this chunk. Otherwise the running fetch is cut short, and a new request begins at
the chunk. Cutting a fetch short wastes the bytes that are already in flight."""

KEEP_ALIVE_SECONDS = 5.0
"""While a background fetch pauses to leave the network to clients, it still receives one chunk at this interval.
Otherwise upstream would close the idle connection, and some fetches cannot be resumed with a new request."""

BATCH_SECONDS, COLLECT_SECONDS = 1.0, 0.05
"""Timing for chunks that arrive from a peer. The receiving thread writes about BATCH_SECONDS' worth of chunks without
waiting for the event loop. Every COLLECT_SECONDS, the event loop commits the complete chunks of all fetches to the
cache, so that it need not wake up for each chunk."""

GAPS_MAX = 3
"""If some bytes of a chunk are already in memory (fragments), upstream is asked only for the gaps between them. With
more than this many gaps, the whole chunk is requested instead, because one request is then quicker."""


class FillTable(Protocol):
    """The methods of `Downloader` that a range fetch uses."""

    def claim(self, fetch: RangeFetch, index: int) -> Fill | None:
        """Return the fill of the chunk that `fetch` has reached; None if it must skip that chunk. Raises OSError."""

    def commit_chunk(self, content: Content, fill: Fill, sink: FillSink) -> None:
        """Cache a chunk after its last byte. Raises SourceLied or SourceUnavailable if it is wrong or incomplete."""

    def backlog(self) -> asyncio.Task[None] | None:
        """Return the cache's eviction task, if chunks must not be written until that task has made room; else None."""

    def has_room(self, entry: Entry) -> bool:
        """Return whether chunks of this entry may be fetched beyond the read-ahead of its clients."""

    def streams(self, entry: Entry) -> list[RangeFetch]:
        """Return the fetches that download the entry's whole file, because upstream ignores `Range`."""

    def end_unplanned_fills(self, entry: Entry) -> None:
        """End the entry's fills that no range fetch plans to complete, so that their clients start new fetches."""

    def check_clients(self, fetch: RangeFetch) -> None:
        """Make sure that no client waits for a chunk that `fetch` has skipped, or will not reach soon."""


class RangeFetch(Fetch):
    """Fetches consecutive chunks, from chunk `fill.index` up to but not including chunk `stop`.

    Attributes:
        next: the chunk that the fetch is receiving or about to receive. The fetch plans to bring the chunks from `next`
            up to `stop`.
        wanted: the furthest chunk that was asked for, or that is within the read-ahead of a client.
    """

    def __init__(self, context: FetchContext, chunks: FillTable, content: Content, fill: Fill, demand: Demand) -> None:
        super().__init__(context, content, fill.entry, fill.index, demand)
        self.fill = fill
        self.next = self.wanted = fill.index
        self.stop = demand.until
        self.is_stream = False
        self.chunks = chunks
        self._began = time.monotonic()

    def __repr__(self) -> str:
        kind = "Stream" if self.is_stream else "Run"
        return f"<{kind} {self.content.key} chunks {self.next} to {self.stop} {self.state.name}>"

    @property
    def missing_bytes(self) -> int:
        """How many bytes of the first chunk are still missing. The fetch has succeeded once that chunk is complete."""
        return self.fill.missing_bytes

    @property
    def _is_done(self) -> bool:
        return self.fill.has_ended

    @property
    def writing(self) -> range:
        """The chunks whose fills the current transfer is writing to. Empty until the source has begun to respond."""
        return self.transfer.writing if isinstance(self.transfer, _RangeTransfer) else range(0)

    @property
    def is_writing(self) -> bool:
        """Whether a source has begun to send chunk `next` into its fill."""
        return bool(self.writing)

    @property
    def may_batch(self) -> bool:
        """Whether the fetch may begin several fills at once.

        This is False if the fetch might have to pause between two chunks. It is also False if other nodes fetch the
        blob, because they should get each chunk as soon as it is complete.
        """
        return self.chunks.has_room(self.entry) and not (
            self.demand.is_paced or self._context.selector.others(self.content)
        )

    @property
    def is_in_progress(self) -> bool:
        """Whether the request has been sent to upstream, or any source has begun to send.

        In both cases, this fetch does not depend on another node's fetch.
        """
        return self.is_writing or (self.transfer is not None and self.transfer.candidate.kind is SourceKind.UPSTREAM)

    @property
    def has_source(self) -> bool:
        """Whether the fetch `is_in_progress`, or is queued for upstream or connected to it."""
        return self.is_in_progress or self.state in {FetchState.QUEUED_FOR_UPSTREAM, FetchState.AT_UPSTREAM}

    @property
    def is_ahead(self) -> bool:
        """Whether the fetch must pause, because it is ahead of its clients and may not prefetch further."""
        return self.next > self.wanted and (self.demand.is_paced or not self.chunks.has_room(self.entry))

    def is_near(self, index: int, *, is_small_read: bool = False) -> bool:
        """Return whether this fetch will reach chunk `index` so soon that waiting is better than a new request."""
        # The chunk after `next` is always near: a client can have all of chunk `next` before the fetch has moved on.
        seconds = time.monotonic() - self._began
        chunks = self.next - self.first + 1
        limit = SOON_SECONDS if is_small_read else NEAR_SECONDS
        return self.is_stream or (index - self.next - 1) * seconds <= limit * chunks

    def need(self, index: int) -> None:
        """Record that a client, a peer or the prefetcher needs the chunks up to `index`, and resume if paused."""
        self.wanted = max(self.wanted, index)
        self.idle_seconds = 0.0
        self._resume()

    def raise_priority(self, index: int, *, awaited: bool, is_for_peer: bool = False) -> None:
        """Mark the chunks up to `index` as needed, and raise the fetch's priority if a client or a peer is waiting.

        `awaited` says that a client is waiting for the chunk, and `is_for_peer` says that a peer is.
        """
        if is_for_peer:
            self.demand.has_raised_priority = True
        self.need(index)
        if awaited and (not self.demand.awaited or self.state is FetchState.QUEUED_FOR_UPSTREAM):
            self.demand.awaited = True
            self.host.start_queued()

    def give_up_read_ahead(self) -> None:
        """Cancel the read-ahead, so that the fetch pauses after the current chunk if the cache has no room."""
        self.wanted = min(self.wanted, self.next)

    def shorten(self, stop: int) -> None:
        """Make the fetch end before chunk `stop`. A chunk that is already being written is still completed."""
        if stop < self.stop:
            self.stop = self.transfer.cut(stop) if isinstance(self.transfer, _RangeTransfer) else stop
        self.chunks.end_unplanned_fills(self.entry)

    def leave_to(self, stream: RangeFetch) -> None:
        """End this fetch, and pass its priority to `stream`, which has reached chunk `next` first."""
        self.stop = self.next
        self.end()
        stream.raise_priority(self.wanted, awaited=self.demand.awaited)

    def _resume(self) -> None:
        if isinstance(self.transfer, _RangeTransfer):
            self.transfer.resume()

    def passed(self, transfer: SourceTransfer, index: int) -> None:
        """Record that the transfer has received all of chunk `index`, and move on to the next chunk."""
        self.next = index + 1
        self._count(transfer)

    def _check(self) -> None:
        super()._check()
        if self.is_stream or self.stop > self.first + 1:
            self.chunks.check_clients(self)
        self._resume()  # The cache may have room again, or clients may have left the link.

    async def _wait_for_link(self) -> None:
        """Wait until the cache has evicted enough to store the first chunk, and then wait for the network link."""
        if (backlog := self.chunks.backlog()) is not None:
            await asyncio.wait([backlog])
        await super()._wait_for_link()

    async def _receive(self, candidate: Candidate) -> None:
        is_upstream = candidate.kind is SourceKind.UPSTREAM
        if not is_upstream or (self.content.stat.ranged and not self.is_stream):
            try:
                await self._receive_ranges(candidate, self._fragments() if is_upstream else [])
            except RangesUnsupported:
                if not is_upstream:
                    raise
            else:
                return
        if not self.fill.has_ended:
            self._become_stream()
            await self._receive_span(candidate, ByteRange(0, self.entry.meta.size))

    def _become_stream(self) -> None:
        """Turn this fetch into a stream: a download of the whole file, for an upstream that ignores `Range`.

        If another stream of the entry will reach this fetch's first chunk, no new stream is needed. That stream then
        takes over this fetch's priority, and FetchDeferred is raised. Otherwise this fetch becomes a stream, and the
        entry's paused streams are ended.
        """
        streams = [other for other in self.chunks.streams(self.entry) if other is not self]
        for stream in streams:
            if stream.next <= self.first < stream.stop:
                stream.raise_priority(self.wanted, awaited=self.demand.awaited)
                raise FetchDeferred(f"a stream will reach chunk {self.first}")
        for stream in streams:
            if stream.is_ahead:
                stream.end()
        self.is_stream = True
        self.stop = self.entry.meta.chunks
        self.demand.is_paced = True

    async def _receive_ranges(self, candidate: Candidate, fragments: list[Slice]) -> None:
        """Fetch the first chunk, and as many further chunks as the candidate sends.

        `fragments` are bytes of the first chunk that are already in memory. They are written to the chunk from there,
        and are not requested again.
        """
        fill = self.fill
        for fragment in fragments:
            if fill.position < fragment.offset:
                await self._receive_span(candidate, ByteRange(fill.position, fragment.offset))
            with closing(fill.sink(candidate)) as sink:
                await asyncio.to_thread(sink.write, fragment.read())
        if fill.missing_bytes:
            await self._receive_span(candidate, fill.remaining())
        else:  # This also happens if the previous source failed after the last byte.
            self.chunks.commit_chunk(self.content, fill, fill.sink(candidate))

    def _fragments(self) -> list[Slice]:
        """Return the fragments of the first chunk that are in memory, and that upstream need not send again.

        A fragment that a peer has read from its disk may be damaged. Such a fragment is used only if the blob has a
        digest, because verifying the digest would detect the damage.
        """
        fragments = self.entry.fragments
        if fragments is None or not self.fill.missing_bytes or self.content.key in self._context.suspects:
            return []
        held = list(fragments.within(self.fill.remaining(), from_disks=self.content.digest is not None))
        gaps = [after for before, after in pairwise(held) if before.offset + before.count < after.offset]
        return held if len(gaps) <= GAPS_MAX else []

    async def _receive_span(self, candidate: Candidate, span: ByteRange) -> None:
        transfer = _RangeTransfer(self, candidate, span)
        self._began = time.monotonic()
        transfer.is_replaceable = candidate.kind is SourceKind.UPSTREAM and self.is_resumable
        try:
            transfer.open()
            await self._transfer(transfer)
        finally:
            transfer.settle()
        if transfer.position < span.stop:
            raise SourceUnavailable(f"ended {span.stop - transfer.position} bytes early")


class _RangeTransfer(SourceTransfer, RangeSink):
    """Divides the bytes of one response among the fills of its chunks, and checks each chunk at its last byte.

    The event loop adds fills to `_begun`. The receiving thread writes them and moves them to `_complete`, from where
    the event loop commits them to the cache. When `_begun` is empty, the thread waits until the event loop lets it
    continue (`_turn`).
    """

    def __init__(self, fetch: RangeFetch, candidate: Candidate, span: ByteRange) -> None:
        super().__init__(candidate, span)
        self._fetch = fetch
        self._entry: Entry = fetch.entry
        self._first = self._index = span.start // fetch.entry.meta.chunk_size
        self._loop = asyncio.get_running_loop()
        self._checksums: list[bytes] = []
        self._begun: deque[tuple[Fill, FillSink]] = deque()
        self._complete: deque[tuple[Fill, FillSink]] = deque()
        self._begun_stop = self._first
        self._began = time.monotonic()
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._due_at = 0.0
        self._lock = threading.Lock()
        self._may_go_on = threading.Event()

    @property
    def writing(self) -> range:
        has_answered = self._checksums or self.position > self.span.start
        return range(self._fetch.next, self._begun_stop if has_answered else 0)

    # On the event loop

    @property
    def planned(self) -> range:
        """The indexes of the further chunks that this transfer may request together with its first chunk."""
        fetch = self._fetch
        can_extend = self.span.stop == fetch.fill.span.stop and not fetch.is_stream
        return range(fetch.first + 1, fetch.stop if can_extend else 0)

    def extend(self, stop: int) -> ByteRange:
        """Extend the request to the `planned` chunks before index `stop`, and return the byte range to request."""
        if planned := self.planned:
            stop = max(planned.start, min(stop, planned.stop))
            self._fetch.shorten(stop)
            self.span = ByteRange(self.span.start, self._entry.span(stop - 1).stop)
        return self.span

    def open(self) -> None:
        """Begin the fill (the buffer that clients read) of the current chunk. Raises OSError.

        If a peer has sent checksums for later chunks too, their fills may be begun at the same time.
        """
        fetch = self._fetch
        stop = self._index + 1
        done = self._index - self._first
        fetch.next = self._begun_stop = self._index
        if len(self._checksums) > done and fetch.may_batch:
            expected = int(done * BATCH_SECONDS / (time.monotonic() - self._began))
            stop = min(stop + expected, self._first + len(self._checksums), fetch.stop)
        while self._begun_stop < stop and (fill := fetch.chunks.claim(fetch, self._begun_stop)) is not None:
            self._begun.append((fill, fill.sink(self.candidate)))
            self._begun_stop += 1
        if len(self._begun) > 1:
            self._collect()

    def cut(self, stop: int) -> int:
        """Shorten the current batch of chunks so that it ends before chunk `stop`, as far as that is still possible.

        A chunk that the receiving thread has reached stays in the batch. Returns the index before which the fetch can
        end, which is at least `stop`.
        """
        # Take the lock only if necessary, because the thread holds it while it writes to the disk.
        if self._begun_stop > stop:
            with self._lock:
                while len(self._begun) > 1 and self._begun_stop > stop:
                    self._begun_stop = self._begun.pop()[0].index
        return max(stop, self._begun_stop)

    def resume(self) -> None:
        """Let a paused thread continue if its next chunk is needed now. Otherwise stay paused, or end the fetch."""
        fetch = self._fetch
        is_needed = fetch.next < fetch.stop
        is_upstream = self.candidate.kind is SourceKind.UPSTREAM
        if fetch.state is not FetchState.PAUSED or self._is_stopped:
            return
        # Only a transfer from upstream stays paused. A transfer from a peer would occupy one of its upload slots.
        if is_needed and fetch.is_ahead and is_upstream:
            self.is_replaceable = False
            if not fetch.demand.is_paced:  # The fetch may now lose its connection to a client that waits for one.
                fetch.demand.awaited = False
            fetch.host.start_queued()
            return
        if is_needed and is_upstream and time.monotonic() < self._due_at and fetch.must_give_way:
            return
        fetch.enter(FetchState.AT_UPSTREAM if is_upstream else FetchState.AT_NODE)
        if is_needed and not fetch.is_ahead:
            with suppress(OSError):  # No file can be opened. A client that needs the chunk gets that error.
                self.open()
                if (backlog := fetch.chunks.backlog()) is None:
                    self._may_go_on.set()
                else:
                    backlog.add_done_callback(lambda _: self._may_go_on.set())
                return
        fetch.end()

    def _collect(self) -> None:
        self._commit_complete()
        due_at = (round(self._loop.time() / COLLECT_SECONDS) + 1) * COLLECT_SECONDS
        self._timer = self._loop.call_at(due_at, self._collect)

    def _turn(self) -> None:
        if self._is_stopped:
            return
        self._commit_complete()
        self._fetch.passed(self, self._index - 1)
        self._begun_stop = self._index
        self._due_at = time.monotonic() + KEEP_ALIVE_SECONDS
        self._fetch.enter(FetchState.PAUSED)
        self.resume()

    def _commit_complete(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        try:
            while self._complete:
                fill, sink = self._complete.popleft()
                # SourceLied means that the blob was verified after the thread checked this chunk, and has other bytes
                # here.
                with closing(sink), suppress(SourceLied):
                    self._fetch.chunks.commit_chunk(self._fetch.content, fill, sink)
                if not self._is_stopped:  # A stopped fetch ends, or asks the next source for this chunk.
                    self._fetch.passed(self, fill.index)
        except BaseException:
            self._fetch.end()
            raise

    def stop(self) -> None:
        """Accept no more bytes, and wake the receiving thread if it is paused."""
        with self._lock:
            self._is_stopped = True
        self._may_go_on.set()
        for _, sink in self._begun:
            sink.close()

    def settle(self) -> None:
        """Stop the transfer after its response has ended, and commit the last complete chunks to the cache."""
        self.stop()
        self._commit_complete()

    # Called by the candidate's thread

    def expect_checksum(self, checksum: bytes) -> None:
        """Record the checksum of the next chunk. A peer sends one checksum for each chunk, in order."""
        self._checksums.append(checksum)

    def write(self, data: bytes | memoryview) -> None:
        """Take the next bytes, which may span several chunks. Raises Abandoned, SourceLied, SourceUnavailable."""
        rest = memoryview(data)
        if self.position + len(rest) > self.span.stop:
            raise SourceLied(f"sent more than the {len(self.span)} requested bytes")
        while rest:
            with self._lock:
                if self._is_stopped:
                    raise SourceUnavailable("an earlier chunk was wrong") if self.is_corrupt else Abandoned
                chunk_stop = self._entry.span(self._index).stop
                in_chunk = rest[: chunk_stop - self.position]
                rest = rest[chunk_stop - self.position :]
                self._put(in_chunk)
                if self.position == chunk_stop:
                    self._index += 1
                needs_turn = not self._begun and self.position == chunk_stop < self.span.stop
            if needs_turn:
                self._wait_for_turn()

    def _put(self, data: memoryview) -> None:
        """Write `data` to the current fill, except for bytes that the fill already has from another source.

        The bytes are dropped if there is no fill, because the chunk is skipped.
        """
        if not self._begun:
            self.position += len(data)
            return
        fill, sink = self._begun[0]
        if (nth := self._index - self._first) < len(self._checksums) and self._checksums[nth] not in sink.expected:
            sink.expect_checksum(self._checksums[nth])
        if missing := data[max(0, fill.position - self.position) :]:
            sink.write(missing)
        self.position += len(data)
        if self.position == fill.span.stop:
            try:
                fill.complete(sink)
            except SourceLied:
                self.is_corrupt = self._is_stopped = True
                raise
            self._complete.append(self._begun.popleft())
            if not fill.is_cached:  # The disk refuses chunks, and the rest of the batch would fill the memory.
                self._begun.clear()

    def _wait_for_turn(self) -> None:
        self._may_go_on.clear()
        self._loop.call_soon_threadsafe(self._turn)
        # Check for cancellation too: a cancelled transfer from upstream waits for this thread before `stop` is called.
        while not (self._is_stopped or self._may_go_on.wait(CHECK_SECONDS)):
            if (task := self._fetch.task) is None or task.cancelling():
                raise Abandoned
