"""Fetches the rest of a file that is being read, with lower priority than chunks that clients wait for.

Each file is prefetched only once at a time, and all files share a limit of a few chunks. If a client reads a whole
file, prefetching lasts while it reads. With `--prefetch`, it applies to every file that is read, and continues for a
while after the last reader has left. It stops when the file is complete, when the cache has no room for it, when a
chunk cannot be obtained, or when nobody has read the file for a while.

If no other node fetches the file, prefetching goes on from the client's latest read. Otherwise the `Asker` chooses the
chunks, because nodes need different ones to exchange. Only a file that is read whole is fetched in runs: a client that
reads here and there must not wait for the end of one.

Scattered reads own the link: after each of their misses, prefetching pauses for all files (`Pause`).
"""

import asyncio
import logging
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.content.source import Asker, Content
from app.errors import NotNow
from app.fetching.fill import Fill
from app.fetching.flights import Flights, Unwatched
from app.fetching.in_order import next_in_order
from app.fetching.pause import Pause
from app.fetching.slots import Slots

log = logging.getLogger(__name__)

CHUNKS_AT_ONCE = 7
"""Limit for all files together. With the chunk that a client waits for, these are eight: as many as a node may request
from upstream at once (docs/swarm.md)."""

IDLE_SECONDS = 60.0
"""Prefetching stops if nobody has read the file for this time."""

QUOTA_SHARE_MAX = 0.5
"""Files that would take more than this share of the cache are not prefetched, because they would evict others."""

RETRY_SECONDS = 30.0
"""After a chunk could not be obtained, the file is not prefetched again for this time, however often it is read."""

LOOK_SECONDS = 0.05
"""How often paused prefetching checks whether it may go on."""

BUSY_SECONDS = 0.01
BUSY_SECONDS_MAX = 0.16
"""Pause after a chunk was postponed because all nodes that have it are busy or still fetching it; doubled each time up
to the maximum. Without it, all nodes that wait for a slow upstream would ask each other hundreds of times per
second."""


def busy_seconds(put_back: int) -> float:
    """The pause after a chunk was postponed, if `put_back` chunks were postponed directly before it."""
    return min(BUSY_SECONDS * (1 << min(put_back, 10)), BUSY_SECONDS_MAX)


@dataclass(slots=True)
class _Plan:
    """The prefetching of one file.

    Attributes:
        first: the chunk at which the latest read began.
        whole: whether a client has asked for all the rest.
        scanned: how many chunks the latest client has read in a row. As many are prefetched at a time without a pause.
        in_runs: a bit set of the chunks that runs in flight are meant to have. A run takes them only when it has a
            source.
    """

    first: int
    whole: bool
    scanned: int
    in_runs: int = 0


class Prefetcher:
    """Runs a limited number of fetches in the background. `on_end` is called when those of a file have ended."""

    def __init__(
        self,
        cache: ChunkCache,
        flights: Flights,
        asker: Asker,
        *,
        tasks: Tasks,
        enabled: bool,
        pause: Pause,
        on_end: Callable[[Entry], None] = lambda _entry: None,
    ) -> None:
        self._on_end = on_end
        self._pause = pause
        self._cache = cache
        self._flights = flights
        self._asker = asker
        self._tasks = tasks
        self._enabled = enabled
        self._slots = Slots(CHUNKS_AT_ONCE)
        self._begun = 0
        self._plans: dict[Entry, _Plan] = {}
        self._stopped_at: weakref.WeakKeyDictionary[Entry, float] = weakref.WeakKeyDictionary()

    def is_running(self, entry: Entry) -> bool:
        """Whether the entry is being prefetched for clients that read only some of it."""
        plan = self._plans.get(entry)
        return plan is not None and not plan.whole

    def read(self, content: Content, entry: Entry, first: int, *, whole: bool, streak: int = 0) -> bool:
        """A client reads `entry` from chunk `first` on, up to its end if `whole`. See `ReadOrder.note` for `streak`.

        Returns whether the entry is being prefetched.
        """
        scanned = streak // entry.meta.chunk_size
        if (plan := self._plans.get(entry)) is not None:
            plan.first, plan.whole, plan.scanned = first, plan.whole or whole, scanned
            return True
        if not (self._enabled or whole) or not self._fits(entry) or entry.whole or entry.folder is None:
            return False
        if entry.meta.size + sum(other.meta.size for other in self._plans) > self._cache.limit:
            return False
        stopped_at = self._stopped_at.get(entry)
        if stopped_at is not None and self._cache.clock() - stopped_at < RETRY_SECONDS:
            return False
        self._plans[entry] = _Plan(first, whole, scanned)
        self._tasks.create_task(self._fill(content, entry), name=f"prefetch {content.key}")
        return True

    async def _fill(self, content: Content, entry: Entry) -> None:
        self._begun += 1
        try:
            async with asyncio.TaskGroup() as workers:
                for worker in range(CHUNKS_AT_ONCE):
                    workers.create_task(self._work(content, entry, self._begun, worker))
        finally:
            del self._plans[entry]
            self._on_end(entry)

    async def _turn(self, entry: Entry, worker: int) -> AbstractContextManager[None]:
        """Wait until this worker may fetch a chunk, within the returned block, or until there is nothing left to do."""
        plan = self._plans[entry]
        while not (plan.whole or worker < plan.scanned or entry.whole) and self._is_wanted(entry):
            if self._pause.may_begin():
                return self._pause.running()
            await asyncio.sleep(LOOK_SECONDS)
        return nullcontext()

    async def _work(self, content: Content, entry: Entry, begun: int, worker: int) -> None:
        every = (1 << entry.meta.chunks) - 1
        put_back, dropped = 0, entry.dropped_bytes
        while True:
            with await self._turn(entry, worker):
                async with self._slots.one(begun):
                    wanted = every & ~(entry.bits | self._flights.pending(entry))
                    if not wanted or not self._is_wanted(entry):
                        return
                    if entry.dropped_bytes != dropped or not self._fits(entry):  # It would fetch and evict in a circle.
                        self._stopped_at[entry] = self._cache.clock()
                        return
                    fill = await self._fetch_next(content, entry, wanted)
            if isinstance(fill.error, NotNow) and not isinstance(fill.error, Unwatched):
                await asyncio.sleep(busy_seconds(put_back))
                put_back += 1
                continue
            put_back = 0
            if fill.error is not None or not fill.kept:
                log.info("stopped prefetching %s at chunk %d: %s", content.key, fill.index, fill.error or "not cached")
                self._stopped_at[entry] = self._cache.clock()
                return

    async def _fetch_next(self, content: Content, entry: Entry, wanted: int) -> Fill:
        plan, length = self._plans[entry], self._flights.run_length(entry)
        if length:
            index = next_in_order((wanted & ~plan.in_runs) or wanted, plan.first)
            length = length if plan.whole else 1
        else:
            index, length = self._asker.choose(content, wanted, plan.first), 1
        fill = self._flights.join(content, entry, index, awaited=False, until=index + length)
        run = (((1 << length) - 1) << index) & ~plan.in_runs
        plan.in_runs |= run
        await self._flights.run_ended(fill)
        plan.in_runs &= ~run
        return fill

    def _fits(self, entry: Entry) -> bool:
        return entry.meta.size <= self._cache.limit * QUOTA_SHARE_MAX

    def _is_wanted(self, entry: Entry) -> bool:
        if self._cache.get(entry.meta.key) is not entry:
            return False
        idle = self._cache.clock() - entry.last_read
        return bool(entry.readers) or (self._enabled and idle < IDLE_SECONDS)
