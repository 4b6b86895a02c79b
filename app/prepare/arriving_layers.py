"""The source of layers for a pipelined pull: containerd extracts each layer while peerd is still storing it.

The download and the extraction are joined only by containerd's own file of the blob, which the first appends to and the
second reads. So neither waits for the other, and peerd holds only a few buffers, however large the layer is.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from app.cache.open_file import OpenFile
from app.concurrency.tasks import together
from app.containerd.store import ContainerdStore
from app.containerd.store.api import AlreadyExists
from app.containerd.store.inventory import SourceRepository
from app.containerd.store.layer_pipe import LayerPipe
from app.containerd.store.snapshots import ChainedLayer, Snapshots, Write
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.errors import Unobtainable
from app.prepare.decompression import for_pipe
from app.prepare.layers import Unsuitable

DOWNLOADS_MAX = 3
"""How many layers are downloaded at a time, at most. That is containerd's default too."""

AHEAD_BYTES = 16 << 20
"""A layer's download begins when the layer below it lacks only this many bytes.

That hides the time until its first byte. An earlier start would take bandwidth from the layer that is needed first.
"""

TRIAL_BYTES = 8 << 20
"""If peerd is short of CPU time before it has stored this many bytes, it leaves the pull to containerd.

Its CPU time then limits the pull, and an ordinary pull needs less. Later, giving up would waste more than it saves.
"""

SHORT_OF_CPU = "peerd is short of CPU time"

READ_BYTES = 256 << 10
GROWTH_POLL_SECONDS = 0.01

Download = Callable[[Digest, Write], Awaitable[None]]
"""Passes the bytes of a layer to a function, in order, if the pull may read that layer. Raises PeerdError."""


@dataclass(slots=True)
class _Blob:
    """The progress of storing one blob. Once `has_begun` is set, `file` is None only if containerd had the blob."""

    descriptor: BlobDescriptor
    file: OpenFile | None = None
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    is_nearly_stored: asyncio.Event = field(default_factory=asyncio.Event)
    is_stored: asyncio.Event = field(default_factory=asyncio.Event)


class ArrivingLayers:
    """A `LayerSource` that downloads `layers` for a pull from `repository`, and labels their blobs as the pull would.

    `on_unpacked` is called with each layer that has got its snapshot. `is_starved` returns whether peerd has been short
    of CPU time during this pull. containerd then decompresses faster.
    """

    def __init__(
        self,
        containerd: Snapshots,
        store: ContainerdStore,
        pipe: LayerPipe,
        layers: Sequence[ChainedLayer],
        *,
        repository: SourceRepository,
        download: Download,
        on_unpacked: Callable[[ChainedLayer], None],
        is_starved: Callable[[], bool],
    ) -> None:
        self._containerd = containerd
        self._store = store
        self._pipe = pipe
        self._repository = repository
        self._download = download
        self._on_unpacked = on_unpacked
        self._blobs = {layer.blob.digest: _Blob(layer.blob) for layer in layers}
        self._downloads = asyncio.Semaphore(DOWNLOADS_MAX)
        self._is_starved = is_starved
        self._stored_bytes = 0

    async def store(self, layers: Sequence[ChainedLayer], lease: str) -> None:
        """Download the layers into containerd's content store, each blob once."""
        blobs = [self._blobs[digest] for digest in dict.fromkeys(layer.blob.digest for layer in layers)]
        await together(*map(partial(self._store_blob, lease), blobs, [None, *blobs]))

    async def _store_blob(self, lease: str, blob: _Blob, below: _Blob | None) -> None:
        if below is not None:
            await below.is_nearly_stored.wait()
        async with self._downloads:
            with suppress(AlreadyExists):  # A pull would not request this blob either.
                await self._write(blob, lease)
        blob.has_begun.set()
        blob.is_nearly_stored.set()
        await self._containerd.label_source(blob.descriptor.digest, self._repository)
        blob.is_stored.set()

    async def _write(self, blob: _Blob, lease: str) -> None:
        digest = blob.descriptor.digest
        lacking_bytes = blob.descriptor.size

        def advance(count: int) -> None:
            nonlocal lacking_bytes
            lacking_bytes -= count
            if lacking_bytes <= AHEAD_BYTES:
                blob.is_nearly_stored.set()

        async with self._containerd.writer(blob.descriptor, lease) as write:

            async def write_and_advance(data: bytes) -> None:
                if self._stored_bytes < TRIAL_BYTES and self._is_starved():
                    raise Unsuitable(SHORT_OF_CPU)
                await write(data)
                self._stored_bytes += len(data)
                advance(len(data))

            blob.file = await self._store.open_ingest(digest)
            if blob.file is None:
                raise Unobtainable(f"containerd's file of {digest} cannot be read")
            blob.has_begun.set()
            advance(0)
            await self._download(digest, write_and_advance)

    async def unpack(self, layer: ChainedLayer, lease: str, *, flushes: bool) -> None:
        """Create the snapshot of a layer while `store` writes its blob."""
        blob = self._blobs[layer.blob.digest]
        await blob.has_begun.wait()
        with suppress(AlreadyExists):  # Another pull has unpacked the layer meanwhile.
            mounts = await self._containerd.prepare(layer, lease)
            if blob.file is None:
                found = await self._containerd.apply(layer.blob, mounts, flushes=flushes)
            else:
                pieces = partial(_pieces, blob.file, layer.blob, decompresses=not self._is_starved())
                found = await self._pipe.apply(pieces, mounts, flushes=flushes)
            layer.verify(found)
            await blob.is_stored.wait()  # Only then has containerd verified the blob's digest.
            await self._containerd.label_uncompressed(layer)
            await self._containerd.commit(layer, lease)
        self._on_unpacked(layer)


def _pieces(file: OpenFile, blob: BlobDescriptor, stop: threading.Event, *, decompresses: bool) -> Iterator[bytes]:
    return for_pipe(_follow(file, blob.size, stop), blob.media_type, decompresses=decompresses)


def _follow(file: OpenFile, size: int, stop: threading.Event) -> Iterator[bytes]:
    """Yield the first `size` bytes of a growing file, or fewer if `stop` is set. Blocks."""
    position = 0
    while position < size and not stop.is_set():
        if data := file.read(position, min(READ_BYTES, size - position)):
            position += len(data)
            yield data
        else:
            stop.wait(GROWTH_POLL_SECONDS)
