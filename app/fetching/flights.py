"""Fetches chunks, each only once however many clients wait for it.

`Flights` knows which chunks are being fetched. If a source fails, it continues with the next one at the same byte until
the chunk is complete. A fetch belongs to the task group of `Flights`, not to its first client: clients can disconnect
without ending it.

A fetch waits for the node's download limit before it asks anybody, so it has no lease meanwhile. It waits for the
cluster's limit before each request to upstream, and keeps its lease, because no other node would be faster.
"""

import asyncio
import logging
import math
import time
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from typing import Protocol

from cachetools import FIFOCache, TTLCache

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.location import same_access
from app.content.source import Asker, Content, Offer, SourceKind, Want
from app.errors import (
    ContentChanged,
    ContentError,
    NotNow,
    PeerdError,
    RangesUnsupported,
    SourceError,
    SourceLied,
    SourceUnavailable,
    Unobtainable,
    UpstreamError,
    anew,
    without_frames,
)
from app.fetching import runs
from app.fetching.fill import Fill, FillSink
from app.fetching.limit import Limit, Limits, no_limits
from app.fetching.sequential import AHEAD_CHUNKS, Stream

log = logging.getLogger(__name__)

ASIDE_CHUNKS = 16
"""How many chunks that the disk refused are held in memory for other clients that need them shortly afterwards."""

ASIDE_SECONDS = 10.0
"""How long they are held. Then the disk is tried again, which may have room by then."""

SUSPECT_SECONDS = 60.0
"""How long peers are not asked for a blob after its hash did not match its digest."""

GAPS_MAX = 3
"""With more gaps between the parts of a chunk, one request to upstream for all of it is quicker than one for each
gap."""

UNWATCHED_ATTEMPTS_MAX = 256
"""How many requests are sent to upstream for a chunk that no client waits for. Without a limit, an upstream that sends
one byte and closes would be asked a million times. Peers do not count: a lease holder asks them again and again."""


class Unwatched(NotNow):
    """Upstream did not complete a chunk in UNWATCHED_ATTEMPTS_MAX requests, and no client waits for it."""


class Tally(Protocol):
    """Counts the results of fetches by the kind of source."""

    def came_in(self, kind: SourceKind, count: int) -> None:
        """`count` bytes were received, whether or not their chunk was completed."""

    def source_answered(self, kind: SourceKind, count: int, seconds: float) -> None:
        """A source sent `count` bytes in `seconds`."""

    def was_corrupt(self, kind: SourceKind) -> None:
        """A chunk had the wrong checksum."""

    def was_not_kept(self) -> None:
        """The disk refused a chunk."""


