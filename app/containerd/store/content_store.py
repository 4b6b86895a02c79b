"""containerd's content store as a source of bytes, and as content to advertise.

This module has the list of the blobs and tags that are shared with clients and peers. It also manages the connection,
because containerd may restart at any time or be missing. There are three rules:

- A *listing* asks containerd for all its images and blobs. That is cheap (see `inventory`), so each burst of events
  simply causes a new listing. Garbage collection in containerd 1.6 publishes no events. So there is also a listing
  every few minutes, and a blob stops being shared as soon as a read finds it missing.
- While containerd is down, its content stays shared for `Timing.grace_seconds`, so that a restart of containerd does
  not make peerd withdraw a thousand blobs and advertise them again. If peerd can read the content folder, the content
  stays shared without a time limit.
- This module never writes to containerd, and never deletes anything from it.
"""

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from app.cache.hashing import ChunkHash
from app.cache.open_file import OpenFile
from app.concurrency.backoff import backoff_seconds
from app.concurrency.timeouts import sleep_until_set
from app.containerd.config import ContainerdVersion, find_content_dir
from app.containerd.store.api import BlobAbsent, ContainerdApi, ContainerdUnavailable
from app.containerd.store.ingests import open_ingest
from app.containerd.store.inventory import (
    Change,
    Inventory,
    SharedBlob,
    SharedImage,
    ShareRule,
    StoredBlob,
    Unmirrored,
    difference,
    find_unmirrored,
    take_inventory,
)
from app.containerd.store.pulls import PullActivity, PullFinder, StoredImage, StoreListing
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor, children
from app.content.names import Name, Resolution
from app.content.source import Content, Sink, Stat
from app.errors import SourceUnavailable
from app.paths import exists
from app.settings import Settings

_log = logging.getLogger(__name__)

# Large enough to keep a disk busy, small enough that an abandoned read ends soon.
_BUFFER_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Timing:
    """The intervals and time limits of `ContainerdStore`.

    Attributes:
        list_interval_seconds: how often peerd lists containerd's images and blobs, to find changes that cause no event.
            Listing them costs containerd a few milliseconds.
        first_interval_seconds: the time between the first two listings. It is short because events may be missed just
            after peerd has subscribed to them.
        quiet_seconds, max_seconds: when a burst of events counts as over; see `Coalescer`.
        retry_seconds_min, retry_seconds_max: the range of the pause between attempts to connect, which doubles each
            time.
        grace_seconds: how long blobs stay shared while containerd is down, if they can only be read through its API.
    """

    list_interval_seconds: float = 300.0
    first_interval_seconds: float = 1.0
    quiet_seconds: float = 0.1
    max_seconds: float = 1.0
    retry_seconds_min: float = 0.2
    retry_seconds_max: float = 5.0
    grace_seconds: float = 30.0


