"""The chunk cache: blobs, files and manifests on local disk, within a quota.

It knows all entries and their sizes, and reports what this node can serve. Runs on the event loop; threads hash and
delete. See also `entry` (the chunks of one entry), `layout` (the files on disk), `room` (how much of the disk may be
used) and `eviction` (what is evicted first).
"""

import asyncio
import contextlib
import errno
import gc
import heapq
import logging
import math
import shutil
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from weakref import WeakValueDictionary

from app.cache import advertised
from app.cache.advertised import NO_LISTENER, HeldListener
from app.cache.checks_ahead import ChecksAhead
from app.cache.entry import Entry
from app.cache.eviction import excess_of_removed, victims
from app.cache.hashing import hash_of
from app.cache.layout import Layout, Meta
from app.cache.open_file import OpenFile
from app.cache.ownership import RECENT_SECONDS, CacheRefused, Ownership, owned
from app.cache.room import (
    CHUNKS_MIN,
    ENTRIES_MAX,
    ENTRIES_UNCOUNTED,
    NO_RESERVE,
    WATCH_SECONDS_MAX,
    Disk,
    overhead_of,
    room_on,
    surplus_entries,
)
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.key import ContentKey
from app.errors import SourceError
from app.settings.values import Reserve

log = logging.getLogger(__name__)

TRUST_SECONDS = 600.0
"""How long a chunk is served without being hashed again. The first read after that detects corruption on disk."""

UNREADABLE_SECONDS = 60.0
"""How long a kept chunk must have been unreadable before it is dropped. The error may pass."""

WARN_SECONDS = 3600.0
"""How often a disk with less than `--cache-min-free` is logged."""

UNUSED_SECONDS = 15.0
"""How long a file may stay open although nothing uses the cache."""

EMPTY_MAX = 4096
"""Limit for entries without cached bytes: empty files, and content of which only the size is known."""

MEASURE_SECONDS = 0.1
"""How often the free disk space is measured at most, as long as the whole quota fits. It blocks the event loop."""

IDLE_SECONDS = 1.0
"""How long a disk that is below the kubelet's threshold anyway keeps the chunks of transfers, for slower nodes."""

STEP_BYTES, STEP_ENTRIES = 64 << 20, 64
"""The bytes beyond what a fetch needs, and the entries, that are evicted at once, because it blocks the event loop."""

OLDEST_COUNT = 32 * STEP_ENTRIES
"""How many of the oldest entries are remembered, so that not every step has to sort all of them."""

EVICT_AHEAD = 0.01
"""Share of the quota that is freed in addition, so that not every new chunk has to search for chunks to evict."""

_ENTRIES_PER_TURN = 500

_FREEZE_ENTRIES = 10_000
"""This many loaded entries are hidden from the garbage collector, which stops the event loop while it scans them. They
are in no cycles. Later, objects of requests would be hidden too, and never be freed."""

_LASTING = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EEXIST)
"""Errors which show that an entry is damaged, or a second copy. Others may pass."""


