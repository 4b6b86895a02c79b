"""Keeps the cache within its limit, by evicting in small steps on the event loop.

The limit is the quota, or less if the disk is short of space. `eviction` decides what is evicted first; this module
decides when, and how much.
"""

import asyncio
import heapq
import math
from collections.abc import Callable, Iterable
from typing import Protocol

from app.cache.capacity import CHUNKS_MIN, ENTRIES_UNCOUNTED, NO_RESERVE, DiskSpace, capacity_on, content_quota
from app.cache.entry import Entry
from app.cache.eviction import victims
from app.cache.layout import Layout
from app.cache.usage import Usage
from app.settings.values import Reserve

MEASURE_SECONDS = 0.1
"""For how many seconds a measurement of free disk space is reused, because measuring blocks the event loop.

If the disk has too little space for the whole quota, it is measured again whenever a fetch reserves space.
"""

IDLE_SECONDS = 1.0
"""How many seconds an idle cache waits before it evicts its last chunks from a full disk.

The wait lets slower peers fetch the chunks. It is skipped if emptying the cache would avoid disk pressure,
because the chunks could then be the reason why pods are evicted.
"""

STEP_BYTES = 64 << 20
"""The most bytes that one eviction step frees, roughly, in addition to the space that fetches need.

A step runs on the event loop, so a longer step would stall all requests.
"""

STEP_ENTRIES = 64
"""One eviction step deletes at most this many entries. It runs on the event loop, so more would stall all requests."""

OLDEST_COUNT = 32 * STEP_ENTRIES
"""How many of the least recently read entries the evictor remembers as candidates for its next steps.

Without this list, every eviction step would have to sort all entries.
"""

EVICT_AHEAD = 0.01
"""The share of the limit that is freed beyond what is needed, so that not every new chunk causes an eviction."""


class EvictableCache(Protocol):
    """What the evictor needs of its cache."""

    layout: Layout
    chunk_size: int
    clock: Callable[[], float]

    def evict(self, entry: Entry, chunks: range) -> None:
        """Remove these chunks of an entry."""

    def forget(self, entry: Entry) -> int:
        """Delete an entry, and return the size of its cached chunks."""