class ContainerdStore:
    """The blobs and tags in containerd that this node shares. It is a `MetadataSource`, and also reads the blobs.

    Args:
        settings: the node's options: which images are shared, containerd's socket (which need not exist yet), and its
            content folder or configuration file. If no content folder is found, bytes are read through containerd's
            API.
        executor: threads for reading files, hashing, and writing into sinks.
        timing: intervals and time limits.
        on_listed: called on the event loop each time peerd has listed containerd's images. Its argument is the
            registries that containerd has pulled from but that are not in `--hosts`.
    """

    def __init__(
        self,
        settings: Settings,
        executor: Executor,
        on_listed: Callable[[Sequence[Unmirrored]], None] = lambda _: None,
        timing: Timing | None = None,
    ) -> None:
        self._socket = settings.containerd_socket
        self._namespace = settings.containerd_namespace
        self.rule = ShareRule(frozenset(one.name for one in settings.hosts), settings.share_filter)
        self._executor = executor
        self._config = settings.containerd_config
        self._content_dir = settings.containerd_content_dir
        self._followers: list[Callable[[Change], None]] = []
        self._image_followers: dict[PullFinder, Callable[[Sequence[StoredImage], float], None]] = {}
        self._on_listed = on_listed
        self.unmirrored: Sequence[Unmirrored] = ()
        self._timing = timing or Timing()
        self._events = Coalescer(self._timing.quiet_seconds, self._timing.max_seconds)
        self._api: ContainerdApi | None = None
        self._shared = Inventory()
        self._is_listed = False
        self._names: dict[Name, Resolution] = {}
        self._children: dict[Digest, tuple[BlobDescriptor, ...]] = {}
        # When containerd stored each blob of the last listing. A new time shows that the blob was stored again.
        self._stored_at: dict[Digest, float] = {}
        # Blobs that containerd lists but that cannot be read. Each is ignored until containerd stores it again, or
        # until the next regular listing.
        self._unreadable: set[Digest] = set()
        # Corrupt blobs. Each is ignored until containerd stores it again.
        self._corrupt: set[Digest] = set()
        self._hashed_bytes: dict[Digest, int] = {}

    def __repr__(self) -> str:
        state = "connected" if self._api else "disconnected"
        return f"<ContainerdStore {self._socket} {self._namespace}: {state}, {len(self._shared.blobs)} blobs shared>"

    def follow(self, follower: Callable[[Change], None]) -> None:
        """Register a function to be called on the event loop with each change of what is shared. It must not block."""
        self._followers.append(follower)

    @contextmanager
    def following_images(
        self, follower: Callable[[Sequence[StoredImage], float], None], since: float
    ) -> Iterator[None]:
        """Call `follower` on the event loop each time peerd has listed containerd's images, until the block ends.

        `follower` gets the images that containerd has stored since the previous list, and the time at which the new
        list was requested. Images that were stored before `since` are left out. Both times are in seconds since the
        epoch.
        """
        finder = PullFinder(self.rule, since)
        self._image_followers[finder] = follower
        self.list_soon()
        try:
            yield
        finally:
            del self._image_followers[finder]

    def list_soon(self) -> None:
        """Make the store list containerd's images and blobs again soon, as it does after an event from containerd."""
        self._events.notify()

    async def activity(self) -> PullActivity | None:
        """Return the leases and downloads of containerd's running pulls, or None if there is no connection.

        Raises ContainerdUnavailable.
        """
        if (api := self._api) is None:
            return None
        leases = await api.pull_leases()
        return PullActivity(leases, await api.downloads() if leases else {})

    async def has_pull(self) -> bool:
        """Return whether a pull may be running; False if there is no connection. Raises ContainerdUnavailable."""
        return self._api is not None and bool(await self._api.pull_leases())

    async def has(self, digest: Digest) -> bool:
        """Return whether containerd has a blob, shared or not; False if there is no connection.

        Raises ContainerdUnavailable.
        """
        return self._api is not None and await self._api.has(digest)

    async def has_container(self, repository: str) -> bool:
        """Return whether a container has an image of `repository`, such as `ghcr.io/acme/app`.

        Raises ContainerdUnavailable.
        """
        if self._api is None:
            raise ContainerdUnavailable(f"containerd at {self._socket} is disconnected")
        return await self._api.has_container(repository)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Stay connected to containerd and keep the list of shared content current, for the duration of the block."""
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(self._watch(), name="containerd")
            try:
                yield self
            finally:
                watch.cancel()

    # What is shared: these methods only read memory.

    @property
    def has_files(self) -> bool:
        """Whether containerd's content folder is known, so that blobs are sent from its files."""
        return self._content_dir is not None

    def shared(self, digest: Digest | None) -> SharedBlob | None:
        """Return the shared blob with this digest, or None if it is not shared."""
        return None if digest is None else self._shared.blobs.get(digest)

    def images(self) -> Mapping[Name, Sequence[SharedImage]]:
        """Return the shared images of each repository. The key is a hash of `registry/repository` (`Name.of_scope`)."""
        return self._shared.images

    def knows_images(self) -> bool:
        """Return whether `images` is complete: containerd has listed them, or this node has no containerd."""
        return self._is_listed or not exists(self._socket)

    def pulled_at(self) -> Mapping[Digest, float]:
        """Return when containerd last pulled or imported each shared image, in seconds since the epoch."""
        return self._shared.pulled_at

    def blobs(self) -> Iterable[SharedBlob]:
        """Return all shared blobs."""
        return self._shared.blobs.values()

    def remembered(self, name: Name) -> Resolution | None:
        """Return what a tag resolves to in containerd, or None if no shared image has that tag."""
        return self._names.get(name)

    async def resolve(self, name: Name) -> Resolution | None:
        """Return what a tag resolves to in containerd, or None if no shared image has that tag."""
        return self.remembered(name)

    async def resolutions(self, name: Name) -> list[Resolution]:
        """Return what a tag resolves to in containerd, as a list of one resolution or none."""
        return [] if (found := self.remembered(name)) is None else [found]

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return the size and media type of the first shared blob among `keys`, or None if there is none.

        Only keys that consist of a digest alone can match.
        """
        for key in keys:
            if blob := self.shared(Digest.if_valid(key.text)):
                return Stat(blob.size, None, blob.media_type)
        return None

    def can_serve(self, content: Content) -> bool:
        """Return whether the content is a shared blob of the same size, and can be read now."""
        blob = self.shared(content.digest) if content.key.names_digest else None
        is_readable = self.has_files or self._api is not None
        return blob is not None and blob.size == content.size and is_readable

    # Bytes.

    def open_file(self, digest: Digest) -> OpenFile | None:
        """Open the file of a shared blob, so that it can be sent directly. Blocks while the file is opened.

        The open file stays readable if containerd deletes the blob. Returns None if the blob is not shared, or has no
        readable file of the right size. `fetch` may then still get the bytes through the API.
        """
        blob = self.shared(digest)
        return self._open(blob) if blob is not None else None

    async def open_ingest(self, digest: Digest) -> OpenFile | None:
        """Open the file to which containerd is writing a blob, shared or not. Returns None if none is readable."""
        if self._content_dir is None:
            return None
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, open_ingest, self._content_dir, self._namespace, digest)

    def withdraw_deleted(self, digest: Digest) -> None:
        """Stop sharing a blob if its file was deleted. Blocks while it looks for the file."""
        if self.shared(digest) is not None and (path := self._path(digest)) is not None and not exists(path):
            self._lose(digest, f"containerd's file of {digest} was deleted")

    async def fetch(self, digest: Digest, span: ByteRange, sink: Sink) -> None:
        """Write the bytes of `span` of a shared blob to `sink`, in order.

        Raises:
            SourceUnavailable: the blob is not shared, is missing or unreadable, or containerd does not answer. A
                missing or unreadable blob is no longer shared.
        """
        loop = asyncio.get_running_loop()
        async with aclosing(self._iter_bytes(self._shared_blob(digest), span)) as buffers:
            async for buffer in buffers:
                await loop.run_in_executor(self._executor, sink.write, buffer)

    async def read(self, digest: Digest, span: ByteRange) -> bytes:
        """Return the bytes of `span` of a shared blob.

        The result is held in memory, so `span` should be a few chunks at most.

        Raises SourceUnavailable if the blob is not shared or cannot be read.
        """
        async with aclosing(self._iter_bytes(self._shared_blob(digest), span)) as buffers:
            return b"".join([buffer async for buffer in buffers])

    async def checksums(self, digest: Digest, chunk_size_bytes: int) -> tuple[bytes, ...]:
        """Read a whole shared blob, verify its digest, and return the checksum of each chunk.

        containerd verified the blob during its pull, but the disk may have corrupted it since. Cancelling the call
        stops the reading.

        Raises:
            SourceUnavailable: the blob is not shared, cannot be read, or is corrupt. A corrupt blob is no longer
                shared.
        """
        blob = self._shared_blob(digest)
        loop = asyncio.get_running_loop()
        checksums = ChunkChecksums(digest, chunk_size_bytes)
        try:
            if blob.size:
                async with aclosing(self._iter_bytes(blob, ByteRange(0, blob.size))) as buffers:
                    async for buffer in buffers:
                        await loop.run_in_executor(self._executor, checksums.update, buffer)
                        self._hashed_bytes[digest] = self.hashed_bytes(digest) + len(buffer)
        finally:
            self._hashed_bytes.pop(digest, None)
        chunks = checksums.finish()
        if chunks is None:
            raise self.reject(digest)
        return chunks

    def hashed_bytes(self, digest: Digest) -> int:
        """Return how many bytes of a blob a running call of `checksums` has read so far, or 0 if none is running."""
        return self._hashed_bytes.get(digest, 0)

    def reject(self, digest: Digest) -> SourceUnavailable:
        """Stop sharing a corrupt blob until containerd stores it again. Returns the error to raise to its readers."""
        if digest not in self._corrupt:
            _log.error(
                "containerd's blob %s is corrupted and is not shared; remove its image and pull it again", digest
            )
            self._corrupt.add(digest)
            self._withdraw(digest)
        return SourceUnavailable(f"containerd's {digest} does not match its digest, and is no longer shared")

    def _shared_blob(self, digest: Digest) -> SharedBlob:
        blob = self.shared(digest)
        if blob is None:
            raise SourceUnavailable(f"containerd does not share {digest}")
        return blob

    def _path(self, digest: Digest) -> Path | None:
        """Return containerd's path for a complete blob, or None if the content folder is unknown.

        The layout is that of containerd's `plugins/content/local/store.go`.
        """
        return None if self._content_dir is None else self._content_dir / "blobs" / digest.algorithm / digest.hex

    def _open(self, blob: SharedBlob) -> OpenFile | None:
        """Open the file of a blob. Returns None if it cannot be opened or has another size. Blocks."""
        if (path := self._path(blob.digest)) is None:
            return None
        try:
            file = OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            _log.debug("%s cannot be opened (%s): containerd's API is asked", path, error.strerror)
            return None
        return file if os.fstat(file.fileno()).st_size == blob.size else None

    async def _iter_bytes(self, blob: SharedBlob, span: ByteRange) -> AsyncGenerator[bytes]:
        """Yield all bytes of `span` in order: from the blob's file if that is readable, otherwise through the API.

        Raises:
            BlobAbsent: the blob no longer exists, is too short, or cannot be read. It is withdrawn.
            ContainerdUnavailable: there is no file, and containerd does not answer.
        """
        file = await asyncio.get_running_loop().run_in_executor(self._executor, self._open, blob)
        if file is not None:
            source = self._iter_file_bytes(file, blob.digest, span)
        elif self._api is not None:
            source = self._api.read(blob.digest, span.start, len(span))
        else:
            raise ContainerdUnavailable(f"containerd is disconnected, and there is no file of {blob.digest} to read")
        position = span.start
        try:
            async with aclosing(source):
                async for buffer in source:
                    position += len(buffer)
                    yield buffer
            if position != span.stop:
                raise BlobAbsent(f"containerd's {blob.digest} ends at byte {position} of {blob.size}")
        except BlobAbsent as error:
            self._lose(blob.digest, str(error))
            raise

    async def _iter_file_bytes(self, file: OpenFile, digest: Digest, span: ByteRange) -> AsyncGenerator[bytes]:
        """Yield the bytes of `span`, or fewer if the file ends early. Raises BlobAbsent if the file cannot be read."""
        loop = asyncio.get_running_loop()
        position = span.start
        while position < span.stop:
            count = min(_BUFFER_BYTES, span.stop - position)
            try:
                buffer = await loop.run_in_executor(self._executor, os.pread, file.fileno(), count, position)
            except OSError as error:
                raise BlobAbsent(f"containerd's file of {digest} cannot be read at byte {position}: {error}") from error
            if not buffer:
                return
            position += len(buffer)
            yield buffer

    async def _read_checked(self, blob: SharedBlob) -> bytes:
        data = b""
        if blob.size:
            async with aclosing(self._iter_bytes(blob, ByteRange(0, blob.size))) as buffers:
                data = b"".join([buffer async for buffer in buffers])
        if Digest.of(data, blob.digest.algorithm) != blob.digest:
            raise self.reject(blob.digest)
        return data

    # Watching.

    async def _watch(self) -> None:
        """Connect, stay connected for as long as possible, and connect again, forever."""
        loop = asyncio.get_running_loop()
        timing = self._timing
        failures = 0
        disconnected_at = loop.time()
        is_logged = False
        while True:
            try:
                async with ContainerdApi(self._socket, self._namespace) as api:
                    await self._session(api)
            except* ContainerdUnavailable as errors:
                if self._api is not None:
                    disconnected_at = loop.time()
                    failures = 0
                    is_logged = False
                if not is_logged:
                    # Log only once until the next connection, because containerd may be missing for good.
                    _log.info("%s; peerd keeps looking for it", errors.exceptions[0])
                    is_logged = True
            self._api = None
            if not self.has_files and loop.time() - disconnected_at > timing.grace_seconds:
                self._is_listed = False
                self._set_shared(Inventory())
            pause = backoff_seconds(failures, first=timing.retry_seconds_min, longest=timing.retry_seconds_max)
            await asyncio.sleep(pause)
            failures += 1

    async def _session(self, api: ContainerdApi) -> None:
        """Use one connection until it ends. Always raises ContainerdUnavailable."""
        version = await api.version()
        _log.info("containerd %s at %s: images of namespace %s are shared", version, self._socket, self._namespace)
        if not self.has_files:
            await self._find_files(ContainerdVersion.parse(version))
        self._api = api
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._listen(api.events()), name="containerd events")
            tasks.create_task(self._list_repeatedly(api), name="containerd listings")

    async def _find_files(self, running: ContainerdVersion | None) -> None:
        """Look for the content folder. It may not exist before containerd has started."""
        loop = asyncio.get_running_loop()
        self._content_dir = await loop.run_in_executor(
            self._executor, find_content_dir, self._config, self._socket, running
        )
        if self._content_dir is None:
            _log.info("%s leads to no readable content directory: blobs are read through containerd", self._config)
        else:
            _log.info("blobs are sent from containerd's files in %s", self._content_dir)

    async def _listen(self, topics: AsyncGenerator[str]) -> None:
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
        """List containerd's images and blobs, update what is shared, and notify the followers."""
        began_at = time.time()
        images = await api.images()
        listed = await api.blobs()
        self._forget_faults_of_former_copies(listed)
        self._children = {digest: known for digest, known in self._children.items() if digest in listed}
        while True:
            excluded = self._corrupt | self._unreadable
            stored = {digest: blob for digest, blob in listed.items() if digest not in excluded}
            inventory = await take_inventory(images, stored, self.rule, self._children_of)
            # A manifest that was read for the first time may have been corrupt or missing.
            if (self._corrupt | self._unreadable).isdisjoint(inventory.blobs):
                break
        self._is_listed = True
        self._set_shared(inventory)
        for finder, follower in list(self._image_followers.items()):
            follower(
                await finder.stored_images(StoreListing(images, listed, self._children_of, api.snapshot)), began_at
            )
        self.unmirrored = await find_unmirrored(images, stored, self.rule, self._children_of)
        self._on_listed(self.unmirrored)

    def _forget_faults_of_former_copies(self, listed: Mapping[Digest, StoredBlob]) -> None:
        """Forget that a blob was corrupt or unreadable if containerd has since deleted the blob or stored it again.

        A blob that was stored again is recognized by its new creation time. Its deletion may never be seen, because an
        image can be removed and pulled again before peerd next lists the blobs.
        """
        unchanged = {digest for digest, blob in listed.items() if blob.created_at == self._stored_at.get(digest)}
        self._corrupt &= unchanged
        self._unreadable &= unchanged
        self._stored_at = {digest: blob.created_at for digest, blob in listed.items()}

    async def _children_of(self, descriptor: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        references = self._children.get(descriptor.digest)
        if references is None:
            blob = SharedBlob(descriptor.digest, descriptor.size, descriptor.media_type)
            try:
                references = children(await self._read_checked(blob), descriptor.media_type)
            except SourceUnavailable as error:
                _log.info("cannot read the references in manifest %s: %s", descriptor.digest, error)
                return ()
            self._children[descriptor.digest] = references
        return references

    def _set_shared(self, inventory: Inventory) -> None:
        change = difference(self._shared, inventory)
        self._shared = inventory
        if change:
            self._names = inventory.resolutions()
            _log.debug("containerd: %d blobs more, %d fewer", len(change.added), len(change.removed))
            for follower in self._followers:
                follower(change)

    def _lose(self, digest: Digest, reason: str) -> None:
        """Stop sharing a blob that containerd lists, but that cannot be read."""
        _log.info("%s; it is withdrawn", reason)
        self._unreadable.add(digest)
        self._withdraw(digest)

    def _withdraw(self, digest: Digest) -> None:
        """Stop sharing one blob, and the tags that point to it, immediately.

        The rest of the inventory is updated when containerd's images are next listed, which this call requests.
        """
        self._events.notify()
        self._set_shared(
            replace(
                self._shared,
                blobs={stored: blob for stored, blob in self._shared.blobs.items() if stored != digest},
                tags={tag: target for tag, target in self._shared.tags.items() if target != digest},
            )
        )


@dataclass(slots=True)
class Coalescer:
    """Combines a burst of events into one wake-up, so that peerd lists containerd's images only once per burst.

    Pulling one image causes a handful of events within milliseconds, and starting a node's pods causes hundreds. The
    two limits are those of Serf's coalescer (`serf/coalesce.go`).

    Attributes:
        quiet_seconds: a burst is over if there is no event for this time.
        max_seconds: a burst is reported at most this long after its first event, even if it never ends.
    """

    quiet_seconds: float
    max_seconds: float
    _notified: asyncio.Event = field(default_factory=asyncio.Event)

    def notify(self) -> None:
        """Report an event."""
        self._notified.set()

    async def wait_for_burst(self, *, timeout_seconds: float) -> bool:
        """Wait for the end of a burst. Returns False if none begins within `timeout_seconds`."""
        now = asyncio.get_running_loop().time
        if not await self._take_event(timeout_seconds):
            return False
        deadline = now() + self.max_seconds
        while now() < deadline and await self._take_event(min(self.quiet_seconds, deadline - now())):
            pass
        return True

    async def _take_event(self, seconds: float) -> bool:
        if not await sleep_until_set(self._notified, seconds):
            return False
        self._notified.clear()
        return True


class ChunkChecksums:
    """Computes the checksum of each chunk of a blob, and verifies the blob's digest. Hashing blocks."""

    def __init__(self, digest: Digest, chunk_size_bytes: int) -> None:
        self._digest = digest
        self._chunk_size_bytes = chunk_size_bytes
        self._blob_hash = digest.hasher()
        self._chunk_hash = ChunkHash()
        self._chunk_bytes = 0
        self._checksums: list[bytes] = []

    def update(self, data: bytes) -> None:
        """Hash the next bytes of the blob."""
        self._blob_hash.update(data)
        view = memoryview(data)
        while view:
            buffer = view[: self._chunk_size_bytes - self._chunk_bytes]
            self._chunk_hash.update(buffer)
            self._chunk_bytes += len(buffer)
            view = view[len(buffer) :]
            if self._chunk_bytes == self._chunk_size_bytes:
                self._end_chunk()

    def finish(self) -> tuple[bytes, ...] | None:
        """Return the checksum of each chunk, or None if the whole blob does not match its digest.

        The last chunk may be shorter than the others.
        """
        if self._chunk_bytes:
            self._end_chunk()
        return tuple(self._checksums) if self._blob_hash.hexdigest() == self._digest.hex else None

    def _end_chunk(self) -> None:
        self._checksums.append(self._chunk_hash.digest())
        self._chunk_hash = ChunkHash()
        self._chunk_bytes = 0
