"""Serves containerd's blobs as part of this node's content, without a copy of their bytes.

Each blob of a shared image gets an entry in the chunk cache whose file is containerd's own. Clients, peers and content
lists treat it like any other entry. It does not count towards the quota, is never evicted, and is removed when
containerd deletes the blob. The cache deletes its own copy of the blob, so that the node does not store the blob twice.
Content that the operator keeps cached permanently (`peerd.keep`) is the exception: it is served from the cache's own
copy.

If the content folder is not readable, the bytes come through containerd's API. Chunks for other nodes are then read on
demand and not cached. Clients of this node read through the cache.

containerd verified a blob when it pulled it, but data on disks can become corrupt. So the whole blob is read once
before its first chunk is sent. If it matches its digest, the checksums of its chunks are valid, and chunks are checked
against these checksums from then on.

That first read is skipped if the cache already knows the checksums of all chunks. If the cache's copy was not verified,
a checksum counts as correct once the chunk in containerd's file matches it. After a mismatch, the whole blob is read to
find out whether the checksum or the file is wrong.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import override

from app.cache.advertised import KeyListener
from app.cache.chunk_cache import ChunkCache
from app.cache.chunk_table import ChunkTable
from app.cache.entry import Entry
from app.cache.hashing import hash_of
from app.cache.layout import CHECKSUM_SIZE, Meta
from app.cache.open_file import OpenFile
from app.concurrency.tasks import Tasks
from app.containerd.store.content_store import ContainerdStore
from app.containerd.store.inventory import Change, SharedBlob
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey, common_name
from app.content.manifest_document import is_document_type
from app.content.names import Name, Resolution
from app.content.source import Candidate, Content, Sink, SourceKind
from app.errors import SourceError, SourceUnavailable

log = logging.getLogger(__name__)

READS_MAX = 8
"""How many reads for peers may use containerd's API at a time.

Further reads wait. This limits memory use, because each read holds its chunks in memory.
"""


class StoreEntry(Entry):
    """A cache entry for a complete blob in containerd. It is read from containerd's file, and never written."""

    owned = False

    def __init__(self, blob: SharedBlob, chunk_size: int, store: ContainerdStore, shared_blobs: SharedBlobs) -> None:
        super().__init__(_meta(blob, chunk_size), None)
        self._digest = blob.digest
        self._store = store
        self._shared_blobs = shared_blobs
        self._has_checksums = self._is_verified = False
        for index in range(self.meta.chunks):
            self.table.put(index, bytes(CHECKSUM_SIZE), is_cached=True)

    @override
    def file(self) -> OpenFile:
        """Return containerd's open file.

        Raises OSError if the file cannot be opened. If containerd has deleted the file, the blob also stops being
        shared.
        """
        opened = self._file() if self._file is not None else None
        if opened is None:
            if (opened := self._store.open_file(self._digest)) is None:
                self._store.withdraw_deleted(self._digest)
                raise FileNotFoundError(f"containerd has no readable file of {self._digest} any more")
            self._hold(opened)
        return opened

    @override
    def is_deleted(self) -> bool:
        """Return whether no chunk can be served any more, as when containerd has deleted a file that is not open."""
        with suppress(OSError):
            self.file()  # Withdraws the blob if the file was deleted.
        return not self.present

    @override
    def detach(self) -> None:
        """Prepare the entry for its removal, so that clients that are reading it can finish.

        If containerd's file can be opened and the checksums are known, the file is held open for these clients.
        Otherwise, they get the rest from other sources.
        """
        with suppress(OSError):
            if self._has_checksums:  # Without checksums, the store would have to hash a blob that it no longer shares.
                self._retained_file = self.file()
                return
        self._lose_all()

    @override
    def _lose_all(self) -> None:
        if not self._is_verified:  # Other sources must not be compared with checksums that may be wrong.
            self.table = ChunkTable()
        super()._lose_all()

    @override
    def origin(self, index: int) -> SourceKind:
        """Return containerd as the source, however often the chunk was read before."""
        return SourceKind.CONTAINERD

    def inherit_checksums(self, cached: Entry) -> None:
        """Take over the checksums of the cache's copy, if all are known, so that the blob need not be read first."""
        if cached.owned and cached.is_known and cached.meta.size == self.meta.size and not self._is_verified:
            self._set_checksums(cached.checksums())
            self._has_checksums = True
            self._is_verified = cached.verified

    @override
    async def prepare(self, *, has_mismatch: bool = False) -> None:
        """Read the whole blob to verify its digest and compute its checksums, if that is needed.

        The blob is read in two cases:

        - Its checksums are unknown.
        - Its checksums came from an unverified copy in the cache, and a chunk did not match (`has_mismatch`).

        Raises SourceError if the blob is corrupt or cannot be read.
        """
        if not self._is_verified and (has_mismatch or not self._has_checksums):
            try:
                self._set_checksums(await self._shared_blobs.verify(self._digest))
            except SourceError:
                self._has_checksums = False
                if self._retained_file is not None:  # Otherwise the cache detaches it now.
                    self._lose_all()
                raise
            self._has_checksums = self._is_verified = True

    def _set_checksums(self, checksums: Sequence[bytes]) -> None:
        for index, checksum in enumerate(checksums):
            self.table.put(index, checksum, is_cached=self.has(index))

    @override
    def drop(self, chunks: range) -> None:
        """Stop sharing containerd's blob, because a chunk is corrupt. containerd's file is not changed.

        Clients that read this entry get these chunks from other sources.
        """
        self._store.reject(self._digest)
        for index in self.table.cached(chunks):
            self.table.put(index, self.checksum(index) or bytes(CHECKSUM_SIZE), is_cached=False)
        for index in chunks:
            self._note_sent(index)


