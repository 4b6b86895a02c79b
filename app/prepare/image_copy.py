"""Copies an image from other nodes, even while one of them is still pulling it. It never asks upstream.

During that pull, it requests only the bytes that a node has advertised as received (see `own_pulls`). A request for
other bytes would make the pulling node fetch them out of order, even after its pull was cancelled.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass, replace

from app.access.checks.content_access import ContentAccess
from app.cache.open_file import Slice
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import BlobDescriptor
from app.content.reference import ImageReference
from app.content.requester import Requester
from app.errors import ContentUnknown, DigestMismatch, PeerdError, Unobtainable
from app.peer_rpc.advertisements import Advertisements
from app.prepare.formats import has_received, steps_of
from app.prepare.layers import Unsuitable
from app.resolver.manifests import FoundManifest

POLL_SECONDS = 0.1

RETRY_SECONDS = 0.3

STALLED_SECONDS = 10.0
"""How long a download is retried without receiving any bytes. After that, it fails.

Retries are needed because the first nodes that have a blob get requests from many nodes, and may be busy for a while.
"""

_BUFFER_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class PeerImages:
    """What an `ImageCopy` needs to find and read images on other nodes.

    Attributes:
        access: finds and reads manifests and blobs.
        advertisements: show the progress of other nodes' pulls.
        is_complete: returns whether this node or another has all of a blob or manifest, and has verified it.
        is_being_pulled: returns whether a node is pulling an image, in which case manifests and blobs that no node has
            yet are worth waiting for.
    """

    access: ContentAccess
    advertisements: Advertisements
    is_complete: Callable[[Digest], bool]
    is_being_pulled: Callable[[ImageReference], bool]


class ImageCopy:
    """One attempt to copy an image. One task downloads the blobs, and other tasks read them as they arrive."""

    def __init__(self, peer_images: PeerImages, image: ImageReference) -> None:
        self._peer_images = peer_images
        self._image = image
        self._received: dict[Digest, int] = {}
        self._has_ended = False
        self._progressed = asyncio.Event()

    @property
    def is_following(self) -> bool:
        """Whether a node is still pulling the image."""
        return self._peer_images.is_being_pulled(self._image)

    async def manifest(self, location: ManifestInRegistry) -> FoundManifest:
        """Return an index or manifest of the image, by digest. During a pull, wait until some node has it.

        Raises PeerdError if no node provides it.
        """
        digest = Digest.parse(str(location.reference))
        while True:
            if not self.is_following or self._peer_images.is_complete(digest):
                return await self._peer_images.access.find_manifest_copy(replace(location, peers_only=True))
            await asyncio.sleep(POLL_SECONDS)

    async def configuration(self, blob: BlobDescriptor) -> bytes:
        """Download the image's configuration, verify it, and return its bytes. Raises the same errors as `download`."""
        await self.download(blob)
        data = b"".join([buffer async for buffer in self.iter_bytes(blob)])
        if Digest.of(data, blob.digest.algorithm) != blob.digest:
            raise Unobtainable(f"other nodes have sent wrong bytes for {blob.digest}")
        return data

    # Downloading

    async def download(self, blob: BlobDescriptor) -> None:
        """Download a blob into the cache. After a cancellation, another call continues where this one stopped.

        Raises Unsuitable if the manifest has a wrong size for the blob, or another PeerdError if a later attempt may
        work.
        """
        if not blob.size:
            raise _wrong_size(blob)
        while (position := self._received.get(blob.digest, 0)) < blob.size:
            if (stop := self._available(blob)) > position:
                await self._fetch_with_retries(blob, stop)
            else:
                await asyncio.sleep(POLL_SECONDS)

    def end_downloads(self) -> None:
        """Tell the tasks that read blobs to stop waiting for `download`.

        If `download` has not fetched a blob, the reading task then fetches that blob itself.
        """
        self._has_ended = True
        self._progressed.set()

    def _available(self, blob: BlobDescriptor) -> int:
        """Return the offset up to which a blob may be requested now."""
        if not self.is_following or self._peer_images.is_complete(blob.digest):
            return blob.size
        stop = self._received.get(blob.digest, 0)
        for step in (one for one in steps_of(blob.size) if one > stop):
            if not self._peer_images.advertisements.nodes(has_received(blob.digest, step)):
                break
            stop = step
        return stop

    async def _fetch_with_retries(self, blob: BlobDescriptor, stop: int) -> None:
        progressed_at = time.monotonic()
        while (position := self._received.get(blob.digest, 0)) < stop:
            try:
                await self._fetch(blob, ByteRange(position, stop))
            except Unsuitable:
                raise
            except PeerdError as error:
                if self._received.get(blob.digest, 0) > position:
                    progressed_at = time.monotonic()
                is_unknown = isinstance(error, ContentUnknown) and not self.is_following
                is_stalled = time.monotonic() - progressed_at > STALLED_SECONDS
                if is_unknown or is_stalled or isinstance(error, DigestMismatch):
                    raise Unobtainable(str(error)) from error  # Even after wrong bytes, another attempt may succeed.
                await asyncio.sleep(RETRY_SECONDS)

    async def _fetch(self, blob: BlobDescriptor, span: ByteRange) -> None:
        async with aclosing(self._slices(blob, span)) as slices:
            async for file_slice in slices:
                self._received[blob.digest] = self._received.get(blob.digest, 0) + file_slice.count
                self._progressed.set()

    # Reading

    async def received_beyond(self, blob: BlobDescriptor, position: int) -> int:
        """Wait until a blob can be read beyond the offset `position`, and return the end of the readable range."""
        while self._received.get(blob.digest, 0) <= position and not self._has_ended:
            self._progressed.clear()
            await self._progressed.wait()
        return blob.size if self._has_ended else self._received[blob.digest]

    async def iter_bytes(self, blob: BlobDescriptor) -> AsyncGenerator[bytes]:
        """Yield the bytes of a blob as they are downloaded. The caller must verify them.

        Raises PeerdError if the blob cannot be fetched, and OSError if the cache cannot be read.
        """
        position = 0
        while position < blob.size:
            span = ByteRange(position, await self.received_beyond(blob, position))
            async with aclosing(self._slices(blob, span)) as slices:
                async for file_slice in slices:
                    for start in range(0, file_slice.count, _BUFFER_BYTES):
                        buffer = replace(
                            file_slice,
                            offset=file_slice.offset + start,
                            count=min(_BUFFER_BYTES, file_slice.count - start),
                        )
                        yield await asyncio.to_thread(buffer.read)
            position = span.stop

    async def _slices(self, blob: BlobDescriptor, span: ByteRange) -> AsyncGenerator[Slice]:
        access = self._peer_images.access
        location = BlobInRegistry(
            self._image.registry, self._image.repository, blob.digest, peers_only=True, requester=Requester.NODE
        )
        found = await access.find_copy(location)
        if found.content.size != blob.size:
            raise _wrong_size(blob)
        content = replace(found.content, is_background=True, is_following=len(span) < blob.size)
        async with (
            access.reading(replace(found, content=content), [span]) as readable,
            aclosing(readable.slices(span)) as slices,
        ):
            async for file_slice in slices:
                yield file_slice


def _wrong_size(blob: BlobDescriptor) -> Unsuitable:
    return Unsuitable(f"its manifest gives {blob.digest} {blob.size} bytes, which is wrong")