class ChunkCache:
    """Entries by key, each with its cached chunks.

    `quota` is the configured limit for `disk_bytes`, and `limit` the current one. `used_bytes` are those of all chunks,
    and `kept_bytes` the part of them that is never evicted (`keep`, and at first `kept`).
    """

    def __init__(
        self,
        root: Path,
        *,
        quota: int,
        chunk_size: int,
        threads: Threads,
        min_free: Reserve = NO_RESERVE,
        clock: Callable[[], float] = time.monotonic,
        evicted: Callable[[int], None] = lambda _count: None,
        corrupt: Callable[[], None] = lambda: None,
        listener: HeldListener = NO_LISTENER,
        kept: frozenset[str] = frozenset(),
    ) -> None:
        self.layout = Layout(root)
        self.quota = quota
        self.room = room_on(Disk(quota, quota), NO_RESERVE, used=0)
        self._min_free = min_free
        self.chunk_size = chunk_size
        self.used_bytes = self.kept_bytes = 0
        self.clock = clock
        self._listener = listener
        self._threads = threads
        self._evicted = evicted
        self._corrupt = corrupt
        self._entries: dict[ContentKey, Entry] = {}
        self._by_content: dict[str, list[Entry]] = {}
        self._owned_count = 0
        self._evictable: dict[Entry, None] = {}
        self._oldest: dict[Entry, float] = {}
        self._empty: OrderedDict[Entry, None] = OrderedDict()
        self._kept = kept
        self._reserved_bytes = 0
        self._measured_at = 0.0
        self._needed_at = self._warned_at = -math.inf
        self._collected_at = clock()
        self._deleting: set[asyncio.Task[None]] = set()
        self._checking: SingleFlight[tuple[Entry, int], bool] = SingleFlight()
        self._unreadable_since: dict[tuple[ContentKey, int], float] = {}
        self._unmoved: WeakValueDictionary[Path, Entry] = WeakValueDictionary()
        self._tasks = Tasks()
        self.checks_ahead = ChecksAhead(threads, self._tasks, clock, self.is_fresh)
        self._is_handed_over = False

    @asynccontextmanager
    async def open(self) -> "AsyncIterator[ChunkCache]":
        """Own the folder within this block, and load everything that earlier runs left there.

        Raises:
            CacheRefused: another node uses the folder, it cannot be created or written, or its kept content has
                another chunk size.
            OSError: the cached content cannot be read.
        """
        with owned(self.layout) as ownership:
            self._ownership: Ownership = ownership
            await self._threads.disk(self._load)
            if len(self) >= _FREEZE_ENTRIES:
                gc.freeze()
            self.make_room(0)
            self._listener.held(self.advertised())
            async with self._tasks:
                self._tasks.create_task(self._wait_for_former_owner(), name="former owner of the cache")
                self._tasks.create_task(self._watch_disk(), name="free space of the cache's disk")
                yield self
            for entry in self:
                entry.close()

    def _load(self) -> None:
        """Load the entries that earlier runs left, and delete damaged ones. Blocks, so it runs in a thread."""
        self.layout.prepare()
        is_shared, dropped = self._ownership.is_shared, []
        for folder in list(self.layout.contents()):
            may_be_kept = bool(self._kept)
            try:
                entry = Entry.load(folder)
                may_be_kept = self.is_kept(entry)
                self._recover(entry, folder)
                if entry.present:
                    age = time.time() - (entry.folder or folder).joinpath("data").stat().st_mtime
                    entry.last_read = self.clock() - max(0.0, age)  # The system clock may have been set back.
                entry.is_shared = is_shared
                entry.protect_sent()
            except (ValueError, OSError) as error:
                if may_be_kept and isinstance(error, OSError) and error.errno not in _LASTING:
                    log.warning("%s may be kept content, and is left for the next start: %s", folder.name[:12], error)
                else:
                    log.warning("dropped %s from the cache: %s", folder.name[:12], error)
                    dropped.append(folder)
            else:
                self._add(entry)
        for folder in dropped:  # Not earlier, so that a refused start deletes nothing.
            shutil.rmtree(folder, ignore_errors=True)
        self._set_room(self.layout.disk(), self.disk_bytes)

    def _recover(self, entry: Entry, folder: Path) -> None:
        """Complete a change that the end of a process interrupted. Raises ValueError, OSError or CacheRefused."""
        meta = entry.meta
        if meta.chunk_size != self.chunk_size:
            if self.is_kept(entry):
                raise CacheRefused(
                    f"--chunk-size {self.chunk_size} would delete kept content, which may be the only copy; "
                    f"start with --chunk-size {meta.chunk_size}, or delete {self.layout.kept} to give it up"
                )
            raise ValueError(f"its chunks have {meta.chunk_size} bytes, but --chunk-size is {self.chunk_size}")
        if entry.verified and entry.proof() != meta.proof:
            # The entry counts as unverified again. After a power loss, the disk may have returned older records,
            # including the checksums of chunks that a peer forged. Where one is missing, a peer could send anything.
            if meta.digest is None:
                raise ValueError("it is marked as verified but has no digest")
            key = ContentKey.of_unverified(meta.digest, meta.source) if meta.key.is_promoted else meta.key
            entry.move(self.layout.content(key))
            entry.replace_meta(replace(meta, key=key, verified=False, proof=None))
        elif folder != self.layout.content(meta.key):
            if not entry.verified:
                raise ValueError("its folder belongs to other content")
            entry.move(self.layout.content(meta.key))  # `promote` was interrupted.

    async def _watch_disk(self) -> None:
        while True:
            await asyncio.sleep(self.room.watch_seconds if self.used_bytes else WATCH_SECONDS_MAX)
            await self.restore_reserve()
            self.close_unused_files()

    def close_unused_files(self) -> None:
        """Close files that only garbage refers to. If they were deleted, that frees their space.

        An error and its frames often form a cycle. Python collects these only while it allocates, so never when idle.
        """
        if OpenFile.every and self.clock() - self._collected_at >= UNUSED_SECONDS:
            self._collected_at = self.clock()
            if not any(entry.is_in_use for entry in self._entries.values()):
                gc.collect()

    async def restore_reserve(self) -> None:
        """Measure the disk, and free the bytes and inodes that other programs have taken from its reserve."""
        used, was_deleting = self.disk_bytes, bool(self._deleting)
        disk = await asyncio.to_thread(self.layout.disk)
        if self._is_handed_over:
            return
        self._set_room(disk, max(used, self.disk_bytes))  # It may have changed before or after the measurement.
        if self.room.spare < 0 and self.clock() - self._warned_at >= WARN_SECONDS:
            self._warned_at = self.clock()
            log.warning(
                "other programs leave less than --cache-min-free %s of the disk of %s free: the cache holds only kept "
                "content and what is being transferred",
                self._min_free,
                self.layout.root,
            )
        surplus = 0 if was_deleting else surplus_entries(disk, self._min_free, len(self._entries))
        entries_max = min(ENTRIES_MAX, len(self._evictable) - surplus) if surplus else ENTRIES_MAX
        while not self._is_handed_over:
            if len(self._deleting) >= STEP_ENTRIES:
                await asyncio.wait(self._deleting)
            elif self._evict(0, self._limit_now(), entries_max):
                await asyncio.sleep(0)  # Lets requests run.
            else:
                return

    @property
    def disk_bytes(self) -> int:
        """What the chunks and the files and folders of their entries take on disk."""
        return self.used_bytes + overhead_of(self._owned_count)

    @property
    def kept_disk_bytes(self) -> int:
        """The part of `disk_bytes` that is never evicted."""
        return self.kept_bytes + overhead_of(self._owned_count - len(self._evictable))

    @property
    def limit(self) -> int:
        """The quota, or less if the disk has less `room`. Transfers always have some room on top of kept content."""
        least = self.kept_disk_bytes + min(self.quota, CHUNKS_MIN * self.chunk_size)
        return max(least, min(self.quota, self.room.spare))

    def _limit_now(self) -> int:
        """Return `limit` during transfers, and otherwise no more than the disk can spare."""
        if self.limit <= self.room.spare:
            return self.limit
        if any(entry.is_in_use for entry in self._evictable):
            self._needed_at = self.clock()
            return self.limit
        # containerd needs the most space just after a download, when it unpacks the last layer.
        may_linger = not self.room.is_above_threshold and self.clock() - self._needed_at < IDLE_SECONDS
        return self.limit if may_linger else max(0, self.room.spare)

    async def _wait_for_former_owner(self) -> None:
        await self._ownership.wait_until_sole()
        for entry in self._entries.values():
            entry.is_shared = False
        self.make_room(0)

    def hand_over(self) -> None:
        """Leave the folder to another process. Requests in flight can finish; new chunks pass through memory."""
        for entry in self._entries.values():
            if entry.owned:
                before = entry.held_bytes
                entry.hand_over(is_needed=entry.readers > 0 or self.clock() - entry.last_read < RECENT_SECONDS)
                self._count(entry, entry.held_bytes - before)
        self._ownership.hand_over()
        self._is_handed_over = True

    def get(self, key: ContentKey) -> Entry | None:
        """The entry under `key`, if there is one; it may have no chunks yet."""
        return self._entries.get(key)

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries.values()))

    async def __aiter__(self) -> AsyncIterator[Entry]:
        """Like `__iter__`, but lets requests run in between."""
        for number, entry in enumerate(self, 1):
            yield entry
            if number % _ENTRIES_PER_TURN == 0:
                await asyncio.sleep(0)

    def content_ids(self) -> Iterable[str]:
        """The `Meta.content_id` of all entries."""
        return self._by_content.keys()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def chunks(self) -> int:
        """Number of cached chunks in all entries."""
        return sum(entry.present for entry in self._entries.values())

    def keep(self, content_ids: frozenset[str]) -> None:
        """Never evict these, and only these, from now on. The next `restore_reserve` evicts others if they do not fit.

        The cache needs its own copy of them, because containerd may delete its.
        """
        changed = [entry for one in self._kept ^ content_ids for entry in self._by_content.get(one, ())]
        self._kept = content_ids
        for entry in changed:
            if entry.owned:
                self.kept_bytes += entry.held_bytes if self.is_kept(entry) else -entry.held_bytes
                self._count(entry, 0)
            else:
                self.forget(entry)

    def is_kept(self, entry: Entry) -> bool:
        """Whether an entry is never evicted."""
        return bool(self._kept) and entry.meta.content_id in self._kept

    def _add(self, entry: Entry) -> None:
        self._entries[entry.meta.key] = entry
        self._by_content.setdefault(entry.meta.content_id, []).append(entry)
        self._owned_count += entry.owned
        self._count(entry, entry.held_bytes)

    def _count(self, entry: Entry, more: int) -> None:
        """Note that an entry of the cache has `more` bytes than before."""
        if not entry.owned:
            return
        self.used_bytes += more
        if is_kept := self.is_kept(entry):
            self.kept_bytes += more
            entry.may_grow = True  # It needs no holes (`clear_place`), and would otherwise be deleted if incomplete.
            self._evictable.pop(entry, None)
        else:
            self._evictable[entry] = None
        if is_kept or entry.present:
            self._empty.pop(entry, None)
        else:
            self._empty[entry] = None

    def advertised(self) -> Iterator[str]:
        """All keys that this node can serve, for example after a start."""
        for entry in self._entries.values():
            yield from advertised.of(entry)

    def create(self, meta: Meta) -> Entry:
        """Create an empty entry, or return the one with this key and size. Raises OSError if the disk refuses it."""
        if (known := self._entries.get(meta.key)) is not None:
            if known.meta.size == meta.size:
                return known
            log.warning(
                "%s has %d bytes now instead of %d: the cached copy is deleted", meta.key, meta.size, known.meta.size
            )
            self.forget(known)
        if self._is_handed_over:
            raise OSError("another process has taken over the cache")
        self._vacate(folder := self.layout.content(meta.key))
        entry = Entry.create(meta, folder)
        entry.last_read = self.clock()
        self._add(entry)
        if entry.whole:  # An empty file is complete at once.
            self._listener.held(list(advertised.of(entry)))
        if len(self._empty) > EMPTY_MAX:
            oldest = next(iter(self._empty))
            self._empty.move_to_end(oldest)
            if not oldest.readers:
                self.forget(oldest)
        return entry

    def scratch(self, meta: Meta) -> Entry:
        """An entry that is not in the cache, for a single client. Its data is deleted with the last reference to it."""
        return Entry(meta, None, scratch_in=self.layout.scratch)

    def commit(self, entry: Entry, index: int, checksum: bytes) -> None:
        """Record that chunk `index` is in the data file and hashes to `checksum`."""
        before, was_new = entry.held_bytes, not entry.has(index)
        entry.commit(index, checksum, self.clock())
        if self._entries.get(entry.meta.key) is not entry:
            for group in excess_of_removed(entry, self.limit):
                entry.drop(group)
            return
        self._count(entry, entry.held_bytes - before)
        if was_new:
            keys = [advertised.stretch(entry.meta.key, index * entry.meta.chunk_size)]
            if advertised.is_whole(entry):
                keys.append(advertised.whole(entry.meta.key))
            self._listener.held(keys)

    def replaced_by(self, entry: Entry) -> list[Entry]:
        """The entry with the same key, and the complete ones that would get that key if they were verified."""
        same = self._by_content.get(entry.meta.content_id, ())
        return [one for one in same if one.meta.key == entry.meta.key or (one.whole and one.meta.key.is_promoted)]

    def adopt(self, entry: Entry) -> None:
        """Serve a complete file of containerd's store; it does not count for the quota. Deletes our own copy."""
        if self.is_kept(entry):
            return
        for known in self.replaced_by(entry):
            self.forget(known)
        self._add(entry)
        self._listener.held(list(advertised.of(entry)))

    def reserve(self, count: int) -> None:
        """Make room for `count` bytes that will be fetched. They count as used until `release`."""
        self.make_room(count)
        self._reserved_bytes += count

    def release(self, count: int) -> None:
        """The fetch of reserved bytes has ended, whether or not they were cached."""
        self._reserved_bytes -= count
        self.make_room(0)  # Chunks that share folios with the fetched one could not be evicted before.

    def chunks_ahead(self, most: int) -> int:
        """How many chunks to fetch ahead of a client: `most`, or a quarter of the room that kept content leaves."""
        return max(1, min(most, (self.limit - self.kept_disk_bytes) // (4 * self.chunk_size)))

    def make_room(self, count: int) -> None:
        """Evict chunks until `count` more bytes fit, or nothing more can be evicted.

        If the limit has fallen far, or many small files must go, `restore_reserve` does most of that.
        """
        # Reads of cached chunks pass 0, and must not wait for the disk.
        if count:
            self._needed_at = self.clock()
            if self.room.spare < self.quota or self.clock() - self._measured_at >= MEASURE_SECONDS:
                self._set_room(self.layout.disk(), self.disk_bytes)
        self._evict(count, self.limit)

    def _evict(self, count: int, limit: int, entries_max: float = math.inf) -> bool:
        """Evict one step towards room for `count` more bytes within `limit`. Returns whether anything was evicted.

        No step begins while the entries of the last one are being deleted.
        """
        used, wanted, entries = self.disk_bytes, count + self._reserved_bytes, len(self._evictable)
        if (used + wanted <= limit and entries <= entries_max) or len(self._deleting) >= STEP_ENTRIES:
            return False
        ahead = int(max(0, limit - self.kept_disk_bytes) * EVICT_AHEAD)
        goal = max(limit - wanted - ahead, used - wanted - STEP_BYTES) if used + wanted > limit else used
        for entry, group in victims(self._candidates()):
            is_surplus = len(self._evictable) > entries_max and not entry.is_in_use
            if (self.disk_bytes <= goal and not is_surplus) or entries - len(self._evictable) >= STEP_ENTRIES:
                break
            before = entry.held_bytes
            if group:
                self._drop(entry, group, is_last=len(group) == entry.meta.chunks)
                self._evicted(before - entry.held_bytes)
            if entry.present or entry.readers:
                continue
            # The latest entries that never had a chunk stay, because their clients are about to read them.
            if before or is_surplus or (len(self._empty) > ENTRIES_UNCOUNTED and not entry.is_in_use):
                self.forget(entry)
        return self.disk_bytes < used or len(self._evictable) < entries

    def _candidates(self) -> Iterable[Entry]:
        """The entries among which one step finds its victims. Of very many, the oldest are looked up only rarely."""
        oldest = [
            entry
            for entry, last_read in self._oldest.items()
            if entry.last_read == last_read and entry.present and entry in self._evictable and not entry.is_in_use
        ]
        if len(oldest) >= STEP_ENTRIES:
            return oldest
        count = OLDEST_COUNT if len(self._evictable) > OLDEST_COUNT else 0
        oldest = heapq.nsmallest(count, self._evictable, key=lambda entry: entry.last_read)
        self._oldest = {entry: entry.last_read for entry in oldest}
        return self._evictable

    def _set_room(self, disk: Disk, used: int) -> None:
        self._measured_at = self.clock()
        self.room = room_on(disk, self._min_free, used=used)

    def clear_place(self, entry: Entry, index: int) -> None:
        """Make chunk `index` writable in the data file if possible.

        If clients were sent its bytes, its group is evicted. In kept content, the chunk is overwritten instead.
        """
        # What a failed fetch left is not hashed again, so it is resumed only within TRUST_SECONDS.
        if (begun := entry.begun.get(index)) is not None and self.clock() - begun.since >= TRUST_SECONDS:
            entry.leave(index, begun.position, None, begun.since)
        if not entry.owned or entry.is_writable(index):
            return
        if self.is_kept(entry):
            entry.allow_overwriting(index)
        elif entry.is_separate(group := entry.group(index)):
            self._drop(entry, group)

    def _drop(self, entry: Entry, chunks: range, *, is_last: bool = False) -> None:
        """`is_last`: these are all chunks, and an idle entry is removed next, so it needs no hole."""
        known = self._entries.get(entry.meta.key) is entry
        before, offered_whole = entry.held_bytes, advertised.is_whole(entry)
        starts = [entry.span(index).start for index in chunks if entry.has(index)]
        if not (is_last and entry.abandon()):
            entry.drop(chunks)
        if not known:
            return
        self._count(entry, entry.held_bytes - before)
        gone = [advertised.whole(entry.meta.key)] if offered_whole else []
        gone += advertised.emptied(entry, starts)
        if gone:
            self._listener.gone(gone)

    def promote(self, entry: Entry) -> Entry:
        """Mark an entry as verified, and share it under its digest if its key allows that.

        Returns the entry that now has the digest: another one if that was complete first.
        """
        digest = entry.meta.digest
        if digest is None:
            raise ValueError(f"{entry} has no digest to be promoted to")
        if entry.verified:
            return entry
        key = ContentKey.of_digest(digest) if entry.meta.key.is_promoted else entry.meta.key
        meta = replace(entry.meta, key=key, verified=True, proof=entry.proof())
        if self._entries.get(entry.meta.key) is not entry:
            entry.meta = meta  # Removed meanwhile; only its current readers still use it.
            return entry
        known = self._entries.get(key)
        if known is not None and known is not entry and known.whole:
            self.forget(entry)
            return known
        if known is not None and known is not entry:
            self.forget(known)
        self._listener.gone(list(advertised.of(entry)))
        del self._entries[entry.meta.key]
        self._entries[key] = entry
        self._move(entry, meta)
        entry.meta = meta
        self._listener.held(list(advertised.of(entry)))
        return entry

    def _move(self, entry: Entry, meta: Meta) -> None:
        """Move an entry to the folder of its new key.

        `meta.json` changes first. The next start completes a move that a crash or the disk prevented.
        """
        try:
            entry.replace_meta(meta)
            entry.move(self.layout.content(meta.key))
        except OSError as error:
            log.warning(
                "%s was verified but could not be moved: %s; it is hashed again after a restart", meta.key, error
            )
            if entry.folder is not None:
                self._unmoved[entry.folder] = entry

    def _vacate(self, folder: Path) -> None:
        """Take a folder from a verified entry that could not leave it. That entry keeps its file open instead."""
        if (entry := self._unmoved.pop(folder, None)) is not None and entry.folder == folder:
            before = entry.held_bytes
            entry.detach()
            self._count(entry, entry.held_bytes - before)

    def forget(self, entry: Entry) -> int:
        """Delete an entry; clients that are reading it can finish. Returns the number of freed bytes."""
        freed = entry.held_bytes
        if self._entries.get(entry.meta.key) is not entry:
            return freed
        self._listener.gone(list(advertised.of(entry)))
        del self._entries[entry.meta.key]
        self._by_content[content_id := entry.meta.content_id].remove(entry)
        if not self._by_content[content_id]:
            del self._by_content[content_id]
        self._owned_count -= entry.owned
        self._count(entry, -entry.held_bytes)
        self._evictable.pop(entry, None)
        self._oldest.pop(entry, None)
        self._empty.pop(entry, None)
        entry.scratch_in = self.layout.trash  # For its readers, if its file was deleted.
        folder = entry.detach()
        if folder is not None:
            # If the disk refuses the rename, the folder stays, and the next start loads it again.
            with contextlib.suppress(OSError):
                trash = self.layout.discard(folder)
                task = self._tasks.create_task(self._threads.disk(shutil.rmtree, trash, True), name=f"delete {trash}")
                self._deleting.add(task)
                task.add_done_callback(self._deleting.discard)
        return freed

    def is_fresh(self, entry: Entry, index: int) -> bool:
        """Whether chunk `index` was hashed recently and was correct."""
        checked_at = entry.checked_at[index]
        return bool(checked_at) and self.clock() - checked_at < TRUST_SECONDS

    async def check(self, entry: Entry, index: int) -> bool:
        """Whether chunk `index` is cached and correct. Hashes it unless that was done recently.

        Drops a corrupt chunk. Raises OSError if no file can be opened now, or a kept chunk has been unreadable only for
        a short time; the chunk may still be correct.
        """
        if not self._has(entry, index):
            return False
        if entry.owned:
            self._needed_at = self.clock()
        if self.is_fresh(entry, index):
            return True
        # One check for all callers: a second, slower one could drop the chunk that has replaced a corrupt one.
        is_right = await self._checking.ask((entry, index), lambda: self._verify_chunk(entry, index))
        return is_right and self._has(entry, index)  # It may have been evicted or deleted meanwhile.

    def _has(self, entry: Entry, index: int) -> bool:
        if entry.is_deleted():
            self.forget(entry)
        return entry.has(index)

    async def _prepare(self, entry: Entry, *, has_mismatch: bool = False) -> bool:
        try:
            await entry.prepare(has_mismatch=has_mismatch)
        except SourceError as error:
            log.warning("%s is not served any more: %s", entry.meta.key, error)
            self.forget(entry)
            return False
        return True

    async def _verify_chunk(self, entry: Entry, index: int) -> bool:
        if not (await self._prepare(entry) and self._has(entry, index)):
            return False
        now, span, file = self.clock(), entry.span(index), entry.file()
        with entry.pinned(index, index + 1):
            try:
                # The thread refers to the file object, because a bare descriptor could be closed and its number reused.
                found = await self._threads.disk(lambda: hash_of(file.fileno(), span))
            except OSError as error:
                log.warning("chunk %d of %s cannot be read: %s", index, entry.meta.key, error)
                since = self._unreadable_since.setdefault((entry.meta.key, index), now)
                if self.is_kept(entry) and now - since < UNREADABLE_SECONDS:
                    raise
                found = None
        self._unreadable_since.pop((entry.meta.key, index), None)
        if not (await self._prepare(entry, has_mismatch=found != entry.checksum(index)) and entry.has(index)):
            return False
        if found == entry.checksum(index):
            entry.checked_at[index] = now
            return True
        log.warning("chunk %d of %s was corrupted on disk; it is fetched again", index, entry.meta.key)
        self._corrupt()
        self._drop(entry, range(index, index + 1))
        return False
