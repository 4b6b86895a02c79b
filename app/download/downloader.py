"""Fetches missing chunks. All clients that wait for the same chunk share one fetch.

`Downloader` knows which range fetch (a download of consecutive chunks) will bring each missing chunk, and starts a
fetch if there is none. While a chunk arrives, clients read its bytes from an object called a *fill*. The package's
docstring explains how range fetches, fills and clients fit together.
"""

import asyncio
import logging
import math
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cachetools import TTLCache

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.location import same_access
from app.content.source import Content, Demand, SourceKind, SourceSelector, WaitCounters
from app.download import range_sizes
from app.download.background_priority import BackgroundPriority
from app.download.bandwidth_limit import BandwidthLimits
from app.download.cursors import Cursor, Cursors
from app.download.fetch import FetchContext, FetchCounter, is_unverifiable
from app.download.fetch_state import FetchState
from app.download.fill import Fill, FillSink
from app.download.host_queues import Hosts
from app.download.range_fetch import RangeFetch
from app.download.standalone_selector import next_in_order
from app.download.wait_cause import WaitCause, wait_of
from app.errors import ContentChanged, FetchDeferred, PeerdError, SourceLied, Unobtainable, anew, without_frames

log = logging.getLogger(__name__)

IN_MEMORY_CHUNKS = 16
"""Chunks that could not be written to disk are held in memory. To bound that memory, the oldest are dropped when there
are more than this many. A chunk that a client still needs is not dropped."""

IN_MEMORY_SECONDS = 10.0
"""A chunk that could not be written to disk is dropped from memory after this time, or later if a client still needs
it. The next read then fetches the chunk again and tries the disk, which may have room by then."""

SUSPECT_SECONDS = 60.0
"""For how many seconds a blob that failed digest verification is not fetched from peers with unverified copies.

One of those peers may have sent the wrong bytes.
"""

FAILED_SECONDS = 60.0
"""How long the error of a client's failed fetch is remembered, so that it is still known when the client retries."""

READ_AHEAD_CHUNKS = 32
"""The maximum read-ahead of a client, in chunks.

It matters for fetches that advance only as fast as their client reads, such as from an upstream that ignores `Range`.
The limit keeps their unread chunks from filling the cache.
"""

AHEAD_FETCHES = 4
"""The maximum number of concurrent range fetches for one client that reads in order."""

CLIENTS = 32
"""The number of concurrent clients that the cache's read-ahead space (1/4 of the cache) is divided among.

The fetches for one client are sized to fill `1/CLIENTS` of that space.
"""


@dataclass(frozen=True, slots=True)
class DownloadActivity:
    """How many bytes the fetches of one blob have received, and the counters of their delays."""

    received_bytes: int
    waits: WaitCounters


