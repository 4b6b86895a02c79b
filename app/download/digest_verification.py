"""Verifies blobs against their digests while their chunks are received.

Each blob has one running hash, which follows the received chunks from the first chunk up to the first gap. So a blob
that was read in order is verified immediately after its last byte. If the blob was read out of order, the chunks after
a gap are hashed from disk once the gap is closed. A verified blob is normally shared under its digest. A blob that
fails verification is deleted, and for a while it is not fetched from the peers that may have sent the wrong bytes.

If a client will wait for the verification, the chunks that it has read stay pinned until they are hashed. The client is
also slowed down if it gets far ahead of the hash (`keep_up`). Otherwise those chunks could leave the page cache, and
hashing would have to read them from disk.

containerd hashes each layer itself, and containerd's file then replaces the cached copy. So if containerd is the first
to read a layer, the verification is usually left to containerd. Such a layer is hashed here only if another client
reads it, or if it stays in the cache (decision 0007).

A chunk may be evicted after it was hashed, and be fetched again with other bytes. The hash then starts again, so that
only bytes that were hashed are marked as verified. `Entry.disagreements` counts these cases.
"""

import asyncio
import logging
import weakref
from collections.abc import Callable

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.hashing import updated
from app.cache.open_file import Slice
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Content, SourceKind, Stat
from app.download.downloader import Downloader
from app.errors import DigestMismatch, PeerdError, anew

log = logging.getLogger(__name__)

AT_ONCE = 8
"""Up to this many chunks are hashed in one call to a thread. Batching saves time, because each switch to a thread and
back has a cost."""

TOGETHER = 4
"""Background hashing waits until this many new chunks are available, or until the blob's last chunk is. This saves
switches between threads."""

LEFT_SECONDS = 30.0
"""How many seconds peerd waits, after the last read of a layer, for containerd to verify the layer.

After that, peerd hashes the layer itself. Normally this is not needed, because containerd's verified file has replaced
the cached copy by then. The wait is extended while containerd has the complete layer on disk, because hashing would
slow down its unpacking.
"""


class _RunningHash:
    """The running hash of one blob."""

    def __init__(self, digest: Digest, entry: Entry) -> None:
        self.lock = asyncio.Lock()
        self.following = False
        self.mismatch: DigestMismatch | None = None
        self._digest = digest
        self.restart(entry)

    def restart(self, entry: Entry) -> None:
        """Discard the hash so far, and start again at the first chunk."""
        self.hash = self._digest.hasher()
        self.next_chunk = 0
        self.disagreements = entry.disagreements

    def is_through(self, entry: Entry) -> bool:
        """Return whether every chunk was hashed, and no chunk has been replaced by different bytes since."""
        return self.next_chunk == entry.meta.chunks and self.disagreements == entry.disagreements