class _LentEntry(Entry):
    """A temporary entry with some chunks of one of containerd's blobs, held in memory for one peer."""

    @property
    @override
    def bits(self) -> int:
        """A bit mask with one set bit for each chunk of the blob.

        Chunks that are not in memory are included, because the peer may request them too.
        """
        return (1 << self.meta.chunks) - 1


class SharedBlobs:
    """Keeps the cache's entries and the advertised keys in step with the blobs that containerd shares.

    It is also a `Source`, from which the node can fetch chunks with their checksums. The caller must pass every change
    of `store` to `changed`.
    """

    def __init__(self, cache: ChunkCache, store: ContainerdStore, advertiser: KeyListener, *, tasks: Tasks) -> None:
        self.chunk_size = cache.chunk_size
        self._cache = cache
        self._store = store
        self._advertiser = advertiser
        self._tasks = tasks
        self._verifications: dict[Digest, asyncio.Future[tuple[bytes, ...]]] = {}
        self._read_slots = asyncio.Semaphore(READS_MAX)

    def changed(self, change: Change) -> None:
        """Update the advertised keys and the cache's entries after containerd's content has changed.

        Call this on the event loop.
        """
        self._advertiser.withdraw(change.removed_keys())
        self._advertiser.advertise(change.added_keys())
        for digest in change.removed:
            self._verifications.pop(digest, None)
            entry = self._cache.get(ContentKey.of_digest(digest))
            if isinstance(entry, StoreEntry):
                self._cache.forget(entry)
        for blob in change.added:
            if self._store.open_file(blob.digest) is not None:
                entry = StoreEntry(blob, self.chunk_size, self._store, self)
                for known in self._cache.replaced_by(entry):
                    entry.inherit_checksums(known)
                self._cache.adopt(entry)

    def remembered(self, name: Name) -> Resolution | None:
        """Return what a tag resolves to in containerd, or None if no shared image has that tag."""
        return self._store.remembered(name)

    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        """Yield containerd as the source of a chunk, if it shares the blob and the blob can be read now."""
        if content.digest is not None and not content.is_unproven and self._store.can_serve(content):
            yield _ContainerdCandidate(self._store, self, content.digest, chunk)

    # For other nodes, if containerd's files cannot be read

    def find(self, key: str) -> tuple[int, str] | None:
        """Return the size and media type of the blob that containerd shares under `key`, or None if there is none."""
        blob = self._blob_of(key)
        return None if blob is None else (blob.size, blob.media_type)

    def hashed_bytes(self, key: str) -> int:
        """Return how many bytes the running digest verification of a blob has read, or 0 if none is running.

        No chunk can be sent before the verification ends, so this number is the only sign of progress until then.
        """
        blob = self._blob_of(key)
        return 0 if blob is None else self._store.hashed_bytes(blob.digest)

    async def wait_for_verification(self, key: str) -> None:
        """Wait until a blob's digest verification has ended, so that `read_for_peer` is fast.

        The first call starts reading the whole blob. The reading continues even if the call is cancelled.
        """
        blob = self._blob_of(key)
        if blob is not None:
            with suppress(SourceError):  # `read_for_peer` reports it.
                await self.verify(blob.digest)

    async def read_for_peer(self, key: str, span: ByteRange) -> Entry | None:
        """Read the chunks that cover `span` of a blob into memory, and return them as a temporary entry for a peer.

        The entry's `bits` report all chunks of the blob as available, because the peer may request the others too.
        Returns None if containerd does not share the blob, the blob cannot be read, or `span` reaches beyond its end.
        """
        blob = self._blob_of(key)
        if blob is None or span.stop > blob.size:
            return None
        try:
            checksums = await self.verify(blob.digest)
            async with self._read_slots:
                return await self._read(blob, span.chunks(self.chunk_size), checksums)
        except (SourceError, OSError) as error:
            # Only at debug level, because every chunk may fail. The store logs the reason.
            log.debug("%s is not sent to a peer: %s", blob.digest, error)
            return None

    async def _read(self, blob: SharedBlob, chunks: range, checksums: Sequence[bytes]) -> Entry:
        entry = _LentEntry(_meta(blob, self.chunk_size), None)
        file = entry.file()
        start = entry.span(chunks.start).start
        data = await self._store.read(blob.digest, ByteRange(start, entry.span(chunks.stop - 1).stop))

        def write_chunks() -> bool:
            """Write the chunks to their positions. Returns False if one has changed since the blob was hashed."""
            with open(file.fileno(), "wb", closefd=False) as opened:
                opened.seek(start)
                opened.write(data)
            return all(hash_of(file, entry.span(index)) == checksums[index] for index in chunks)

        if not await asyncio.to_thread(write_chunks):
            self._store.reject(blob.digest)
            raise SourceUnavailable("it has changed since it was hashed")
        for index in chunks:
            entry.commit(index, checksums[index], self._cache.clock())
        return entry

    def _blob_of(self, key: str) -> SharedBlob | None:
        """Return the blob that containerd shares under the digest in `key`, or None. The rest of the key is ignored."""
        return self._store.shared(Digest.if_valid(common_name(key)))

    async def verify(self, digest: Digest) -> tuple[bytes, ...]:
        """Verify the digest of a whole blob, and return the checksum of each chunk. Raises SourceError.

        The blob is read only once for all callers. The reading continues even if they are cancelled, and a successful
        result is remembered for later callers.
        """
        result = self._verifications.get(digest)
        if result is None:
            result = self._verifications[digest] = asyncio.get_running_loop().create_future()
            self._tasks.create_task(self._verify(digest, result), name=f"verify {digest}")
        return await asyncio.shield(result)

    async def _verify(self, digest: Digest, result: asyncio.Future[tuple[bytes, ...]]) -> None:
        try:
            result.set_result(await self._store.checksums(digest, self.chunk_size))
        except BaseException as error:
            if self._verifications.get(digest) is result:
                del self._verifications[digest]
            result.set_exception(error if isinstance(error, SourceError) else SourceUnavailable(str(error)))
            result.exception()  # Callers may have stopped waiting.
            if not isinstance(error, SourceError):
                raise


@dataclass(frozen=True, slots=True, eq=False)
class _ContainerdCandidate:
    """containerd as the source of one chunk.

    The bytes are checked against their checksum, as disks can corrupt data.
    """

    kind = SourceKind.CONTAINERD
    name = "containerd"
    trusted = False

    store: ContainerdStore
    shared_blobs: SharedBlobs
    digest: Digest
    chunk: int

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        checksums = await self.shared_blobs.verify(self.digest)
        sink.expect_checksum(checksums[self.chunk])
        await self.store.fetch(self.digest, span, sink)


def _meta(blob: SharedBlob, chunk_size: int) -> Meta:
    return Meta(
        ContentKey.of_digest(blob.digest),
        blob.size,
        chunk_size,
        blob.digest,
        verified=True,
        media_type=blob.media_type,
        kind="manifest" if is_document_type(blob.media_type) else "blob",
        source="containerd",
    )