class Downloader:
    """Owns the node's range fetches and their fills (the objects from which clients read chunks as they arrive).

    `on_committed` is called for each complete chunk. `on_changed` is called when a fetch finds that upstream has
    another version of its file. `from_upstream` is called with each byte range that upstream has sent.
    """

    def __init__(
        self,
        cache: ChunkCache,
        selector: SourceSelector,
        *,
        tasks: Tasks,
        counter: FetchCounter,
        on_committed: Callable[[Content, Fill], None],
        on_changed: Callable[[Content], Awaitable[None]],
        from_upstream: Callable[[Content, ByteRange], None],
        limits: BandwidthLimits,
    ) -> None:
        suspects: TTLCache[ContentKey, None] = TTLCache(math.inf, SUSPECT_SECONDS, cache.clock)
        background = BackgroundPriority(time.monotonic)
        self.context = FetchContext(selector, limits, Hosts(), background, counter, from_upstream, suspects)
        self.cursors = Cursors(cache)
        self._cache = cache
        self._tasks = tasks
        self._fetches: dict[Entry, list[RangeFetch]] = {}
        self._fills: dict[Entry, dict[int, Fill]] = {}
        self._in_memory: dict[tuple[Entry, int], Fill] = {}
        self._ended_limit_seconds: weakref.WeakKeyDictionary[Entry, float] = weakref.WeakKeyDictionary()
        self._failed: TTLCache[ContentKey, PeerdError] = TTLCache(math.inf, FAILED_SECONDS, cache.clock)
        self._on_committed = on_committed
        self._on_changed = on_changed

    def __len__(self) -> int:
        return sum(map(len, self._fills.values()))

    # For clients and the prefetcher

    def join(self, content: Content, entry: Entry, index: int, demand: Demand | None = None) -> Fill:
        """Return the fill of chunk `index`, and start a range fetch if no running fetch will bring the chunk soon.

        `demand` says who needs the chunk and how urgently. None means that a client is waiting, and needs only this
        chunk. Raises OSError.
        """
        demand = demand or Demand(awaited=True)
        if (fill := self.in_memory(entry, index)) is not None:
            return fill
        fetch = self._fetch_of(entry, index)
        if fetch is not None and not fetch.is_near(index, is_small_read=demand.until <= index + 1):
            fetch.shorten(index)
            fetch = self._fetch_of(entry, index)
        if fetch is None:
            return self._start(content, entry, index, demand).fill
        fetch.raise_priority(index, awaited=demand.awaited)
        return self._fill(fetch.content, entry, index)

    def look_ahead(self, cursor: Cursor, index: int, *, is_prefetched: bool) -> None:
        """Move a client's cursor to chunk `index`, and start or extend the range fetches for the chunks after it."""
        content = cursor.content
        entry = cursor.entry
        stop = cursor.stop
        has_room = self.has_room(entry)
        cursor.index = index
        read_ahead = self.cursors.read_ahead(cursor, READ_AHEAD_CHUNKS)
        if self._is_refused(entry):
            read_ahead = min(read_ahead, max(1, (IN_MEMORY_CHUNKS - self._needed_in_memory()) // 2))
        # If the prefetcher starts the later fetches, only the client's current chunk is needed here.
        is_passive = is_prefetched and has_room
        fetches = 1 if is_passive else min(AHEAD_FETCHES, read_ahead)
        length = max(1, self._cache.chunks_ahead(stop * CLIENTS * fetches) // (CLIENTS * fetches)) if has_room else 1
        reach = stop if is_prefetched else min(stop, index + max(read_ahead, (fetches + 1) * length - 1))
        # Never shrink the reach: running fetches still bring the chunks that were allowed earlier.
        cursor.reach = max(cursor.reach, reach)
        self._extend_fetches(cursor, read_ahead)
        position = index
        while fetches and position < min(stop, index + 1 if is_passive else index + fetches * length):
            if entry.has(position) or (entry, position) in self._in_memory:
                position += 1
                continue
            if (fetch := self._fetch_of(entry, position)) is None:
                # After a signature has expired, only a response that has begun can bring the rest.
                is_paced = content.may_expire and not is_passive
                # Chunks beyond the reach are not pinned, and could be evicted before the client gets to them.
                is_paced |= _opened_chunks(content, entry, position) > cursor.reach
                until = stop if is_passive or is_paced else min(stop, position + length)
                fetch = self._start(content, entry, position, Demand(awaited=True, until=until, is_paced=is_paced))
                fetch.need(index + read_ahead - 1)
            position = fetch.stop
            fetches -= 1

    def _extend_fetches(self, cursor: Cursor, read_ahead: int) -> None:
        """Let the range fetches ahead of a client continue to the end of the client's read-ahead.

        The read-ahead shrinks when the cache fills up, so some fetches may already be past its end. Pausing them
        completely would make upstream close their connections. Instead, they take turns to receive one chunk for every
        two chunks that the client reads.
        """
        fetches = [fetch for fetch in self._fetches.get(cursor.entry, ()) if cursor.index <= fetch.next]
        beyond = [
            fetch for fetch in fetches if fetch.next > cursor.index + read_ahead and fetch.next - 1 in cursor.pinned
        ]
        for fetch in fetches:
            fetch.need(cursor.index + read_ahead - 1)
        if beyond and cursor.index % 2 and self._needed_in_memory() < IN_MEMORY_CHUNKS:
            fetch = beyond[cursor.index // 2 % len(beyond)]
            cursor.reach = max(cursor.reach, fetch.next + 1)
            fetch.need(fetch.next)

    def backlog(self) -> asyncio.Task[None] | None:
        """Return the cache's eviction task if chunks must wait for that task to make room, and otherwise None."""
        return self._cache.backlog

    def has_room(self, entry: Entry) -> bool:
        """Return whether chunks of this entry may be fetched beyond the read-ahead of its clients."""
        return self.cursors.has_room(entry) and not self._is_refused(entry)

    def retry_fill(self, content: Content, fill: Fill, until: int = 0) -> Fill:
        """Fetch a chunk again after `fill` has failed, and return the new fill, or raise the error of the failed fill.

        The chunk is fetched again in two cases:

        - The failed fetch was only postponed (FetchDeferred).
        - The failed fetch used another client's credential, so this client may still succeed.

        The new fetch may also bring the following chunks, up to but not including chunk `until`.
        """
        if fill.error is not None and not isinstance(fill.error, FetchDeferred):
            if same_access(fill.location, content.location):
                # A fetch that could not ask upstream must not renew the record of an earlier failure.
                if content.location is not None or content.key not in self._failed:
                    self._failed[content.key] = fill.error
                raise anew(fill.error)
            log.debug("chunk %d of %s is requested again with other credentials", fill.index, content.key)
        return self.join(content, fill.entry, fill.index, Demand(awaited=True, until=until))

    async def wait_for_chunk(self, content: Content, entry: Entry, index: int) -> Fill:
        """Wait until chunk `index` is complete, and return its fill. Raises the fetch's error as `retry_fill` does."""
        fill = self.join(content, entry, index)
        while True:
            await fill.wait_beyond(fill.span.stop)
            if fill.done or entry.has(index):
                return fill
            fill = self.retry_fill(content, fill)

    async def fetch_ended(self, fill: Fill) -> None:
        """Wait until a fill has ended. If a range fetch began with this fill, wait until that fetch has ended too."""
        for fetch in self._fetches.get(fill.entry, ()):
            if fetch.fill is fill and fetch.task is not None:
                await asyncio.wait([fetch.task])
                break
        await fill.ended()

    async def any_fetch_ended(self, entry: Entry) -> Fill:
        """Wait until any range fetch of the entry has ended, and return the `Fill` of that fetch's first chunk.

        The entry must have at least one range fetch.
        """
        fetches = {fetch.task: fetch for fetch in self._fetches[entry] if fetch.task is not None}
        ended, _ = await asyncio.wait(fetches, return_when=asyncio.FIRST_COMPLETED)
        return fetches[ended.pop()].fill

    async def at_rest(self, entry: Entry) -> None:
        """Wait until all current fills of this entry have ended.

        A client can receive the last byte of a chunk shortly before the chunk is cached. So the end of a read alone
        does not mean that its chunks are cached.
        """
        for fill in list(self._fills.get(entry, {}).values()):
            await fill.ended()

    def in_memory(self, entry: Entry, index: int) -> Fill | None:
        """Return the fill of this chunk if the disk refused the chunk and it is still in memory; otherwise None."""
        return self._in_memory.get((entry, index))

    def pending(self, entry: Entry) -> int:
        """Return the chunks that running fetches will bring, as an integer with bit i set for chunk i.

        Some fetches pause when they get ahead of their client. The chunks after such a pause are not included.
        """
        bits = 0
        for fetch in self._fetches.get(entry, ()):
            stop = min(fetch.stop, max(fetch.wanted, fetch.next) + 1) if fetch.demand.is_paced else fetch.stop
            bits |= _bit_set(fetch.next, stop)
        return bits

    def is_fetching(self, entry: Entry) -> bool:
        """Return whether the entry has a range fetch."""
        return entry in self._fetches

    def streams(self, entry: Entry) -> list[RangeFetch]:
        """Return the fetches that download the entry's whole file, because upstream ignores `Range`."""
        return [fetch for fetch in self._fetches.get(entry, ()) if fetch.is_stream]

    def received_bytes(self, entry: Entry) -> int:
        """Return how many bytes of the entry have arrived, including incomplete chunks and fragments."""
        in_flight = sum(fill.position - fill.span.start for fill in self._fills.get(entry, {}).values())
        in_fragments = 0 if entry.fragments is None else entry.fragments.received_bytes
        return entry.held_bytes + entry.dropped_bytes + in_flight + in_fragments

    def limit_seconds(self, entry: Entry) -> float:
        """Return the sum of the seconds that the entry's fetches have waited for bandwidth limits."""
        demands = [fetch.demand for fetch in self._fetches.get(entry, ())]
        if entry.fragments is not None:
            demands += entry.fragments.demands
        return self._ended_limit_seconds.get(entry, 0.0) + sum(demand.waits.limit_seconds for demand in demands)

    def activity(self, entry: Entry) -> DownloadActivity:
        """Return a value that changes as long as the entry's download is making progress or is merely delayed.

        Do not send the value to peers. It also changes while this node waits for a peer, so two nodes that wait for
        each other would both seem active, and would wait forever.
        """
        awaited = [fetch.demand.waits for fetch in self._fetches.get(entry, ()) if fetch.demand.awaited]
        waits = WaitCounters(
            limit_seconds=self.limit_seconds(entry),
            overdue_seconds=sum(one.overdue_seconds for one in awaited),
            replies=sum(one.replies for one in awaited),
        )
        return DownloadActivity(self.received_bytes(entry), waits)

    def wait_of(self, entry: Entry) -> WaitCause | None:
        """Return what the entry's download is waiting for, such as a peer or a bandwidth limit.

        The result describes the lowest chunk that a client waits for. It is None if there is no such chunk, or if
        `wait_cause.wait_of` finds no cause.
        """
        awaited = (fill for fill in self._fills.get(entry, {}).values() if fill.waiting)
        fill = min(awaited, key=lambda one: one.index, default=None)
        fetch = None if fill is None else self._fetch_of(entry, fill.index)
        return None if fill is None or fetch is None else wait_of(fill, fetch, self.context.limits)

    def is_stalled(self, entry: Entry, index: int, seconds: float) -> bool:
        """Return whether chunk `index` may never arrive.

        The result is True if a client's fetch of the blob has failed recently, or if the current source has sent no
        byte of the chunk for `seconds`. The following delays do not count:

        - Time spent at earlier peers that were busy. If no peer makes progress, the fetch turns to upstream by itself.
        - Any delay of a fetch that has had to wait for a bandwidth limit.
        """
        if entry.meta.key in self._failed:
            return True
        fetch = self._fetch_of(entry, index)
        if fetch is None or fetch.is_writing or fetch.demand.waits.limit_seconds:
            return False
        return fetch.source_seconds >= seconds

    def recent_failure(self, key: ContentKey) -> PeerdError | None:
        """Return the error with which a client's fetch of this content failed within FAILED_SECONDS, if any."""
        return self._failed.get(key)

    def suspect(self, key: ContentKey) -> None:
        """Record that peers may have sent wrong bytes for this content, so that it is fetched elsewhere for a while."""
        self.context.suspects[key] = None

    def is_suspect(self, key: ContentKey) -> bool:
        """Return whether peers have recently been suspected of sending wrong bytes for this content."""
        return key in self.context.suspects

    # For other nodes

    def is_coming(self, entry: Entry, index: int) -> bool:
        """Return whether this node has requested the chunk, or is about to."""
        fetch = self._fetch_of(entry, index)
        if (
            fetch is None
            or fetch.state is FetchState.GIVING_WAY
            or self.context.limits.download.is_waiting(fetch.demand)
        ):
            return False
        return index == fetch.first or fetch.is_in_progress

    def has_source(self, entry: Entry, index: int) -> bool:
        """Return whether this node will get the chunk without waiting for another node's fetch."""
        return (fetch := self._fetch_of(entry, index)) is not None and fetch.has_source

    def promise_to_peer(self, entry: Entry, index: int, *, awaited: bool = False) -> bool:
        """Return whether a peer that asks for this chunk should wait for this node's fetch of it.

        If the result is True, the fetch also becomes urgent.

        `awaited` says that the peer has a client waiting for the chunk. In that case, if the fetch will not reach the
        chunk soon, the fetch is cut off before the chunk and the result is False. The peer then gets the chunk
        elsewhere.
        """
        fetch = self._fetch_of(entry, index)
        if fetch is None or not self.is_coming(entry, index):
            return False
        if awaited and not fetch.is_near(index):
            fetch.shorten(index)  # The other node fetches it.
            return False
        fetch.raise_priority(min(index, fetch.next), awaited=awaited, is_for_peer=True)
        return True

    async def arrival(self, entry: Entry, index: int, seconds: float) -> None:
        """Wait at most `seconds` for a chunk that this node is fetching, so that it can be passed on to a peer.

        Return at once unless the fetch has sent its request to upstream, or is already receiving bytes.
        """
        if (fetch := self._fetch_of(entry, index)) is not None and fetch.is_in_progress:
            with suppress(OSError):  # TimeoutError is an OSError too.
                async with asyncio.timeout(seconds):
                    await self._fill(fetch.content, entry, index).ended()

    # Range fetches

    def _fetch_of(self, entry: Entry, index: int) -> RangeFetch | None:
        """Return the range fetch that will bring a chunk, if any.

        A stream (a fetch of the whole file) is returned only if no other fetch plans to bring the chunk.
        """
        fetches = [fetch for fetch in self._fetches.get(entry, ()) if fetch.next <= index < fetch.stop]
        return max(fetches, key=lambda fetch: (not fetch.is_stream, fetch.next, fetch.is_writing), default=None)

    def _start(self, content: Content, entry: Entry, index: int, demand: Demand) -> RangeFetch:
        opened = _opened_chunks(content, entry, index)
        demand.until = opened or self._plan(content, entry, index, demand.until, is_paced=demand.is_paced)
        demand.own_chunks = lambda: entry.bits
        demand.is_background = partial(self.cursors.is_background, content, entry)
        demand.has_local_client = partial(self.cursors.has_local_client, entry)
        fetch = RangeFetch(self.context, self, content, self._fill(content, entry, index), demand)
        self._fetches.setdefault(entry, []).append(fetch)
        fetch.task = self._tasks.create_task(self._drive(fetch), name=f"fetch {content.key} {index}")
        # Clean up in a callback, because the task may be cancelled before it begins.
        fetch.task.add_done_callback(lambda _: self._remove(fetch))
        return fetch

    def _plan(self, content: Content, entry: Entry, index: int, until: int, *, is_paced: bool) -> int:
        """Return the index before which a new range fetch from chunk `index` should end.

        The fetch includes at least chunk `index`. It ends at `until`, at its maximum size (`range_sizes`), or before
        the first chunk that:

        - is cached,
        - is planned by another fetch,
        - is partly in memory already (fragments), or
        - must not come from a peer (`is_unverifiable`).
        """
        if until <= index + 1:
            return index + 1
        meta = entry.meta
        if self.context.selector.others(content):
            until = min(until, range_sizes.shard_of(index, meta.size, meta.chunk_size).stop)
        elif not is_paced:
            until = min(until, index + self._length_if_alone(content, entry))
        until = min(until, index + 1 + self.context.limits.overdraft() // meta.chunk_size, meta.chunks)
        taken = entry.bits | self.pending(entry)
        if taken >> (index + 1):
            until = min(until, next_in_order(taken, index + 1))
        if not (entry.fragments or entry.verified):
            return until
        for other in range(index + 1, until):
            if is_unverifiable(entry, other) or (
                entry.fragments is not None and any(entry.fragments.within(entry.span(other)))
            ):
                return other
        return until

    def _length_if_alone(self, content: Content, entry: Entry) -> int:
        """Return the maximum number of chunks in a range fetch, if no other node fetches the blob."""
        meta = entry.meta
        length = range_sizes.length_if_alone(meta.size, meta.chunk_size, may_expire=content.may_expire)
        if self.context.selector.is_whole_nearby(content):
            length = max(length, range_sizes.NEARBY_CHUNKS)
        if self._cache.transit.is_pulled(entry):
            return min(length, max(1, range_sizes.PULLED_RANGE_BYTES_MAX // meta.chunk_size))
        return length if content.may_expire else min(length, range_sizes.within_lead(self._cache.memory_chunks))

    def _is_refused(self, entry: Entry) -> bool:
        """Return whether the disk has recently refused a chunk of this entry."""
        return any(of is entry for of, _ in self._in_memory)

    def _needed_in_memory(self) -> int:
        return sum(1 for entry, index in self._in_memory if self.cursors.is_pinned(entry, index))

    async def _drive(self, fetch: RangeFetch) -> None:
        try:
            await fetch.run()
        except FetchDeferred as error:
            self._remove(fetch, error)
        except PeerdError as error:
            if isinstance(error, ContentChanged):
                await self._on_changed(fetch.content)
            self._fail(fetch.fill, error)

    def _remove(self, fetch: RangeFetch, reason: FetchDeferred | None = None) -> None:
        entry = fetch.entry
        if fetch.task is None:
            return
        fetch.task = None
        # Only a bug or a shutdown ends a fetch in this way with its fill still open.
        if reason is None and fetch.state is not FetchState.ENDED:
            self._fail(fetch.fill, Unobtainable(f"the fetch of chunk {fetch.first} of {fetch.content.key} was aborted"))
        if seconds := fetch.demand.waits.limit_seconds:
            self._ended_limit_seconds[entry] = self._ended_limit_seconds.get(entry, 0.0) + seconds
        self._fetches[entry].remove(fetch)
        if not self._fetches[entry]:
            del self._fetches[entry]
        self.end_unplanned_fills(entry, reason)

    def end_unplanned_fills(self, entry: Entry, reason: FetchDeferred | None = None) -> None:
        """Fail the entry's incomplete chunks that no fetch will complete, so that their clients start new fetches."""
        planned = 0
        for fetch in self._fetches.get(entry, ()):
            planned |= _bit_set(fetch.next, fetch.stop)
        for index, fill in list(self._fills.get(entry, {}).items()):
            if not planned >> index & 1:
                self._fail(fill, reason or FetchDeferred(f"the run ended before chunk {index}"))

    def check_clients(self, fetch: RangeFetch) -> None:
        """Adjust `fetch` so that no client waits for a chunk that the fetch will not reach soon.

        End the fetch if it is paused and no client will make it continue.
        """
        fills = self._fills.get(fetch.entry, {}).values()
        awaited = [fill.index for fill in fills if fill.waiting and self._fetch_of(fetch.entry, fill.index) is fetch]
        fetch.shorten(min((index for index in awaited if not fetch.is_near(index)), default=fetch.stop))
        if furthest := max((index for index in awaited if index < fetch.stop), default=0):
            fetch.need(furthest)  # A stream inherits the chunks of range fetches that have ended.
        is_wanted = fetch.demand.is_paced or any(
            one.index <= fetch.next < one.stop for one in self.cursors.of(fetch.entry)
        )
        if fetch.is_ahead and not is_wanted:  # The fetch is paused, and no client will make it continue.
            fetch.end()

    # Fills

    def claim(self, fetch: RangeFetch, index: int) -> Fill | None:
        """Return the `Fill` to which `fetch` should write chunk `index`, or None if it must skip the chunk.

        A chunk is skipped if another fetch is writing it, or if the node already has it and it is not the fetch's first
        chunk. Raises OSError.
        """
        entry = fetch.entry
        if index != fetch.first and (entry.has(index) or (entry, index) in self._in_memory):
            return None
        others = [other for other in self._fetches[entry] if other is not fetch and other.next <= index < other.stop]
        if any(index in other.writing for other in others):
            return None
        # A stream takes the chunk over from a fetch that still waits for it. If the stream skipped the chunk, that
        # fetch would have to receive the file from the beginning again.
        for other in others:
            if fetch.is_stream and other.next == index:
                other.leave_to(fetch)
        return self._fill(fetch.content, entry, index)

    def _fill(self, content: Content, entry: Entry, index: int) -> Fill:
        if (known := self._fills.get(entry, {}).get(index)) is not None:
            return known
        self._cache.clear_place(entry, index)
        self._cache.transit.place(entry, index)
        fill = Fill(entry, index, location=content.location, loop=asyncio.get_running_loop())
        entry.pin(index, index + 1)
        self.cursors.pin(entry, index)
        self._cache.reserve(len(fill.span))
        self._fills.setdefault(entry, {})[index] = fill
        return fill

    def _fail(self, fill: Fill, error: PeerdError) -> None:
        if not fill.has_ended:
            fill.fail(without_frames(anew(error)))
            self._ended(fill)

    def _ended(self, fill: Fill) -> None:
        """Remove a fill that has ended, and unpin its chunk.

        If the chunk was cached, the cache may evict it at once.
        """
        entry = fill.entry
        index = fill.index
        del self._fills[entry][index]
        if not self._fills[entry]:
            del self._fills[entry]
        entry.unpin(index, index + 1)
        if not entry.has(index) and (left := fill.left_in_file()) is not None:
            self._cache.leave(entry, index, *left)
        if not (entry.has(index) or index in entry.begun):
            entry.elsewhere.pop(index, None)
        self._cache.release(len(fill.span))

    def commit_chunk(self, content: Content, fill: Fill, sink: FillSink) -> None:
        """Cache a chunk after its last byte. Raises SourceLied if it is wrong, or SourceUnavailable if incomplete."""
        if fill.has_ended:
            return
        try:
            checksum = fill.complete(sink)
        except SourceLied:
            self.context.counter.was_corrupt(fill.kind)
            raise
        self._supersede_fragments(content, fill)
        if fill.is_cached:
            self._cache.commit(fill.entry, fill.index, checksum)
            if not fill.was_read:
                fill.entry.came_from(fill.index, fill.kind)
        else:
            self._hold_in_memory(fill, checksum)
        fill.finish()
        self._ended(fill)
        self._on_committed(content, fill)

    def _hold_in_memory(self, fill: Fill, checksum: bytes) -> None:
        """Hold a chunk in memory because it could not be written to disk.

        If more than IN_MEMORY_CHUNKS are held, drop the oldest chunks that no client needs.
        """
        entry = fill.entry
        self.context.counter.was_not_cached()
        entry.record_checksum(fill.index, checksum)
        entry.dropped_bytes += len(fill.span)  # So that it is not prefetched again.
        if not self._is_refused(entry):
            for fetch in self._fetches.get(entry, ()):
                fetch.give_up_read_ahead()  # The read-ahead was sized for the disk, not for memory.
        self._in_memory[entry, fill.index] = fill
        asyncio.get_running_loop().call_later(IN_MEMORY_SECONDS, self._expire, weakref.ref(fill))
        unneeded = [key for key in self._in_memory if not self.cursors.is_pinned(*key)]
        for key in unneeded[: max(0, len(self._in_memory) - IN_MEMORY_CHUNKS)]:
            del self._in_memory[key]

    def _supersede_fragments(self, content: Content, fill: Fill) -> None:
        """Replace the fragments of a chunk (bytes that were fetched early for small reads) with the complete chunk.

        The fragments are compared with the chunk, because clients may have received them and digest verification does
        not cover them. If they differ, peers are suspected of sending wrong bytes for this blob.
        """
        entry = fill.entry
        with suppress(OSError):
            if entry.fragments is None or entry.fragments.supersede(
                fill.slice(fill.span.start, fill.span.stop), fill.span
            ):
                return
            log.warning("two sources sent different bytes of chunk %d of %s", fill.index, content.key)
            self.context.counter.was_corrupt(SourceKind.PEER)
            self.suspect(content.key)
            entry.fragments = None

    def _expire(self, reference: weakref.ref[Fill]) -> None:
        fill = reference()  # The reference is weak, so that the timer does not hold a dropped chunk in memory.
        if fill is None or self.in_memory(fill.entry, fill.index) is not fill:  # It may have been fetched again since.
            return
        if self.cursors.is_pinned(fill.entry, fill.index):
            asyncio.get_running_loop().call_later(IN_MEMORY_SECONDS, self._expire, reference)
        else:
            del self._in_memory[fill.entry, fill.index]


def _opened_chunks(content: Content, entry: Entry, index: int) -> int:
    """Return how many whole chunks a fetch from chunk `index` takes over from the response to the access check."""
    count = 0 if index else content.opened_bytes
    return entry.meta.chunks if count == content.size else count // entry.meta.chunk_size


def _bit_set(start: int, stop: int) -> int:
    """Return an integer with the bits from `start` up to `stop` set, one for each of these chunks."""
    return (1 << max(start, stop)) - (1 << start)
