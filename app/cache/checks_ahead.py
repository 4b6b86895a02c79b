"""Verifies the checksums of cached chunks shortly before a client reads them, unless they were verified recently.

If chunks were checked one by one, the client would wait for every check, and every check would need its own call to a
thread. Here, threads hash groups of chunks while the client receives earlier chunks.

These checks only mark correct chunks as checked. A chunk that is corrupt, unreadable or evicted meanwhile stays
unchecked, and `ChunkCache.check` deals with it when a client needs it. These checks therefore need not protect chunks
from eviction, and have no errors to report.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

from app.cache.entry import Entry
from app.cache.hashing import hash_of
from app.cache.open_file import Storage
from app.concurrency.tasks import Tasks
from app.concurrency.threads import DISK_THREADS, Threads
from app.content.byte_range import ByteRange

GROUP_CHUNKS = 8
"""How many chunks a thread hashes in one call."""

AHEAD_CHUNKS = 4 * GROUP_CHUNKS
"""How many chunks are checked ahead of a client. This limits the wasted hashing if the client disconnects."""

GROUPS_AT_ONCE = DISK_THREADS // 2
"""How many groups are hashed at the same time.

Half of the disk threads stay free, so that on a slow disk, single chunks for peers and small reads do not queue behind
the groups.
"""


class ChecksAhead:
    """Hashes groups of chunks in the background. Clients that read the same chunks share these checks."""

    def __init__(
        self, threads: Threads, tasks: Tasks, clock: Callable[[], float], is_fresh: Callable[[Entry, int], bool]
    ) -> None:
        self._threads = threads
        self._tasks = tasks
        self._clock = clock
        self._is_fresh = is_fresh
        self._slots = asyncio.Semaphore(GROUPS_AT_ONCE)
        self._running: dict[tuple[Entry, int], asyncio.Task[None]] = {}

    def start(self, entry: Entry, chunks: range) -> None:
        """Start hashing the `chunks` that are cached and need a check, and return immediately."""
        expired = [
            index
            for index in chunks
            if entry.has(index) and not self._is_fresh(entry, index) and (entry, index) not in self._running
        ]
        for first in range(0, len(expired), GROUP_CHUNKS):
            group = expired[first : first + GROUP_CHUNKS]
            task = self._tasks.create_task(self._check(entry, group), name=f"check {entry.meta.key}")
            self._running.update(((entry, index), task) for index in group)

    async def wait(self, entry: Entry, index: int) -> None:
        """Wait for the background check of chunk `index`, if any. The check continues if this call is cancelled."""
        if (task := self._running.get((entry, index))) is not None:
            await asyncio.wait([task])

    async def _check(self, entry: Entry, group: Sequence[int]) -> None:
        try:
            async with self._slots:
                with suppress(OSError):
                    await self._confirm(entry, [index for index in group if entry.has(index)])
        finally:
            for index in group:
                del self._running[entry, index]

    async def _confirm(self, entry: Entry, group: Sequence[int]) -> None:
        """Hash the chunks of `group`, and mark those that match their checksums as checked. Raises OSError."""
        if not group:
            return
        began = self._clock()
        places = [(entry.file_of(index), entry.span(index)) for index in group]
        with ExitStack() as pins:
            for index in entry.elsewhere.keys() & group:  # The result would be wrong for a chunk that has moved.
                pins.enter_context(entry.pinned(index, index + 1))
            found = await self._threads.disk(_checksums, places)
        for index, checksum in zip(group, found, strict=True):
            if entry.has(index) and checksum == entry.checksum(index):
                entry.table.set_checked_at(index, max(entry.table.checked_at(index), began))


def _checksums(places: Sequence[tuple[Storage, ByteRange]]) -> list[bytes | None]:
    return [hash_of(file, span) for file, span in places]