class Evictor:
    """Computes the current limit of a cache, and evicts in small steps until the cache is within that limit.

    Attributes:
        quota: the configured limit for the whole folder, in bytes.
        min_free: how much of its disk the cache leaves free.
        capacity: how much space the disk can spare for the cache, according to the last measurement.
        deleting: the tasks that delete the folders of removed entries.
        owed_bytes: reserved bytes for which there is no room yet, because many small entries must be deleted first.
    """

    def __init__(self, cache: EvictableCache, usage: Usage, *, quota: int, min_free: Reserve) -> None:
        self.quota = quota
        self.min_free = min_free
        self.capacity = capacity_on(DiskSpace(quota, quota), NO_RESERVE, used=0)
        self.deleting: set[asyncio.Task[None]] = set()
        self.owed_bytes = 0
        self._cache = cache
        self._usage = usage
        self._oldest: dict[Entry, float] = {}
        self._reserved_bytes = 0
        self._measured_at = 0.0
        self._needed_at = -math.inf

    @property
    def limit(self) -> int:
        """The cache's current size limit in bytes: the quota, or less if the disk is short of space."""
        return self._feasible(self.quota)

    @property
    def content_limit(self) -> int:
        """The current limit, in bytes, on the disk space of all entries.

        It is the quota minus the space for small documents, such as tag resolutions. It is lower if the disk is short
        of space, but always enough for content that is never evicted and a few chunks.
        """
        return self._feasible(content_quota(self.quota, self._usage.document_blocks))

    def _feasible(self, quota: int) -> int:
        """Return `quota`, reduced to what the disk can spare, but always enough for kept content and a few chunks."""
        least = self._usage.kept_disk_bytes + min(quota, CHUNKS_MIN * self._cache.chunk_size)
        return max(least, min(quota, self.capacity.spare))

    @property
    def is_busy(self) -> bool:
        """Whether the next step must wait, because `STEP_ENTRIES` or more entries are still being deleted."""
        return len(self.deleting) >= STEP_ENTRIES

    def limit_now(self) -> int:
        """Return the number of bytes down to which `DiskWatch` should evict now.

        During transfers, the result is `content_limit`, which allows a few chunks even on a full disk. Once the cache
        is idle, or at the latest `IDLE_SECONDS` later, the result is at most what the disk can spare.
        """
        if self.content_limit <= self.capacity.spare:
            return self.content_limit
        if any(entry.is_in_use for entry in self._usage.evictable):
            self.note_transfer()
            return self.content_limit
        # containerd needs the most space just after a download, when it unpacks the last layer.
        may_linger = not self.capacity.is_above_threshold and self._cache.clock() - self._needed_at < IDLE_SECONDS
        return self.content_limit if may_linger else max(0, self.capacity.spare)

    def note_transfer(self) -> None:
        """Record that a transfer is using the cache now."""
        self._needed_at = self._cache.clock()

    def note_disk(self, disk: DiskSpace, used: int) -> None:
        """Update `capacity` from a measurement of the disk, during which the cache took `used` bytes there."""
        self._measured_at = self._cache.clock()
        self.capacity = capacity_on(disk, self.min_free, used=used)

    def note_removed(self, entry: Entry) -> None:
        """Drop the reference to an entry that has left the cache, because the reference would keep its file open."""
        self._oldest.pop(entry, None)

    def reserve(self, count: int) -> None:
        """Make room for `count` bytes that will be fetched. They count as used until `release`."""
        self.make_room(count)
        self._reserved_bytes += count
        if self.is_busy:
            # A fetch adds only its own bytes, so that no fetch waits for long after the limit has fallen far.
            excess = self._usage.disk_bytes + self._reserved_bytes - self.content_limit
            self.owed_bytes += max(0, min(count, excess))

    async def catch_up(self) -> None:
        """Evict until all bytes that fetches have reserved fit into the cache, or nothing more can be evicted."""
        while self.deleting:
            await asyncio.wait(self.deleting)
            if not self.owed_bytes:
                return
            self.step(0, self.content_limit)
            if not self.is_busy:
                break
        self.owed_bytes = 0

    def release(self, count: int) -> None:
        """Release `count` reserved bytes after their fetch has ended, whether or not they were cached."""
        self._reserved_bytes -= count
        self.make_room(0)  # The fetched chunk was pinned, so it could not be evicted before.

    def make_room(self, count: int) -> None:
        """Run one step of eviction, so that `count` more bytes fit within the limit.

        One step may not be enough. If the limit has fallen far, `DiskWatch` evicts the rest.
        """
        # Reads of cached chunks pass 0, and must not wait for the disk.
        if count:
            self.note_transfer()
            if self.capacity.spare < self.quota or self._cache.clock() - self._measured_at >= MEASURE_SECONDS:
                self.note_disk(self._cache.layout.disk(), self._usage.disk_bytes)
        self.step(count, self.content_limit)

    def step(self, count: int, limit: int, entries_max: float = math.inf) -> bool:
        """Evict a limited amount, so that `count` more bytes fit within `limit`. Returns whether anything was evicted.

        If the number of evictable entries exceeds `entries_max`, the step also deletes entries that are not in use.
        """
        usage = self._usage
        used = usage.disk_bytes
        wanted = count + self._reserved_bytes
        entries = len(usage.evictable)
        if (used + wanted <= limit and entries <= entries_max) or self.is_busy:
            return False
        ahead = int(max(0, limit - usage.kept_disk_bytes) * EVICT_AHEAD)
        target_bytes = max(limit - wanted - ahead, used - wanted - STEP_BYTES) if used + wanted > limit else used
        for entry, chunks in victims(self._candidates()):
            is_surplus = len(usage.evictable) > entries_max and not entry.is_in_use
            if (usage.disk_bytes <= target_bytes and not is_surplus) or entries - len(usage.evictable) >= STEP_ENTRIES:
                break
            self._evict(entry, chunks, is_surplus=is_surplus)
        self.owed_bytes = max(0, self.owed_bytes - (used - usage.disk_bytes))
        return usage.disk_bytes < used or len(usage.evictable) < entries

    def _evict(self, entry: Entry, chunks: range, *, is_surplus: bool) -> None:
        """Evict these chunks, and then delete their entry if it is empty and has no readers."""
        had_chunks = entry.present > 0 or (bool(entry.begun) and not entry.is_in_use)
        if chunks:
            self._cache.evict(entry, chunks)
        if entry.present or entry.readers:
            return
        # The latest entries that never had a chunk stay, because their clients are about to read them.
        if had_chunks or is_surplus or (len(self._usage.empty) > ENTRIES_UNCOUNTED and not entry.is_in_use):
            self._cache.forget(entry)

    def _candidates(self) -> Iterable[Entry]:
        """Return the entries from which one step chooses what to evict.

        In a cache with very many entries, the oldest are remembered, so that most steps need not sort all entries.
        """
        evictable = self._usage.evictable
        oldest = [
            entry
            for entry, last_read in self._oldest.items()
            if entry.last_read == last_read and entry.present and entry in evictable and not entry.is_in_use
        ]
        if len(oldest) >= STEP_ENTRIES:
            return oldest
        count = OLDEST_COUNT if len(evictable) > OLDEST_COUNT else 0
        oldest = heapq.nsmallest(count, evictable, key=lambda entry: entry.last_read)
        self._oldest = {entry: entry.last_read for entry in oldest}
        return evictable
