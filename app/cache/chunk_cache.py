"""The chunk cache: blobs, files and manifests on local disk, within a quota.

The cache knows all entries and their sizes, and reports what this node can serve. It runs on the event loop; threads
hash and delete. See also `entry` (the chunks of one entry), `layout` (the files on disk), `usage` (the totals),
`evictor` (the limit), `disk_watch` (space that other programs need) and `transit` (layers that containerd is pulling).
"""

import asyncio
import contextlib
import errno
import gc
import logging
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from weakref import WeakValueDictionary

from app.cache import advertised
from app.cache.advertised import NO_LISTENER, KeyListener
from app.cache.capacity import NO_RESERVE, DiskCapacity, blocks_of
from app.cache.checks_ahead import ChecksAhead
from app.cache.disk_watch import DiskWatch
from app.cache.entry import Entry
from app.cache.eviction import excess_of_removed
from app.cache.evictor import Evictor
from app.cache.hashing import ChunkHash, hash_of
from app.cache.layout import DATA_FILE, Layout, Meta
from app.cache.memory_limit import limit_bytes
from app.cache.ownership import RECENT_SECONDS, CacheRefused, Ownership, owned
from app.cache.transit import Transit
from app.cache.usage import Usage
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.key import ContentKey
from app.errors import SourceError
from app.settings.values import Reserve

log = logging.getLogger(__name__)

TRUST_SECONDS = 600.0
"""For how many seconds after its last check a chunk is served without being hashed again.

The first read after that time hashes the chunk, to detect corruption on disk.
"""

UNREADABLE_SECONDS = 60.0
"""For how many seconds a chunk of content listed in `peerd.keep` may be unreadable before it is dropped.

The error may be transient, and the chunk may be the last copy. Other chunks are dropped at the first read error.
"""

EMPTY_MAX = 4096
"""The maximum number of entries without cached bytes: empty files, and content of which only the size is known.

Above the limit, creating an entry deletes the oldest empty entry, unless a client is reading it. Otherwise such entries
would pile up and use memory and inodes.
"""

_ENTRIES_PER_TURN = 500

_FREEZE_ENTRIES = 10_000
"""If the cache loads at least this many entries at startup, they are hidden from the garbage collector (`gc.freeze`).

Scanning so many entries would stall the event loop, and would free nothing, because they are in no reference cycles.
`gc.freeze` is called only at startup, because a later call would also freeze the objects of running requests, and leak
them.
"""

_LASTING = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EEXIST)
"""The errors which show that an entry is damaged or is a duplicate. Other errors may be transient."""


