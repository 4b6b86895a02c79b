"""Fetches the rest of a file that is being read, with lower priority than chunks that clients wait for.

Each file has one set of prefetch workers, and the files of a host share a few prefetch slots (`host_queues`). If a
client reads a whole file, prefetching lasts while the client reads. With `--prefetch`, a file is also prefetched if a
client reads only some of it, and prefetching continues for a while after a local client has left.

Prefetching waits while unread chunks fill its share of the cache (`cursors`), or the memory for chunks in transit
(`app.cache.transit`). As background work, it also waits while clients need the link (`background_priority`). It stops
when the file is complete, when the file no longer fits into the cache, when a chunk cannot be obtained, or when no
client has read the file for a while. If upstream denies the credential, prefetching continues with the next client that
has another credential, because tokens and signatures expire.

If no other node fetches the file, prefetching continues from the client's latest read. Otherwise the `SourceSelector`
chooses the chunks, because the nodes need different chunks to exchange. Only a file that is read whole or in sequence
is fetched with requests for several chunks: a client that reads at random must not wait for the end of a long request.

A client that downloads a whole file should get its chunks from the page cache. So prefetching stays within a limited
distance, the *lead*, of that client and of the file's running hash. The lead is not limited in these cases:

- Other nodes fetch the file too, because they need chunks from all of it.
- The URL's signature may expire while prefetching waits.
- The client gets nothing until the whole file is verified.
- The file is a layer that containerd pulls. `app.cache.transit` limits such a layer instead. But if a peer in this zone
  has all of it, a short lead is enough.

Small random reads have priority on the link. After each of their cache misses, prefetching pauses (`PrefetchPause`),
except for files that clients read whole or in sequence.
"""

import asyncio
import logging
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.concurrency.backoff import backoff_seconds
from app.concurrency.tasks import Tasks
from app.concurrency.timeouts import sleep_until_set
from app.content.location import Location, same_access
from app.content.source import Content, Demand, SourceSelector
from app.download import range_sizes
from app.download.downloader import Downloader
from app.download.fetch import CHECK_SECONDS, LOOK_SECONDS, Unwatched
from app.download.fill import Fill
from app.download.host_queues import PREFETCHES, Host
from app.download.parallelism import MOST
from app.download.prefetch_pause import PrefetchPause
from app.download.standalone_selector import next_ones
from app.errors import FetchDeferred, PeerdError, UpstreamDenied, UpstreamRejected, anew, without_frames

log = logging.getLogger(__name__)

IDLE_SECONDS = 60.0
"""With `--prefetch`, prefetching for a local client continues until nobody has read the file for this time. In all
other cases, it stops when the last client leaves."""

RETRY_SECONDS = 30.0
"""How long prefetching of a file stays off after a chunk could not be obtained, so that a failing source is not asked
at every read. If the cause was a denied credential, a client with another credential restarts prefetching at once."""

BUSY_SECONDS, BUSY_SECONDS_MAX = 0.01, 0.16
"""The first and the longest pause of a prefetch worker whose chunk was postponed, because all nodes with the chunk are
busy or still fetching it. The pause doubles with each postponement. Without a pause, nodes that wait for a slow
upstream would ask each other hundreds of times per second."""

BUSY_SHARE, SLOW_BUSY_SECONDS_MAX = 0.25, 1.0
"""If fetches are slow, peers stay busy for longer, so the longest pause after a postponed chunk may exceed
BUSY_SECONDS_MAX. It is then `BUSY_SHARE * (duration of the last fetch)`, but at most SLOW_BUSY_SECONDS_MAX seconds."""


def busy_seconds(postponed: int, fetch_seconds: float) -> float:
    """Return how many seconds to pause after the fetch of a chunk was postponed, usually because peers were busy.

    `postponed` is how many chunks in a row were postponed before this chunk. `fetch_seconds` is how long the latest
    successful range fetch took.
    """
    longest = min(max(BUSY_SHARE * fetch_seconds, BUSY_SECONDS_MAX), SLOW_BUSY_SECONDS_MAX)
    return backoff_seconds(postponed, first=longest * BUSY_SECONDS / BUSY_SECONDS_MAX, longest=longest)


def _is_postponed(fill: Fill) -> bool:
    return isinstance(fill.error, FetchDeferred) and not isinstance(fill.error, Unwatched)


def _asked_pause(fill: Fill) -> float:
    return fill.error.pause_seconds if isinstance(fill.error, FetchDeferred) else 0.0