class DigestVerifier:
    """Hashes blobs as their chunks arrive, and marks each blob as verified or deletes it."""

    def __init__(self, cache: ChunkCache, downloader: Downloader, *, threads: Threads, tasks: Tasks) -> None:
        self._cache = cache
        self._downloader = downloader
        self._threads = threads
        self._tasks = tasks
        self._running: weakref.WeakKeyDictionary[Entry, _RunningHash] = weakref.WeakKeyDictionary()
        self._left: dict[ContentKey, tuple[Content, Entry, asyncio.TimerHandle]] = {}
        self._on_success: list[Callable[[], None]] = []
        for entry in cache:  # An earlier process may have cached complete blobs without verifying them.
            if (meta := entry.meta).digest is not None and entry.whole and not entry.verified:
                self._leave(Content(meta.key, meta.digest, meta.size, Stat(meta.size, None), None), entry, LEFT_SECONDS)

    def follow_successes(self, listener: Callable[[], None]) -> None:
        """Call `listener` from now on, each time a blob has been marked as verified."""
        self._on_success.append(listener)

    def _of(self, entry: Entry, digest: Digest) -> _RunningHash:
        running = self._running.get(entry)
        if running is None:
            running = self._running[entry] = _RunningHash(digest, entry)
        return running

    def leave_to_client(self, content: Content, entry: Entry, wanted: ByteRange) -> bool:
        """Decide at the start of a read whether to leave digest verification to the client, and return True if so.

        Only containerd's content store is trusted to verify a blob. It may then get the whole blob before this node has
        verified it.
        """
        if content.key in self._left:
            # A range of containerd that starts later in the blob is a parallel request of the same pull.
            if not (content.is_for_containerd and wanted.start):
                self._take_back(content.key)
        elif content.is_verified_by_client and len(wanted) == content.size and self._can_wait(entry):
            self._leave(content, entry, LEFT_SECONDS)
        return content.key in self._left

    def _can_wait(self, entry: Entry) -> bool:
        """Return whether this node can postpone verifying the blob's digest.

        All of these conditions must hold:

        - The blob has one reader, has no cached chunk yet, and is not verified.
        - The blob is not on the operator's keep list, and has not recently failed verification.
        - The blob is small enough to stay in the cache.
        - The blob has several chunks. A single chunk is verified before the response begins, so that containerd can
          still fall back to the registry.
        """
        is_new = entry.readers == 1 and not (entry.present or entry.verified)
        is_needed = self._cache.is_kept(entry) or self._downloader.is_suspect(entry.meta.key)
        return is_new and not is_needed and entry.meta.chunks > 1 and self._downloader.cursors.fits(entry)

    def _leave(self, content: Content, entry: Entry, seconds: float) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, self._expire, content, entry)
        self._left[content.key] = content, entry, timer

    def _expire(self, content: Content, entry: Entry) -> None:
        is_in_use = entry.readers or self._cache.transit.is_stored(entry)
        idle_seconds = 0.0 if is_in_use else self._cache.clock() - entry.last_read
        if idle_seconds < LEFT_SECONDS:
            self._leave(content, entry, LEFT_SECONDS - idle_seconds)
        else:
            self._take_back(content.key)

    def catch_up(self) -> None:
        """Start hashing the layers that containerd was expected to verify, except those that a client is reading.

        A layer remains unverified if containerd's file never replaces the cached copy, for example because the pull
        failed or containerd discards layers after unpacking.
        """
        for key in [key for key, (_, entry, _) in self._left.items() if not entry.readers]:
            self._take_back(key)

    def _take_back(self, key: ContentKey) -> None:
        content, entry, timer = self._left.pop(key)
        timer.cancel()
        if self._cache.get(key) is entry:
            self.follow(content, entry)

    def follow(self, content: Content, entry: Entry) -> None:
        """Continue the blob's hash in the background, up to the next missing chunk.

        Call this on the event loop after a chunk was received. It returns immediately.
        """
        if content.digest is None or entry.verified or content.key in self._left:
            return
        running = self._of(entry, content.digest)
        last = min(running.next_chunk + TOGETHER, entry.meta.chunks) - 1
        # A chunk that the disk refused is held only briefly, and would have to be fetched again.
        is_due = entry.has(last) or self._downloader.in_memory(entry, running.next_chunk) is not None
        if not running.following and is_due and self._is_at_hand(entry, running):
            running.following = True
            self._tasks.create_task(self._follow(content, entry, running), name=f"prove {content.key}")

    def _is_at_hand(self, entry: Entry, running: _RunningHash) -> bool:
        index = running.next_chunk
        return index < entry.meta.chunks and (entry.has(index) or self._downloader.in_memory(entry, index) is not None)

    async def _follow(self, content: Content, entry: Entry, running: _RunningHash) -> None:
        try:
            while await self._follow_once(content, entry, running):
                pass
        except (PeerdError, OSError) as error:
            log.warning("%s: %s", content.key, error)
        finally:
            running.following = False
            self._cache.make_room(0)  # Chunks that were being hashed could not be evicted.

    async def _follow_once(self, content: Content, entry: Entry, running: _RunningHash) -> bool:
        """Hash the next chunks, or compare the finished hash with the digest. Return whether to continue.

        The lock is released after each call, so that waiting clients can take it.
        """
        async with running.lock:
            if entry.verified or running.mismatch is not None:  # A client's `verify` has already concluded.
                return False
            if self._is_at_hand(entry, running):
                return await self._hash_on(content, entry, running, fetch=False)
            if running.is_through(entry):
                self._conclude(content, entry, running)
            return False

    async def verify(self, content: Content, entry: Entry) -> None:
        """Verify the whole blob, fetching any missing chunks. Does nothing if it has no digest.

        Raises:
            DigestMismatch: the blob does not match its digest, and was deleted.
            PeerdError: a chunk cannot be obtained.
        """
        if content.digest is None or entry.verified:
            return
        running = self._of(entry, content.digest)
        async with running.lock:
            if running.mismatch is not None:
                raise anew(running.mismatch)
            while not entry.verified and not running.is_through(entry):
                await self._hash_on(content, entry, running, fetch=True)
            if not entry.verified:
                self._conclude(content, entry, running)

    async def keep_up(self, content: Content, entry: Entry, index: int) -> int:
        """Delay a client at chunk `index` if hashing lags behind, and return how many earlier chunks are hashed.

        The first case that applies decides:

        - If there is nothing to verify, return `index` without waiting.
        - If the cache is short of room, wait until all earlier chunks are hashed, so that they can be unpinned.
        - If background hashing is more than AT_ONCE chunks behind, wait for its current batch.

        Raises PeerdError if a chunk cannot be obtained.
        """
        if content.digest is None or entry.verified:
            return index
        running = self._of(entry, content.digest)
        if running.next_chunk < index and not self._downloader.has_room(entry):
            async with running.lock:
                while running.next_chunk < index:
                    await self._hash_on(content, entry, running, fetch=True)
        elif running.following and running.next_chunk + AT_ONCE < index:
            async with running.lock:
                pass
        return min(index, running.next_chunk)

    async def _hash_on(self, content: Content, entry: Entry, running: _RunningHash, *, fetch: bool) -> bool:
        """Hash the next available chunks. Return False if the next chunk is missing and `fetch` is not set."""
        if running.disagreements != entry.disagreements:
            # A hashed chunk has been replaced by a different one.
            running.restart(entry)
        first = running.next_chunk
        stop = min(first + AT_ONCE, entry.meta.chunks)
        slices: list[Slice] = []
        with entry.pinned(first, stop):
            for index in range(first, stop):
                chunk = await self._slice_of(content, entry, index, fetch=fetch and index == first)
                if chunk is None:
                    break
                slices.append(chunk)
            if not slices:
                return False
            hashed = await self._threads.disk(updated, running.hash.copy(), slices)
        # Update the state only after the thread has finished, because the caller may be cancelled while it waits.
        running.hash = hashed
        running.next_chunk = first + len(slices)
        return True

    async def _slice_of(self, content: Content, entry: Entry, index: int, *, fetch: bool) -> Slice | None:
        """Return the bytes of chunk `index` as a slice; None if the chunk is missing and `fetch` is not set."""
        if not await self._cache.check(entry, index):
            if not fetch and self._downloader.in_memory(entry, index) is None:
                return None
            fill = await self._downloader.wait_for_chunk(content, entry, index)
            if not entry.has(index):
                return fill.slice(fill.span.start, fill.span.stop)
        span = entry.span(index)
        return Slice(entry.file_of(index), span.start, len(span), SourceKind.CACHE)

    def _conclude(self, content: Content, entry: Entry, running: _RunningHash) -> None:
        found = running.hash.hexdigest()
        if content.digest is not None and found == content.digest.hex:
            self._running.pop(entry, None)
            self._cache.promote(entry)
            for listener in self._on_success:
                listener()
            return
        self._downloader.suspect(content.key)
        self._cache.forget(entry)
        running.mismatch = DigestMismatch(
            f"{content.key} hashes to {found}; it was deleted, and the next request fetches it again"
        )
        raise anew(running.mismatch)