class Flights:
    """The chunks in flight, each with one fetch.

    `on_committed` is called for each complete chunk, `on_changed` if upstream has another version of a file.
    """

    def __init__(
        self,
        cache: ChunkCache,
        asker: Asker,
        *,
        tasks: Tasks,
        tally: Tally,
        on_committed: Callable[[Content, Fill], None],
        on_changed: Callable[[Content], Awaitable[None]],
        from_upstream: Callable[[Content, ByteRange], None] = lambda _content, _span: None,
        limits: Limits | None = None,
    ) -> None:
        self._limits = limits or no_limits(tasks)
        self._queued: dict[Fill, Stream | None] = {}
        self._cache = cache
        self._asker = asker
        self._tasks = tasks
        self._tally = tally
        self._from_upstream = from_upstream
        self._fills: dict[tuple[Entry, int], Fill] = {}
        self._drives: dict[Fill, asyncio.Task[None]] = {}
        self._pending: dict[Entry, int] = {}
        self._aside: FIFOCache[tuple[Entry, int], Fill] = FIFOCache(ASIDE_CHUNKS)
        self._streams: dict[Entry, list[Stream]] = {}
        self._run_lengths: weakref.WeakKeyDictionary[Entry, runs.Length] = weakref.WeakKeyDictionary()
        self._suspects: TTLCache[ContentKey, None] = TTLCache(math.inf, SUSPECT_SECONDS, cache.clock)
        self._on_committed = on_committed
        self._on_changed = on_changed

    def __len__(self) -> int:
        return len(self._fills)

    def join(self, content: Content, entry: Entry, index: int, *, awaited: bool = True, until: int = 0) -> Fill:
        """The fetch of chunk `index`, started if there is none.

        It becomes more urgent if `awaited`: a client waits for it. See `Want` for `until`.
        """
        known = self._fills.get((entry, index))
        if known is not None:
            known.want.awaited |= awaited
            return known
        if (aside := self.aside(entry, index)) is not None:
            return aside
        fill = self._begin(content, entry, index, Want(awaited, until=until))
        self._drives[fill] = self._tasks.create_task(self._drive(content, fill), name=f"fetch {content.key} {index}")
        return fill

    async def run_ended(self, fill: Fill) -> None:
        """Wait for the end of a fetch, and of the run that it leads."""
        if (drive := self._drives.get(fill)) is not None:
            await asyncio.wait([drive])
        await fill.ended()

    def run_length(self, entry: Entry) -> int:
        """How many chunks the next request for this entry may have.

        0 if the last source allowed no run at all, which usually means that other nodes fetch the blob too.
        """
        length = self._run_lengths.get(entry)
        return 0 if length is None else length.chunks

    def aside(self, entry: Entry, index: int) -> Fill | None:
        """A recently received chunk that the disk refused, if there is one."""
        return self._aside.get((entry, index))

    def again(self, content: Content, fill: Fill) -> Fill:
        """Fetch a chunk again whose fetch failed, if the failure does not apply to this client.

        That is the case if no client waited for the chunk, or if it was requested with another client's credentials,
        whose refusal says nothing about ours. Otherwise raises the error of the failed fetch.
        """
        if fill.error is not None and not isinstance(fill.error, NotNow):
            if same_access(fill.location, content.location):
                raise anew(fill.error)
            log.debug("chunk %d of %s is requested again with other credentials", fill.index, content.key)
        return self.join(content, fill.entry, fill.index)

    def _begin(self, content: Content, entry: Entry, index: int, want: Want) -> Fill:
        self._cache.clear_place(entry, index)
        fill = Fill(entry, index, want, location=content.location, loop=asyncio.get_running_loop())
        entry.pin(index, index + 1)
        self._cache.reserve(len(fill.span))
        self._fills[entry, index] = fill
        self._pending[entry] = self._pending.get(entry, 0) | 1 << index
        return fill

    async def landed(self, content: Content, entry: Entry, index: int) -> Fill:
        """Wait until the chunk is complete. Raises the error of a fetch that a client waited for."""
        fill = self.join(content, entry, index)
        while True:
            await fill.wait_beyond(fill.span.stop)
            if fill.done or entry.has(index):
                return fill
            fill = self.again(content, fill)

    async def at_rest(self, entry: Entry) -> None:
        """Wait for all current fetches of this entry to end.

        A client can receive the last byte of a chunk shortly before the chunk is cached.
        """
        for fill in [fill for (of, _), fill in self._fills.items() if of is entry]:
            await fill.ended()

    def pending(self, entry: Entry) -> int:
        """A bit set of the chunks that are being fetched: bit i for chunk i."""
        return self._pending.get(entry, 0)

    def promise(self, entry: Entry, index: int) -> bool:
        """Whether another node that asks for this chunk should wait for this node's fetch, which is then urgent."""
        fill = self._fills.get((entry, index))
        if fill is None or self._limits.download.is_waiting(fill.want):
            return False
        fill.want.asked_for = True
        return True

    def _ended(self, fill: Fill) -> None:
        """Remove an ended fetch. Its chunk is now in the cache, which may evict it at once."""
        entry, index = fill.entry, fill.index
        if self._fills.get((entry, index)) is not fill:
            return
        del self._fills[entry, index]
        entry.unpin(index, index + 1)
        if not entry.has(index) and (left := fill.left_in_file()) is not None:
            entry.leave(index, *left, self._cache.clock())
        self._cache.release(len(fill.span))
        if not (pending := self._pending[entry] & ~(1 << index)):
            del self._pending[entry]
        else:
            self._pending[entry] = pending

    def received(self, entry: Entry) -> int:
        """A number that grows whenever anything of this entry is received, or waits for a limit."""
        fills = (fill for (of, _), fill in self._fills.items() if of is entry)
        in_flight = sum(fill.position - fill.span.start + fill.want.ticks for fill in fills)
        streams = sum(stream.urgency.ticks for stream in self._streams.get(entry, ()))
        parts = 0 if entry.parts is None else entry.parts.progress()
        return entry.held_bytes + entry.dropped_bytes + in_flight + streams + parts

    def progress(self, entry: Entry) -> int:
        """Like `received`, but also grows when another node receives a chunk that a client of this node waits for.

        Not for other nodes: two nodes that wait for each other would report progress to each other forever.
        """
        wants = (fill.want for (of, _), fill in self._fills.items() if of is entry)
        return self.received(entry) + sum(want.elsewhere for want in wants if want.awaited)

    def suspect(self, key: ContentKey) -> None:
        """Ask only upstream for this content for a while, because data from peers may have failed verification."""
        self._suspects[key] = None

    def is_suspect(self, key: ContentKey) -> bool:
        """Whether peers must not be asked for this content now."""
        return key in self._suspects

    def _offers(self, content: Content, fill: Fill) -> Iterator[Offer]:
        suspect = _is_lost(fill.entry, fill.index) or self.is_suspect(content.key)
        attempts = 0
        for offer in self._asker.offers(content, fill.index, fill.want):
            attempts += offer.kind is SourceKind.UPSTREAM
            if attempts > UNWATCHED_ATTEMPTS_MAX and not fill.waiting:
                raise Unwatched(f"no client waits for chunk {fill.index}, and upstream did not complete it")
            if not (suspect and offer.kind is SourceKind.PEER):
                yield offer

    async def _drive(self, content: Content, fill: Fill, stream: Stream | None = None) -> None:
        """Try one offer after another until the chunk is complete. With a `stream`, wait for that first."""
        problems: list[PeerdError] = []
        try:
            stream = stream or await self._wait_for_download(content, fill)
            if stream is not None:
                try:
                    await stream.reach(fill)
                except PeerdError as error:
                    problems.append(without_frames(error))
                else:
                    return
            # A client that is sending the first bytes of the chunk does not wait now, but needs the rest, unless it has
            # left.
            is_needed = stream is None or fill.waiting or (fill.want.awaited and fill.entry.readers)
            for offer in self._offers(content, fill) if is_needed else ():
                try:
                    await self._attempt(offer, content, fill)
                except (SourceError, UpstreamError, ContentError) as error:
                    log.debug("chunk %d of %s from %s: %s", fill.index, content.key, offer.name, error)
                    problems.append(without_frames(error))
                    if isinstance(error, ContentChanged | NotNow):
                        break
                if fill.done:
                    return
            fill.fail(await self._final_error(problems, content, fill.index))
        except NotNow as error:
            fill.fail(without_frames(error))
        except BaseException:
            fill.fail(Unobtainable(f"the fetch of chunk {fill.index} of {content.key} was aborted"))
            raise
        finally:
            self._drives.pop(fill, None)
            self._limits.release(fill.want)
            self._ended(fill)

    async def _wait_for_download(self, content: Content, fill: Fill) -> Stream | None:
        """`_wait_for` the download limit, unless the chunk is on this node. Its best source may change meanwhile."""
        if self._limits.download.rate is None:
            return None
        best = next(self._offers(content, fill), None)
        if best is None or best.kind is SourceKind.CONTAINERD:
            return None
        return await self._wait_for(self._limits.download, fill)

    async def _wait_for(self, limit: Limit, fill: Fill) -> Stream | None:
        """Wait until the rest of a chunk may be requested.

        Returns a stream that has taken it over meanwhile (`_claim`).
        """
        self._queued[fill] = None
        try:
            await limit.hold(fill.missing_bytes, fill.want)
            return self._queued[fill]
        finally:
            del self._queued[fill]

    async def _final_error(self, problems: Sequence[PeerdError], content: Content, index: int) -> PeerdError:
        """The error to report to clients that wait for a chunk. Calls `on_changed` if upstream has another version."""
        error = _most_informative(problems, content, index)
        if isinstance(error, ContentChanged):
            await self._on_changed(content)
        return error

    async def _attempt(self, offer: Offer, content: Content, fill: Fill) -> None:
        """Fetch the missing bytes of a chunk from one offer, with the next chunks if it sends a run, and cache them."""
        is_upstream = offer.kind is SourceKind.UPSTREAM
        if is_upstream and (stream := await self._wait_for(self._limits.upstream, fill)) is not None:
            await stream.reach(fill)
            return
        try:
            if is_upstream:
                await self._fetch_around_parts(offer, content, fill)
            if fill.missing_bytes:
                await self._fetch_run(offer, content, fill, fill.remaining())
            if not fill.done:
                self._land(content, fill, fill.sink(offer))
        except RangesUnsupported:
            self._limits.release(fill.want)  # The stream waits for the limits itself.
            await self._stream(offer, content, fill).reach(fill)
        except SourceLied as error:
            log.warning("%s: %s: %s", offer.name, content.key, error)
            raise

    async def _fetch_around_parts(self, offer: Offer, content: Content, fill: Fill) -> None:
        """Fill a chunk up to the last part of it that this node has, so that upstream does not send those again."""
        parts = fill.entry.parts
        if parts is None or not fill.missing_bytes or self.is_suspect(content.key):
            return
        held = list(parts.within(fill.remaining()))
        if sum(before.offset + before.count < after.offset for before, after in pairwise(held)) > GAPS_MAX:
            return
        for part in held:
            if fill.position < part.offset:
                await self._fetch_run(offer, content, fill, ByteRange(fill.position, part.offset))
            if fill.position != part.offset:
                raise SourceUnavailable(f"ended before byte {part.offset}")
            with closing(fill.sink(offer)) as sink:
                await asyncio.to_thread(sink.write, part.read())

    async def _fetch_run(self, offer: Offer, content: Content, first: Fill, span: ByteRange) -> None:
        began = self._cache.clock()
        run = runs.Run(
            first,
            offer,
            span,
            claim=lambda: self._claim_run(content, first),
            land=lambda fill, sink: self._land(content, fill, sink),
            give_back=self._give_back,
        )
        try:
            await offer.fetch(span, run)
            self._tally.source_answered(offer.kind, run.received, self._cache.clock() - began)
        finally:
            run.stop()
            self.count_received(content, offer.kind, span.start, run.received)
            if run.is_corrupt:
                self._tally.was_corrupt(offer.kind)
            if offer.kind is SourceKind.UPSTREAM:  # `Peers` charges what nodes send: only it sees hedged requests.
                self._limits.charge_upstream(run.received)
                self._limits.upstream.release(first.want)
            self._size_next_run(first, run)
            run.settle()

    def _claim_run(self, content: Content, first: Fill) -> list[Fill]:
        """Begin the fills of the chunks that may follow `first` in one request."""
        entry = first.entry
        if not content.stat.ranged or entry in self._streams:
            return []  # A stream would skip them, and another would have to start from the beginning.
        stop = min(first.want.until, first.index + self.run_length(entry), entry.meta.chunks)
        added: list[Fill] = []
        for index in range(first.index + 1, stop):
            is_known = entry.has(index) or (entry, index) in self._fills or (entry, index) in self._aside
            is_begun = index in entry.begun or (entry.parts is not None and any(entry.parts.within(entry.span(index))))
            if is_known or is_begun or _is_lost(entry, index):
                break
            try:
                added.append(self._begin(content, entry, index, Want(awaited=False)))
            except OSError:  # No file can be opened for it.
                break
        return added

    def _give_back(self, fill: Fill) -> None:
        """End a fill that its run did not complete. A client or the prefetcher fetches it again."""
        fill.fail(NotNow(f"the run ended before chunk {fill.index}"))
        self._ended(fill)

    def _size_next_run(self, first: Fill, run: runs.Run) -> None:
        entry = first.entry
        if run.extended_at is None and not run.completed:
            return  # Such as a home that granted a lease.
        # If the disk refuses chunks, those of a run would displace each other in memory before they are read.
        if run.extended_at is None or not run.completed or not first.kept:
            self._run_lengths.pop(entry, None)
            return
        chunk_size = entry.meta.chunk_size
        most = min(
            int(min(runs.BYTES_MAX, chunk_size + self._limits.overdraft()) // chunk_size),
            self._cache.chunks_ahead(runs.AT_ONCE * runs.CHUNKS_MAX) // runs.AT_ONCE,
        )
        self._run_lengths.setdefault(entry, runs.Length()).adjust(
            len(run), run.completed, began=run.extended_at, now=time.monotonic(), most=most
        )

    def count_received(self, content: Content, kind: SourceKind, start: int, count: int) -> None:
        """Count the bytes that one source sent, from `start` on."""
        self._tally.came_in(kind, count)
        if kind is SourceKind.UPSTREAM and count:
            self._from_upstream(content, ByteRange(start, start + count))

    def _land(self, content: Content, fill: Fill, sink: FillSink) -> None:
        """Check and cache a chunk after its last byte.

        Raises SourceLied or SourceUnavailable if it is wrong or incomplete.
        """
        try:
            checksum = fill.complete(sink)
        except SourceLied:
            self._tally.was_corrupt(fill.kind)
            raise
        self._supersede_parts(content, fill)
        if fill.kept:
            self._cache.commit(fill.entry, fill.index, checksum)
            if not fill.was_read:
                fill.entry.came_from(fill.index, fill.kind)
        else:
            self._tally.was_not_kept()
            fill.entry.saw(fill.index, checksum)
            self._aside[fill.entry, fill.index] = fill
            asyncio.get_running_loop().call_later(ASIDE_SECONDS, self._expire, weakref.ref(fill))
        fill.finish()
        self._ended(fill)
        self._on_committed(content, fill)

    def _supersede_parts(self, content: Content, fill: Fill) -> None:
        """The digest of the blob covers only its chunks, so compare these with the parts that clients were sent."""
        entry = fill.entry
        with suppress(OSError):
            if entry.parts is None or entry.parts.supersede(fill.slice(fill.span.start, fill.span.stop), fill.span):
                return
            log.warning("two sources sent different bytes of chunk %d of %s", fill.index, content.key)
            self._tally.was_corrupt(SourceKind.PEER)
            self.suspect(content.key)
            entry.parts = None

    def _expire(self, aside: weakref.ref[Fill]) -> None:
        fill = aside()  # The timer must not keep the memory of a chunk that was displaced.
        if fill is not None and self.aside(fill.entry, fill.index) is fill:  # It may have been fetched again since.
            del self._aside[fill.entry, fill.index]

    # Streams, for sources that cannot send ranges

    def _stream(self, offer: Offer, content: Content, fill: Fill) -> Stream:
        """A stream from this source that has not passed the chunk yet; starts one if needed."""
        entry = fill.entry
        streams = self._streams.setdefault(entry, [])
        for stream in streams:
            if stream.source == offer.name and stream.want(fill.index):
                return stream
        for stream in streams:
            if stream.idle:
                stream.stop()
        stream = Stream(
            entry,
            offer,
            limits=self._limits,
            ahead=self._cache.chunks_ahead(AHEAD_CHUNKS),
            claim=lambda stream, index: self._claim(content, stream, index),
            land=lambda fill, sink: self._land_from_stream(content, fill, sink),
            received=lambda kind, start, count: self.count_received(content, kind, start, count),
        )
        stream.want(fill.index)
        streams.append(stream)
        self._tasks.create_task(self._drive_stream(stream), name=f"stream {content.key}")
        return stream

    async def _drive_stream(self, stream: Stream) -> None:
        try:
            await stream.drive()
        finally:
            streams = self._streams[stream.entry]
            streams.remove(stream)
            if not streams:
                del self._streams[stream.entry]

    def _claim(self, content: Content, stream: Stream, index: int) -> Fill | None:
        """The fill for the next chunk of a stream, or None if the chunk is cached or another source is fetching it."""
        entry = stream.entry
        if entry.has(index):
            return None
        fill = self._fills.get((entry, index))
        if fill is None:
            fill = self._begin(content, entry, index, Want(awaited=False))
            self._tasks.create_task(self._drive(content, fill, stream), name=f"pass {content.key} {index}")
            return fill
        # If the stream skipped a chunk that waits for a limit, another stream would have to start from the beginning.
        if fill in self._queued and self._queued[fill] is None:
            self._queued[fill] = stream
            self._limits.release(fill.want)
            return fill
        return fill if stream.awaits(fill) else None

    def _land_from_stream(self, content: Content, fill: Fill, sink: FillSink) -> None:
        try:
            self._land(content, fill, sink)
        finally:
            sink.close()


def _is_lost(entry: Entry, index: int) -> bool:
    """Whether nothing would verify this chunk from a peer: containerd deleted its blob before it was hashed."""
    return entry.verified and entry.checksum(index) is None


def _most_informative(problems: Sequence[PeerdError], content: Content, index: int) -> PeerdError:
    """The most informative error: those of upstream take precedence over our own."""
    for kind in (ContentChanged, NotNow, UpstreamError, ContentError):
        for problem in problems:
            if isinstance(problem, kind):
                return problem
    last = f"; the last error: {problems[-1]}" if problems else ""
    return Unobtainable(f"chunk {index} of {content.key} cannot be obtained: {len(problems)} sources failed{last}")