def _is_denied(fill: Fill) -> bool:
    return isinstance(fill.error, UpstreamDenied | UpstreamRejected)


def _access_hash(location: Location | None) -> int:
    """Return a hash of a location and its credential, so that the credential itself need not stay in memory."""
    return hash(None if location is None else (location, location.authorization))


@dataclass(slots=True)
class _Stop:
    """The record that the prefetching of a file has failed.

    Attributes:
        at: when it failed, by the cache's clock.
        denied: the `_access_hash` of the request, if its credential was the cause.
        denial: upstream's error for that credential. It is None after `Prefetcher.take_denial` has returned it.
    """

    at: float
    denied: int | None = None
    denial: PeerdError | None = None

    def holds_for(self, content: Content, now: float) -> bool:
        is_renewed = self.denied is not None and self.denied != _access_hash(content.location)
        return now - self.at < RETRY_SECONDS and not is_renewed


@dataclass(slots=True)
class _PrefetchPlan:
    """The state of the prefetching of one file.

    Attributes:
        content: the request whose credential is used to fetch chunks. The order of preference is: a local client, a
            pod, and last a background job, which may not be allowed to ask upstream.
        latest: the request of the latest client, which may have a newer credential.
        first: the chunk at which the latest read began.
        whole: whether a client has asked for all the rest of the file.
        scanned: how many consecutive chunks the latest client has read. That client will probably read on, so this many
            workers continue to prefetch even during a `PrefetchPause`.
        file_order: the file's number in the order in which files were started.
        lost_bytes: the entry's `lost_bytes` when prefetching began.
        waiting: held by the one worker that waits until more may be fetched. The other workers wait behind it.
        progressed: wakes that worker, when a client has advanced or a fetch has ended.
    """

    content: Content
    latest: Content
    first: int
    whole: bool
    scanned: int
    file_order: int
    lost_bytes: int
    link_share: float = 1.0
    has_failed: bool = False
    waiting: asyncio.Lock = field(default_factory=asyncio.Lock)
    progressed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def has_lead(self) -> bool:
        """Whether prefetching may run only so far ahead of the client that the chunks stay in the page cache.

        Layers for containerd pass through their write buffer instead (`app.cache.transit`).
        """
        return self.whole and not (self.content.may_expire or self.content.is_for_containerd)

    def shares_lead_with(self, other: _PrefetchPlan) -> bool:
        """Return whether the file of `other` counts against this file's memory budget for unread prefetched chunks.

        A background download does not count against a client's file, because background work gives way to clients.
        """
        return other.has_lead and (self.content.is_background or not other.content.is_background)