class ChunkCache:
    """All entries of one cache folder by content key, each with its cached chunks.

    `kept` is the set of content that must not be evicted, by `Meta.content_id`. The method `keep` replaces this set.

    `unsaved_documents` has the text of each document that the migration could not write, by path. The tables of
    documents read these texts instead of the files.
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
        listener: KeyListener = NO_LISTENER,
        kept: frozenset[str] = frozenset(),
        unsaved_documents: dict[Path, str] | None = None,
    ) -> None:
        self.layout = Layout(root)
        self.unsaved_documents = unsaved_documents or {}
        self.chunk_size = chunk_size
        self.memory_chunks = limit_bytes() // chunk_size
        self.clock = clock
        self._listener = listener
        self._threads = threads
        self._evicted = evicted
        self._corrupt = corrupt
        self._entries: dict[ContentKey, Entry] = {}
        self._by_content: dict[str, tuple[Entry, ...]] = {}
        self.usage = Usage(kept)
        self.evictor = Evictor(self, self.usage, quota=quota, min_free=min_free)
        self.watch = DiskWatch(self.layout, self._entries.values(), self.usage, self.evictor, clock)
        self._checking: SingleFlight[tuple[Entry, int], bool] = SingleFlight()
        self._unreadable_since: dict[tuple[ContentKey, int], float] = {}
        self._unmoved: WeakValueDictionary[Path, Entry] = WeakValueDictionary()
        self._tasks = Tasks()
        self._backlog: asyncio.Task[None] | None = None
        self.checks_ahead = ChecksAhead(threads, self._tasks, clock, self.is_fresh)
        self.transit = Transit(self, threads, self._tasks)
        self._is_handed_over = False

    @asynccontextmanager
    async def open(self) -> AsyncIterator[ChunkCache]:
        """Lock the cache folder for the duration of the block, and load everything that earlier runs left there.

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
            self._listener.advertise(self.advertised())
            async with self._tasks:
                self._tasks.create_task(self._wait_for_former_owner(), name="former owner of the cache")
                self._tasks.keep_running(self.watch.run, name="free space of the cache's disk")
                yield self
            for entry in self:
                entry.close()

    def _load(self) -> None:
        """Load the entries that earlier runs left, and delete damaged ones. Blocks, so it runs in a thread."""
        self.layout.prepare()
        is_shared = self._ownership.is_shared
        dropped = []
        for folder in list(self.layout.contents()):
            may_be_kept = bool(self.usage.kept)
            try:
                entry = Entry.load(folder)
                may_be_kept = self.is_kept(entry)
                self._recover(entry, folder)
                if entry.present:
                    age = time.time() - (entry.folder or folder).joinpath(DATA_FILE).stat().st_mtime
                    entry.last_read = self.clock() - max(0.0, age)  # The system clock may have been set back.
                entry.is_shared = is_shared
                entry.drop_leftovers()
            except (ValueError, OSError) as error:
                if may_be_kept and isinstance(error, OSError) and error.errno not in _LASTING:
                    log.warning("%s may be kept content, and is left for the next start: %s", folder.name[:12], error)
                else:
                    log.warning("dropped %s from the cache: %s", folder.name[:12], error)
                    dropped.append(folder)
            else:
                self._add(entry)
        for folder in dropped:  # Delete only now, so that a start that fails with CacheRefused deletes no entry.
            shutil.rmtree(folder, ignore_errors=True)
        self.evictor.note_disk(self.layout.disk(), self.usage.disk_bytes)

    def _recover(self, entry: Entry, folder: Path) -> None:
        """Check a loaded entry, and repair what a crash or a power loss has left inconsistent.

        Raises:
            ValueError: the entry cannot be used, and should be deleted.
            OSError: the repair failed.
            CacheRefused: the entry is kept content, and has another chunk size.
        """
        meta = entry.meta
        if meta.chunk_size != self.chunk_size:
            if self.is_kept(entry):
                raise CacheRefused(
                    f"--chunk-size {self.chunk_size} would delete kept content, which may be the only copy; "
                    f"start with --chunk-size {meta.chunk_size}, or delete {self.layout.kept} to give it up"
                )
            raise ValueError(f"its chunks have {meta.chunk_size} bytes, but --chunk-size is {self.chunk_size}")
        if entry.verified and entry.hash_of_checksums() != meta.proof:
            # The entry counts as unverified again. After a power loss, the disk may have returned older records,
            # including the checksums of chunks that a peer forged. Where a checksum is missing, a peer could send
            # anything.
            if meta.digest is None:
                raise ValueError("it is marked as verified but has no digest")
            key = ContentKey.of_unverified(meta.digest, meta.source) if meta.key.is_promoted else meta.key
            entry.move(self.layout.content(key))
            entry.replace_meta(replace(meta, key=key, verified=False, proof=None))
        elif folder != self.layout.content(meta.key):
            if not entry.verified:
                raise ValueError("its directory belongs to other content")
            entry.move(self.layout.content(meta.key))  # `promote` was interrupted.

    async def _wait_for_former_owner(self) -> None:
        await self._ownership.wait_until_sole()
        for entry in self._entries.values():
            entry.is_shared = False
        self.make_room(0)

    def hand_over(self) -> None:
        """Give up the cache folder to another process. Running requests can finish, but no more chunks go to disk."""
        for entry in self._entries.values():
            if entry.owned:
                before = entry.held_bytes
                entry.hand_over(is_needed=entry.readers > 0 or self.clock() - entry.last_read < RECENT_SECONDS)
                self.usage.count(entry, entry.held_bytes - before)
        self._ownership.hand_over()
        self.watch.stop_evicting()
        self._is_handed_over = True

    def get(self, key: ContentKey) -> Entry | None:
        """Return the entry under `key`, or None if there is none. The entry may have no chunks yet."""
        return self._entries.get(key)

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries.values()))

    async def __aiter__(self) -> AsyncIterator[Entry]:
        """Yield all entries, with regular pauses in which the event loop can serve requests."""
        for number, entry in enumerate(self, 1):
            yield entry
            if number % _ENTRIES_PER_TURN == 0:
                await asyncio.sleep(0)

    def content_ids(self) -> Iterable[str]:
        """Return the `Meta.content_id` of all entries."""
        return self._by_content.keys()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def chunks(self) -> int:
        """Number of cached chunks in all entries."""
        return sum(entry.present for entry in self._entries.values())

    def keep(self, content_ids: frozenset[str]) -> None:
        """Replace the set of content that is never evicted. `DiskWatch` soon evicts other content if space is short.

        The cache needs its own copy of such content, because containerd may delete its blobs at any time. So if the new
        set includes an entry that is served from containerd's file, that entry is removed, and must be cached again.
        """
        changed = [entry for one in self.usage.kept ^ content_ids for entry in self._by_content.get(one, ())]
        self.usage.kept = content_ids
        for entry in changed:
            if entry.owned:
                self.usage.reclassify(entry)
            else:
                self.forget(entry)

    def is_kept(self, entry: Entry) -> bool:
        """Return whether an entry is kept content, which is never evicted."""
        return self.usage.is_kept(entry)

    def _add(self, entry: Entry) -> None:
        self._entries[entry.meta.key] = entry
        content_id = entry.meta.content_id
        self._by_content[content_id] = (*self._by_content.get(content_id, ()), entry)
        self.usage.add(entry)

    def advertised(self) -> Iterator[str]:
        """Yield the keys that advertise the cache's entries, for example after a start."""
        for entry in self._entries.values():
            yield from advertised.of(entry)

    def create(self, meta: Meta) -> Entry:
        """Create an empty entry, or return the existing entry with the same key and size.

        An existing entry with another size is deleted. Raises OSError if the disk refuses the new entry, or if the
        cache was handed over to another process.
        """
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
            self._listener.advertise(list(advertised.of(entry)))
        if len(self.usage.empty) > EMPTY_MAX:
            oldest = next(iter(self.usage.empty))
            self.usage.empty.move_to_end(oldest)
            if not oldest.readers:
                self.forget(oldest)
        return entry

    def create_or_scratch(self, meta: Meta) -> Entry:
        """Return the result of `create`, or a temporary entry if the disk refuses a new one."""
        try:
            return self.create(meta)
        except OSError as error:
            log.warning("%s is served without being cached: %s", meta.key, error)
            return self.scratch(meta)

    def scratch(self, meta: Meta) -> Entry:
        """Return a temporary entry for a single client, outside the cache.

        Its data is deleted with the last reference to the entry.
        """
        return Entry(meta, None, scratch_in=self.layout.scratch)

    def commit(self, entry: Entry, index: int, checksum: bytes) -> None:
        """Record that chunk `index` has been written completely, and that its bytes hash to `checksum`."""
        before = entry.held_bytes
        was_new = not entry.has(index)
        entry.commit(index, checksum, self.clock())
        if self._entries.get(entry.meta.key) is not entry:
            for chunks in excess_of_removed(entry, self.limit):
                entry.drop(chunks)
            return
        self.usage.count(entry, entry.held_bytes - before)
        if was_new:
            keys = [advertised.partial(entry.meta.key, index * entry.meta.chunk_size)]
            if advertised.is_whole(entry):
                keys.append(advertised.whole(entry.meta.key))
            self._listener.advertise(keys)

    def leave(self, entry: Entry, index: int, position: int, so_far: ChunkHash | None) -> None:
        """Record that a fetch ended in the middle of chunk `index`, at the blob offset `position`.

        `so_far` is the running hash with which the next fetch can resume. If it is None, the chunk's bytes are
        discarded.
        """
        entry.leave(index, position, so_far, self.clock())
        if self._entries.get(entry.meta.key) is entry:
            self.usage.count(entry, 0)

    def save_trace(self, entry: Entry) -> None:
        """Write an entry's `access_trace` to disk, unless the entry has left the cache. Raises OSError."""
        if entry.folder is not None:
            before = entry.trace_blocks
            entry.trace_blocks = blocks_of(entry.access_trace.save(entry.folder))
            self.usage.document_blocks += entry.trace_blocks - before

    def replaced_by(self, entry: Entry) -> list[Entry]:
        """Return the cached entries that become unnecessary once `entry` is served from containerd's file.

        An entry is unnecessary if it has the same key, or if it is a complete copy of the same blob and its key is not
        private.
        """
        same = self._by_content.get(entry.meta.content_id, ())
        return [one for one in same if one.meta.key == entry.meta.key or (one.whole and one.meta.key.is_promoted)]

    def adopt(self, entry: Entry) -> None:
        """Add an entry that is served from a complete file in containerd's store, and delete the cache's own copy.

        containerd's file does not count towards the quota. Nothing is done for kept content, which needs its own copy.
        """
        if self.is_kept(entry):
            return
        for known in self.replaced_by(entry):
            self.forget(known)
        self._add(entry)
        self._listener.advertise(list(advertised.of(entry)))

    @property
    def quota(self) -> int:
        """The configured limit, in bytes on disk."""
        return self.evictor.quota

    @property
    def limit(self) -> int:
        """The cache's current size limit in bytes: the quota, or less if the disk is short of space."""
        return self.evictor.limit

    @property
    def content_limit(self) -> int:
        """The current size limit for entries, in bytes. It excludes the space for small documents, such as tags."""
        return self.evictor.content_limit

    @property
    def capacity(self) -> DiskCapacity:
        """How much space the disk can spare for the cache, according to the last measurement."""
        return self.evictor.capacity

    @property
    def used_bytes(self) -> int:
        """The total size of the cached chunks that count towards the quota."""
        return self.usage.used_bytes

    @property
    def kept_bytes(self) -> int:
        """The part of `used_bytes` that is never evicted."""
        return self.usage.kept_bytes

    @property
    def kept_disk_bytes(self) -> int:
        """`kept_bytes` plus the disk space of the kept entries' folders and metadata files."""
        return self.usage.kept_disk_bytes

    def reserve(self, count: int) -> None:
        """Make room for `count` bytes that will be fetched. They count as used until `release`.

        If making room takes longer, it continues in the task `backlog`. The caller must then wait for that task before
        it writes the bytes.
        """
        self.evictor.reserve(count)
        if self.evictor.owed_bytes and self.backlog is None:
            self._backlog = self._tasks.create_task(self.evictor.catch_up(), name="evict for reserved bytes")

    @property
    def backlog(self) -> asyncio.Task[None] | None:
        """The task that is still evicting to make room for reserved bytes, or None if there is no such task.

        Fetches wait for this task, because downloading is faster than deleting many small files.
        """
        return None if self._backlog is None or self._backlog.done() else self._backlog

    def release(self, count: int) -> None:
        """Release `count` reserved bytes after their fetch has ended, whether or not they were cached."""
        self.evictor.release(count)

    def make_room(self, count: int) -> None:
        """Run one step of eviction, to make room for `count` more bytes. One step may not free enough."""
        self.evictor.make_room(count)

    def chunks_ahead(self, most: int) -> int:
        """Return how many chunks to fetch ahead of a client: at least one, and at most `most`.

        In a small cache, the chunks are also limited to 1/4 of the space for evictable content.
        """
        return max(1, min(most, (self.content_limit - self.usage.kept_disk_bytes) // (4 * self.chunk_size)))

    def evict(self, entry: Entry, chunks: range) -> None:
        """Remove chunks that the evictor has chosen."""
        before = entry.held_bytes
        self.drop(entry, chunks, is_last=len(chunks) == entry.meta.chunks)
        self._evicted(before - entry.held_bytes)

    def clear_place(self, entry: Entry, index: int) -> None:
        """Make chunk `index` writable in the data file, if possible.

        Old bytes at the chunk's position are not overwritten while clients may still be reading them.
        """
        # The bytes of a failed fetch are not hashed again, so the fetch is resumed only within TRUST_SECONDS.
        if (begun := entry.begun.get(index)) is not None and self.clock() - begun.since >= TRUST_SECONDS:
            self.leave(entry, index, begun.position, None)
        if entry.owned:
            entry.allow_overwriting(index)

    def drop(self, entry: Entry, chunks: range, *, is_last: bool = False) -> None:
        """Remove chunks from an entry, and withdraw the keys that this node can no longer serve.

        `is_last` says that `chunks` covers the whole entry. If the entry is also unused, no hole is punched into its
        file, because the caller is about to delete the file.
        """
        known = self._entries.get(entry.meta.key) is entry
        before = entry.held_bytes
        was_whole = advertised.is_whole(entry)
        starts = [entry.span(index).start for index in entry.table.cached(chunks)]
        if not (is_last and entry.abandon()):
            entry.drop(chunks)
        if not known:
            return
        self.usage.count(entry, entry.held_bytes - before)
        withdrawn = [advertised.whole(entry.meta.key)] if was_whole else []
        withdrawn += advertised.emptied(entry, starts)
        if withdrawn:
            self._listener.withdraw(withdrawn)

    def promote(self, entry: Entry) -> Entry:
        """Mark an entry as verified and, unless its key is private, change its key to the bare digest.

        Returns the entry that now has the content. If a complete entry already exists under the digest, that entry is
        returned, and `entry` is deleted.
        """
        digest = entry.meta.digest
        if digest is None:
            raise ValueError(f"{entry} has no digest to be promoted to")
        if entry.verified:
            return entry
        key = ContentKey.of_digest(digest) if entry.meta.key.is_promoted else entry.meta.key
        return self._rekey(entry, replace(entry.meta, key=key, verified=True, proof=entry.hash_of_checksums()))

    def share(self, entry: Entry) -> None:
        """Change the key of a verified entry to its bare digest, so that all requests for the digest find the entry.

        This is needed for an entry with a private key, which does not get the digest as its key when it is verified.
        """
        if not entry.verified or entry.meta.digest is None:
            raise ValueError(f"{entry} is not verified")
        self._rekey(entry, replace(entry.meta, key=ContentKey.of_digest(entry.meta.digest)))

    def _rekey(self, entry: Entry, meta: Meta) -> Entry:
        """Move an entry to the key in `meta`, and return the entry.

        If a complete entry has that key already, that entry is returned instead, and `entry` is deleted.
        """
        key = meta.key
        if self._entries.get(entry.meta.key) is not entry:
            entry.meta = meta  # Removed meanwhile; only its current readers still use it.
            return entry
        known = self._entries.get(key)
        if known is not None and known is not entry and known.whole:
            self.forget(entry)
            return known
        if known is not None and known is not entry:
            self.forget(known)
        self._listener.withdraw(list(advertised.of(entry)))
        del self._entries[entry.meta.key]
        self._entries[key] = entry
        self._move(entry, meta)
        entry.meta = meta
        self._listener.advertise(list(advertised.of(entry)))
        return entry

    def _move(self, entry: Entry, meta: Meta) -> None:
        """Move an entry to the folder of its new key.

        `meta.json` changes first, so that the next start can complete the move after a crash or a disk error.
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
        """Free `folder` for a new entry, if a verified entry is still there because its move failed.

        The verified entry loses its folder, and is served from its open data file from then on.
        """
        if (entry := self._unmoved.pop(folder, None)) is not None and entry.folder == folder:
            before = entry.held_bytes
            entry.detach()
            self.usage.count(entry, entry.held_bytes - before)

    def forget(self, entry: Entry) -> int:
        """Delete an entry; clients that are reading it can finish. Returns the size of its cached chunks."""
        freed = entry.held_bytes
        if self._entries.get(entry.meta.key) is not entry:
            return freed
        self._listener.withdraw(list(advertised.of(entry)))
        del self._entries[entry.meta.key]
        content_id = entry.meta.content_id
        if others := tuple(one for one in self._by_content.pop(content_id) if one is not entry):
            self._by_content[content_id] = others
        self.usage.remove(entry)
        self.evictor.note_removed(entry)
        entry.scratch_in = self.layout.trash  # If its file was deleted, its readers need a temporary file.
        folder = entry.detach()
        if folder is not None:
            # If the disk refuses the rename, the folder stays, and the next start loads it again.
            with contextlib.suppress(OSError):
                trash = self.layout.discard(folder)
                task = self._tasks.create_task(self._threads.disk(shutil.rmtree, trash, True), name=f"delete {trash}")
                self.evictor.deleting.add(task)
                task.add_done_callback(self.evictor.deleting.discard)
        return freed

    def is_fresh(self, entry: Entry, index: int) -> bool:
        """Return whether chunk `index` has matched its checksum within the last `TRUST_SECONDS`."""
        checked_at = entry.table.checked_at(index)
        return bool(checked_at) and self.clock() - checked_at < TRUST_SECONDS

    async def check(self, entry: Entry, index: int) -> bool:
        """Return whether chunk `index` is cached and correct. The chunk is hashed unless that was done recently.

        A corrupt chunk is dropped.

        Raises:
            OSError: the chunk cannot be checked now, but may still be correct. Either its file cannot be opened, or it
                is kept content (listed in `peerd.keep`) and has been unreadable for less than `UNREADABLE_SECONDS`.
        """
        if not self._has(entry, index):
            return False
        if entry.owned:
            self.evictor.note_transfer()
        if self.is_fresh(entry, index):
            return True
        # All callers share one check. A second, slower check could drop the good chunk that replaced a corrupt chunk.
        is_right = await self._checking.ask((entry, index), lambda: self._verify_chunk(entry, index))
        if is_right and entry.is_foreign(index):  # It has moved to containerd's file since it was hashed.
            return await self.check(entry, index)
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
        now = self.clock()
        span = entry.span(index)
        file = entry.file_of(index)
        with entry.pinned(index, index + 1):
            try:
                found = await self._threads.disk(hash_of, file, span)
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
            entry.table.set_checked_at(index, now)
            return True
        if index in entry.elsewhere:
            log.info("chunk %d of %s differs in containerd's file; it is fetched again", index, entry.meta.key)
        else:
            log.warning("chunk %d of %s was corrupted on disk; it is fetched again", index, entry.meta.key)
            self._corrupt()
        self.drop(entry, range(index, index + 1))
        return False
