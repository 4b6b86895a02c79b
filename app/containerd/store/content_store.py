"""containerd's content store as a source of bytes, and as content to advertise.

Owns the connection, as containerd may restart at any time or be missing, and the list of what is shared. Three rules:

- A listing is cheap (see `inventory`), so an event only causes a new one. Garbage collection of containerd 1.6
  publishes no events. So there is also a listing every few minutes, and a blob that a read finds missing is withdrawn
  immediately.
- While containerd is away, its content stays shared for a while, so that a restart does not withdraw and advertise a
  thousand blobs. With a readable content folder, reading does not need containerd's process at all.
- peerd never writes to containerd, and never deletes anything from it.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from app.cache.open_file import OpenFile
from app.containerd.store.advertise import resolutions
from app.containerd.store.api import BlobAbsent, ContainerdApi, ContainerdUnavailable
from app.containerd.store.blob_reader import BlobReader
from app.containerd.store.checksums import ChunkChecksums
from app.containerd.store.events import Coalescer
from app.containerd.store.image import ShareRule
from app.containerd.store.inventory import Change, Inventory, SharedBlob, difference, take_inventory
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor, children
from app.content.names import Name, Resolution
from app.content.source import Content, Offer, Sink, SourceKind, Stat
from app.errors import BadRequest, SourceUnavailable
from app.settings import Settings

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Timing:
    """Intervals and time limits of the store.

    Attributes:
        list_interval_seconds: between listings, for changes without events. One costs containerd a few milliseconds.
        first_interval_seconds: between the first two listings: containerd does not report when a new subscription is active.
        quiet_seconds, max_seconds: of a burst of events, see `Coalescer`.
        retry_seconds_min, retry_seconds_max: between attempts to connect, doubling.
        grace_seconds: how long blobs that only containerd's process can read stay shared while it is away.
    """

    list_interval_seconds: float = 300.0
    first_interval_seconds: float = 1.0
    quiet_seconds: float = 0.1
    max_seconds: float = 1.0
    retry_seconds_min: float = 0.2
    retry_seconds_max: float = 5.0
    grace_seconds: float = 30.0


class ContainerdStore:
    """Shared content of containerd. A `Source` of blobs, and a `Catalogue` of blobs and tags.

    Args:
        socket: containerd's socket, which may be missing.
        namespace: of the shared images.
        rule: which images are shared.
        content_dir: containerd's content folder (`…/io.containerd.content.v1.content`) as this process sees it, or None
            to read through containerd's API.
        executor: threads for reading files, hashing, and writing into sinks.
        timing: intervals and time limits.
        on_change: called on the event loop with each change of what is shared; must not block.
    """

    def __init__(
        self,
        *,
        socket: Path,
        namespace: str,
        rule: ShareRule,
        content_dir: Path | None,
        executor: Executor,
        timing: Timing | None = None,
        on_change: Callable[[Change], None],
    ) -> None:
        self._socket = socket
        self._namespace = namespace
        self._rule = rule
        self._executor = executor
        self._reader = BlobReader(content_dir, executor)
        self._on_change = on_change
        self._timing = timing or Timing()
        self._events = Coalescer(self._timing.quiet_seconds, self._timing.max_seconds)
        self._api: ContainerdApi | None = None
        self._version: str | None = None
        self._shared = Inventory()
        self._names: dict[Name, Resolution] = {}
        self._children: dict[Digest, tuple[BlobDescriptor, ...]] = {}
        # Listed by containerd, but unreadable. Ignored until the next regular listing, as they may be pulled again.
        self._unreadable: set[Digest] = set()
        # Corrupt. Ignored until containerd no longer lists them.
        self._corrupt: set[Digest] = set()
        self._hashed_bytes: dict[Digest, int] = {}

    def __repr__(self) -> str:
        state = f"version {self._version}" if self._version else "away"
        return f"<ContainerdStore {self._socket} {self._namespace}: {state}, {len(self._shared.blobs)} blobs shared>"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Watch containerd within this block."""
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(self._watch(), name="containerd")
            try:
                yield self
            finally:
                watch.cancel()

    # What is shared: these methods only read memory.

    def shared(self, digest: Digest) -> SharedBlob | None:
        """The blob of this digest, if it is shared."""
        return self._shared.blobs.get(digest)

    def repositories(self) -> Mapping[Name, set[Digest]]:
        """The blobs of each repository's shared images, by `Name.of_scope`."""
        return self._shared.repositories

    def remembered(self, name: Name) -> Resolution | None:
        """What a name resolves to, in the form that nodes use among each other."""
        return self._names.get(name)

    async def resolve(self, name: Name) -> Resolution | None:
        """See `Catalogue.resolve`."""
        return self.remembered(name)

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """See `Catalogue.find`. Only keys that consist of a digest can be found here."""
        for key in keys:
            with suppress(BadRequest):
                blob = self.shared(Digest.parse(key.text))
                if blob is not None:
                    return Stat(blob.size, None, blob.media_type)
        return None

    def offers(self, content: Content, chunk: int) -> Iterator[Offer]:  # noqa: ARG002 -- complete blobs have all chunks
        """One offer for a shared digest of the same size; none for anything else, or while nothing can be read."""
        if content.digest is None or not content.key.names_digest:
            return
        blob = self.shared(content.digest)
        if blob is not None and blob.size == content.size and (self._reader.reads_files or self._api is not None):
            yield _ContainerdOffer(self, blob.digest)

    # Bytes.

    def open_file(self, digest: Digest) -> OpenFile | None:
        """The file of a shared blob, to be sent without copying. It stays readable if containerd deletes the blob.

        Blocks while the file is opened. None if the blob is not shared, or has no readable file of its size. Then
        `fetch` may still get the bytes through the API.
        """
        blob = self.shared(digest)
        return self._reader.open_file(digest, blob.size) if blob is not None else None

    def withdraw_deleted(self, digest: Digest) -> None:
        """Withdraw a shared blob whose file was deleted. Blocks while the file is looked for."""
        if self.shared(digest) is not None and self._reader.is_deleted(digest):
            self._lose(digest, f"containerd's file of {digest} was deleted")

    async def fetch(self, digest: Digest, span: ByteRange, sink: Sink) -> None:
        """Write the bytes of `span` of a shared blob to `sink`, in order.

        Raises:
            SourceUnavailable: the blob is not shared, or containerd is away. A missing blob is withdrawn.
        """
        loop = asyncio.get_running_loop()
        async with aclosing(self._pieces(self._shared_blob(digest), span)) as pieces:
            async for piece in pieces:
                await loop.run_in_executor(self._executor, sink.write, piece)

    async def read(self, digest: Digest, span: ByteRange) -> bytes:
        """The bytes of `span` of a shared blob, for a few chunks at most. Raises SourceUnavailable, as `fetch`."""
        async with aclosing(self._pieces(self._shared_blob(digest), span)) as pieces:
            return b"".join([piece async for piece in pieces])

    async def checksums(self, digest: Digest, chunk_size_bytes: int) -> tuple[bytes, ...]:
        """The checksum of each chunk of a shared blob. Reads the whole blob, to verify its digest.

        containerd verified the blob when it pulled it; this finds later corruption. Cancelling stops the reading.

        Raises:
            SourceUnavailable: as `fetch`, or the blob is corrupt. Then it is withdrawn.
        """
        blob = self._shared_blob(digest)
        loop = asyncio.get_running_loop()
        checksums = ChunkChecksums(digest, chunk_size_bytes)
        try:
            if blob.size:
                async with aclosing(self._pieces(blob, ByteRange(0, blob.size))) as pieces:
                    async for piece in pieces:
                        await loop.run_in_executor(self._executor, checksums.update, piece)
                        self._hashed_bytes[digest] = self.hashed_bytes(digest) + len(piece)
        finally:
            self._hashed_bytes.pop(digest, None)
        chunks = checksums.finish()
        if chunks is None:
            raise self._rejected(digest)
        return chunks

    def hashed_bytes(self, digest: Digest) -> int:
        """How many bytes of a blob `checksums` has read so far; 0 while it does not run."""
        return self._hashed_bytes.get(digest, 0)

    def reject(self, digest: Digest) -> None:
        """Withdraw a corrupt blob for as long as containerd lists it."""
        if digest not in self._corrupt:
            _log.error(
                "containerd's blob %s is corrupted and is not shared; remove its image and pull it again", digest
            )
            self._corrupt.add(digest)
            self._withdraw(digest)

    def _shared_blob(self, digest: Digest) -> SharedBlob:
        blob = self.shared(digest)
        if blob is None:
            raise SourceUnavailable(f"containerd does not share {digest}")
        return blob

    async def _pieces(self, blob: SharedBlob, span: ByteRange) -> AsyncGenerator[bytes, None]:
        """Yield the bytes of `span`. Raises SourceUnavailable, and withdraws a missing blob."""
        try:
            async with aclosing(self._reader.pieces(blob.digest, blob.size, span, self._api)) as pieces:
                async for piece in pieces:
                    yield piece
        except BlobAbsent as error:
            self._lose(blob.digest, str(error))
            raise SourceUnavailable(str(error)) from error
        except ContainerdUnavailable as error:
            raise SourceUnavailable(str(error)) from error

    async def _read_checked(self, blob: SharedBlob) -> bytes:
        data = b""
        if blob.size:
            async with aclosing(self._pieces(blob, ByteRange(0, blob.size))) as pieces:
                data = b"".join([piece async for piece in pieces])
        if Digest.of(data, blob.digest.algorithm) != blob.digest:
            raise self._rejected(blob.digest)
        return data

    def _rejected(self, digest: Digest) -> SourceUnavailable:
        self.reject(digest)
        return SourceUnavailable(f"containerd's {digest} is not what its digest says; not shared any more")

    # Watching.

    async def _watch(self) -> None:
        """Connect, stay connected for as long as possible, and connect again, forever."""
        loop = asyncio.get_running_loop()
        retry_seconds = self._timing.retry_seconds_min
        away_since = loop.time()
        is_logged = False
        while True:
            try:
                async with ContainerdApi(self._socket, self._namespace) as api:
                    await self._session(api)
            except* ContainerdUnavailable as errors:
                if self._version is not None:
                    away_since, retry_seconds, is_logged = loop.time(), self._timing.retry_seconds_min, False
                if not is_logged:
                    # Once for each absence, which may last for as long as the node runs.
                    _log.info("%s; peerd keeps looking for it", _first_error(errors))
                    is_logged = True
            self._api = self._version = None
            if not self._reader.reads_files and loop.time() - away_since > self._timing.grace_seconds:
                self._set_shared(Inventory())
            await asyncio.sleep(retry_seconds)
            retry_seconds = min(2 * retry_seconds, self._timing.retry_seconds_max)

    async def _session(self, api: ContainerdApi) -> None:
        """Use one connection until it ends. Always raises ContainerdUnavailable."""
        version = await api.version()
        _log.info("containerd %s at %s: images of namespace %s are shared", version, self._socket, self._namespace)
        self._api, self._version = api, version
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._listen(api.events()), name="containerd events")
            tasks.create_task(self._list_repeatedly(api), name="containerd looks")

    async def _listen(self, topics: AsyncGenerator[str, None]) -> None:
        async with aclosing(topics):
            async for topic in topics:
                _log.debug("containerd: %s", topic)
                self._events.notify()

    async def _list_repeatedly(self, api: ContainerdApi) -> None:
        loop = asyncio.get_running_loop()
        next_list = loop.time() + self._timing.first_interval_seconds
        while True:
            await self._list(api)
            if not await self._events.wait_for_burst(timeout_seconds=next_list - loop.time()):
                self._unreadable.clear()
                next_list = loop.time() + self._timing.list_interval_seconds

    async def _list(self, api: ContainerdApi) -> None:
        """List what is shared now, and report what changed."""
        images = await api.images()
        listed = await api.blobs()
        self._corrupt &= listed.keys()
        self._children = {digest: known for digest, known in self._children.items() if digest in listed}
        while True:
            excluded = self._corrupt | self._unreadable
            held = {digest: blob for digest, blob in listed.items() if digest not in excluded}
            inventory = await take_inventory(images, held, self._rule, self._children_of)
            # A manifest that was read for the first time may have been corrupt or missing.
            if (self._corrupt | self._unreadable).isdisjoint(inventory.blobs):
                break
        self._set_shared(inventory)

    async def _children_of(self, descriptor: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        references = self._children.get(descriptor.digest)
        if references is None:
            blob = SharedBlob(descriptor.digest, descriptor.size, descriptor.media_type)
            try:
                references = children(await self._read_checked(blob), descriptor.media_type)
            except SourceUnavailable as error:
                _log.info("what image content %s refers to is not known: %s", descriptor.digest, error)
                return ()
            self._children[descriptor.digest] = references
        return references

    def _set_shared(self, inventory: Inventory) -> None:
        change = difference(self._shared, inventory)
        self._shared = inventory
        if change:
            self._names = resolutions(inventory)
            _log.debug("containerd: %d blobs more, %d fewer", len(change.added), len(change.removed))
            self._on_change(change)

    def _lose(self, digest: Digest, reason: str) -> None:
        """Withdraw a blob that containerd lists but does not have."""
        _log.info("%s; it is withdrawn", reason)
        self._unreadable.add(digest)
        self._withdraw(digest)

    def _withdraw(self, digest: Digest) -> None:
        """Stop sharing one blob now. The next listing handles the rest."""
        self._events.notify()
        self._set_shared(
            replace(
                self._shared,
                blobs={held: blob for held, blob in self._shared.blobs.items() if held != digest},
                tags={tag: target for tag, target in self._shared.tags.items() if target != digest},
            )
        )


def store_for(settings: Settings, executor: Executor, on_change: Callable[[Change], None]) -> ContainerdStore:
    """The store that the options name. `executor` has threads for reading and hashing."""
    return ContainerdStore(
        socket=settings.containerd_socket,
        namespace=settings.containerd_namespace,
        rule=ShareRule(frozenset(one.name for one in settings.hosts), settings.share_filter),
        content_dir=settings.containerd_content_dir,
        executor=executor,
        on_change=on_change,
    )


class _ContainerdOffer:
    """A blob's bytes from containerd. Not trusted, as they were not verified since containerd pulled the blob."""

    kind = SourceKind.CONTAINERD
    name = "containerd"
    trusted = False

    def __init__(self, store: ContainerdStore, digest: Digest) -> None:
        self._store = store
        self._digest = digest

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        await self._store.fetch(self._digest, span, sink)


def _first_error(errors: BaseExceptionGroup[ContainerdUnavailable]) -> BaseException:
    error: BaseException = errors
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
