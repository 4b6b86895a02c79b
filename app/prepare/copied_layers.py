"""The source of layers for an image that is unpacked ahead of its pull: copies from the cache and from other nodes."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing

from app.containerd.store.snapshots import ChainedLayer, Snapshots
from app.content.manifest_document import BlobDescriptor
from app.prepare.image_copy import ImageCopy

COMMIT_SECONDS = 10.0
"""How long cancelled work waits to learn whether containerd has stored a layer of which it has got every byte."""


class CopiedLayers:
    """A `LayerSource` that stores the layers while `copy` downloads them, and unpacks each when it is complete.

    A layer is unpacked only while `one_layer` is held. `on_written` is called with each layer that was written to
    containerd's content store.
    """

    def __init__(
        self,
        containerd: Snapshots,
        copy: ImageCopy,
        one_layer: asyncio.Lock,
        on_written: Callable[[BlobDescriptor], None],
    ) -> None:
        self._containerd = containerd
        self._copy = copy
        self._one_layer = one_layer
        self._on_written = on_written
        self._stored = asyncio.Semaphore(0)

    async def store(self, layers: Sequence[ChainedLayer], lease: str) -> None:
        """Write the layers to containerd's content store, one after another."""
        for layer in layers:
            await self._store(layer.blob, lease)
            self._stored.release()

    async def unpack(self, layer: ChainedLayer, lease: str, *, flushes: bool) -> None:
        """Wait until the next layer is stored, and create its snapshot."""
        await self._stored.acquire()
        async with self._one_layer:
            await self._containerd.unpack(layer, lease, flushes=flushes)

    async def _store(self, blob: BlobDescriptor, lease: str) -> None:
        # Wait for the download even if containerd has the blob, perhaps from another repository. Only the download
        # shows that the blob is a part of this repository.
        await self._copy.received_beyond(blob, 0)
        is_sent = False

        async def sent(buffers: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            nonlocal is_sent
            async for buffer in buffers:
                yield buffer
            is_sent = True

        async def write() -> None:
            async with aclosing(self._copy.iter_bytes(blob)) as buffers:
                if await self._containerd.write(blob, sent(buffers), lease):
                    self._on_written(blob)

        writing = asyncio.create_task(write(), name="write a layer")
        try:
            await asyncio.shield(writing)
        finally:
            # A pull cancels this work, but containerd still commits a layer that is sent. That pull then uses the
            # layer, which must count as prepared.
            try:
                if is_sent:
                    await asyncio.wait([writing], timeout=COMMIT_SECONDS)
            finally:
                writing.cancel()
                await asyncio.gather(writing, return_exceptions=True)