class Prefetcher:
    """Prefetches files with a limited number of fetches.

    `on_end` is called when the prefetching of a file has ended.
    """

    def __init__(
        self,
        cache: ChunkCache,
        downloader: Downloader,
        selector: SourceSelector,
        *,
        tasks: Tasks,
        enabled: bool,
        pause: PrefetchPause,
        on_end: Callable[[Entry], None] = lambda _entry: None,
    ) -> None:
        self._on_end = on_end
        self._pause = pause
        self._cache = cache
        self._downloader = downloader
        self._selector = selector
        self._tasks = tasks
        self._enabled = enabled
        self._fetch_seconds = 0.0
        self._files_started = 0
        self._plans: dict[Entry, _PrefetchPlan] = {}
        self._stops: weakref.WeakKeyDictionary[Entry, _Stop] = weakref.WeakKeyDictionary()

    def is_running(self, entry: Entry) -> bool:
        """Return whether the entry is being prefetched speculatively: no client has asked to read it to the end."""
        plan = self._plans.get(entry)
        return plan is not None and not plan.whole

    def read(self, content: Content, entry: Entry, first: int, *, whole: bool, streak: int = 0) -> bool:
        """Record that a client reads `entry` from chunk `first` on, and start prefetching the entry if appropriate.

        `whole` says whether the client reads up to the end. `streak` is how many bytes it has read in sequence, from
        `AccessTrace.note`. Returns whether the entry is being prefetched.
        """
        scanned = streak // entry.meta.chunk_size
        if (plan := self._plans.get(entry)) is not None:
            plan.first = first
            plan.whole = plan.whole or whole
            plan.scanned = scanned
            if not content.is_background:
                plan.latest = content
                if plan.content.is_background or (content.outlasts_readers and not plan.content.outlasts_readers):
                    plan.content = content
            return True
        is_enabled = self._enabled and not content.is_following
        if not (is_enabled or whole) or entry.whole or entry.folder is None:
            return False
        if not self._downloader.cursors.fits(entry, list(self._plans)):
            return False
        if (stop := self._stops.get(entry)) is not None and stop.holds_for(content, self._cache.clock()):
            return False
        self._files_started += 1
        self._plans[entry] = _PrefetchPlan(
            content, content, first, whole, scanned, self._files_started, entry.lost_bytes
        )
        self._tasks.create_task(self._fill(content, entry), name=f"prefetch {content.key}")
        return True

    def note_progress(self, entry: Entry) -> None:
        """Record that a client of `entry` has advanced or left, so that prefetching may be able to continue."""
        if (plan := self._plans.get(entry)) is not None:
            plan.progressed.set()

    def take_denial(self, content: Content, entry: Entry) -> PeerdError | None:
        """Return the error that stopped prefetching, if upstream denied this client's credential; otherwise None.

        Each error is returned only once.
        """
        stop = self._stops.get(entry)
        if stop is None or entry.whole or stop.denied != _access_hash(content.location):
            return None
        denial = stop.denial
        stop.denial = None
        return denial

    async def _fill(self, content: Content, entry: Entry) -> None:
        host = self._downloader.context.hosts.of(content)
        try:
            async with asyncio.TaskGroup() as group:
                count = min(MOST - 1, entry.meta.chunks)
                workers = [group.create_task(self._work(content, entry, host, worker)) for worker in range(count)]
                await asyncio.wait(workers[:PREFETCHES])
                for worker in workers:  # The remaining workers get a turn only if the host's parallelism grows.
                    worker.cancel()
        finally:
            del self._plans[entry]
            self._on_end(entry)

    async def _turn(self, entry: Entry, worker: int) -> AbstractContextManager[None]:
        """Wait until this worker may fetch, or nothing is left to do.

        The worker must fetch inside the returned context manager, so that `PrefetchPause` can count the fetch.
        """
        plan = self._plans[entry]
        while await self._wait_for_room(entry) and not (plan.whole or worker < plan.scanned):
            # A worker with a higher number may never get a turn from the host.
            if worker < PREFETCHES and self._pause.may_begin():
                return self._pause.running()
            await asyncio.sleep(LOOK_SECONDS * (1 + worker))
        return nullcontext()

    async def _wait_for_room(self, entry: Entry) -> bool:
        """Wait until another chunk may be prefetched, and return True. Return False if prefetching must end instead.

        Room usually comes from the progress of the entry's clients. Other causes are noticed within CHECK_SECONDS.
        """
        plan = self._plans[entry]
        async with plan.waiting:
            while not self._is_over(entry) and self._downloader.cursors.fits(entry):
                if self._may_fetch(entry):
                    return True
                plan.progressed.clear()
                await sleep_until_set(plan.progressed, CHECK_SECONDS)
        return False

    async def _work(self, content: Content, entry: Entry, host: Host, worker: int) -> None:
        plan = self._plans[entry]
        postponed = 0
        while True:
            with await self._turn(entry, worker):
                # The workers that already wait for a turn read the new value too.
                plan.link_share = self._selector.link_share(content)
                demand = Demand(awaited=False, file_order=plan.file_order)
                async with host.prefetch(demand, worker, lambda: plan.link_share):
                    if self._is_over(entry):
                        return
                    if entry.lost_bytes != plan.lost_bytes or not self._downloader.cursors.fits(entry):
                        # Prefetching would evict chunks and fetch them again, endlessly.
                        self._stops[entry] = _Stop(self._cache.clock())
                        return
                    if not self._may_fetch(entry):
                        continue
                    wanted = self._unplanned(entry, self._lead_stop(entry))
                    fill = await self._fetch_next(entry, wanted, postponed) if wanted else None
                    # Pause while holding the turn. Otherwise other workers would continue to ask the busy peers.
                    if fill is not None and _is_postponed(fill):
                        await asyncio.sleep(max(busy_seconds(postponed, self._fetch_seconds), _asked_pause(fill)))
            # If other fetches have planned all chunks, wait for one to end: it may leave some of its chunks unfetched.
            fill = fill or await self._downloader.any_fetch_ended(entry)
            plan.progressed.set()
            if _is_postponed(fill):
                postponed += 1
            elif fill.error is None and fill.is_cached:
                postponed = 0
            elif _is_denied(fill) and not same_access(fill.location, plan.latest.location):
                plan.content = plan.latest
            else:
                self._stop(plan, fill)
                return
            del fill  # Its chunk may be in memory, which must not stay occupied while this worker waits.

    def _stop(self, plan: _PrefetchPlan, failed: Fill) -> None:
        log.info("stopped prefetching %s at chunk %d: %s", plan.content.key, failed.index, failed.error or "not cached")
        stop = self._stops[failed.entry] = _Stop(self._cache.clock())
        if isinstance(failed.error, UpstreamDenied | UpstreamRejected):
            stop.denied = _access_hash(failed.location)
            stop.denial = without_frames(anew(failed.error))
        plan.has_failed = True

    async def _fetch_next(self, entry: Entry, wanted: int, postponed: int) -> Fill:
        plan = self._plans[entry]
        content = plan.content
        began = time.monotonic()
        if self._cache.transit.is_pulled(entry):
            meta = entry.meta
            count = range_sizes.prefetch_choices(
                meta.size, meta.chunk_size, others=self._selector.others(content), postponed=postponed
            )
            wanted = next_ones(wanted, plan.first, count)
        index = self._selector.choose(content, wanted, plan.first)
        until = entry.meta.chunks if plan.whole else index + plan.scanned
        fill = self._downloader.join(
            content, entry, index, Demand(awaited=False, until=until, file_order=plan.file_order)
        )
        await self._downloader.fetch_ended(fill)
        if fill.done:
            self._fetch_seconds = time.monotonic() - began
        return fill

    def _may_fetch(self, entry: Entry) -> bool:
        """Return whether another chunk of the entry may be prefetched now.

        Workers wait for this condition without holding one of the host's prefetch slots, which other files need.
        """
        is_held = self._plans[entry].content.is_background and self._downloader.context.background.is_held
        is_ahead = self._cache.transit.is_ahead(entry, self._downloader.pending)
        stop = self._lead_stop(entry)
        has_full_lead = stop < entry.meta.chunks and not self._unplanned(entry, stop)
        return self._downloader.has_room(entry) and not (is_held or is_ahead or has_full_lead)

    def _lead_stop(self, entry: Entry) -> int:
        """Return the first chunk that is too far ahead of the clients to be prefetched now.

        If no chunk is too far ahead, return the number of chunks in the entry.
        """
        plan = self._plans[entry]
        chunks = entry.meta.chunks
        cursors = self._downloader.cursors.of(entry)
        if not cursors or self._selector.others(plan.content):
            return chunks
        if plan.has_lead:
            sharing = (other for other, its_plan in self._plans.items() if plan.shares_lead_with(its_plan))
            lead = range_sizes.lead(self._cache.memory_chunks, chunks / sum(other.meta.chunks for other in sharing))
        elif self._cache.transit.is_pulled(entry) and self._selector.is_whole_nearby(plan.content):
            lead = range_sizes.nearby_lead(self._fetch_seconds, entry.meta.chunk_size)
        else:
            return chunks
        return min(chunks, max(chunks if cursor.needs_all else cursor.done for cursor in cursors) + lead)

    def _unplanned(self, entry: Entry, stop: int) -> int:
        """Return the bit set of the chunks before `stop` that should be prefetched, and that no fetch will bring."""
        return ((1 << stop) - 1) & ~(entry.bits | self._skipped(entry) | self._downloader.pending(entry))

    def _skipped(self, entry: Entry) -> int:
        """Return the bit set of the missing chunks that no client needs, and that `app.cache.transit` fetches later."""
        if not (skipped := self._cache.transit.skipped(entry)):
            return 0
        passed = min((cursor.done for cursor in self._downloader.cursors.of(entry)), default=entry.meta.chunks)
        return skipped & ((1 << passed) - 1)

    def _is_over(self, entry: Entry) -> bool:
        has_all = entry.present + self._skipped(entry).bit_count() == entry.meta.chunks
        return has_all or self._plans[entry].has_failed or not self._is_wanted(entry)

    def _is_wanted(self, entry: Entry) -> bool:
        if self._cache.get(entry.meta.key) is not entry:
            return False
        idle = self._cache.clock() - entry.last_read
        content = self._plans[entry].content
        return bool(entry.readers) or (self._enabled and idle < IDLE_SECONDS and content.outlasts_readers)
