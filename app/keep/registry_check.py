"""Checks that a registry still has every manifest and blob of an image.

A cleanup in the registry may delete some manifests or blobs, but leave the tag and the index.
"""

import asyncio
from dataclasses import replace

from app.access.node_requests import send_for_node
from app.content.image_walk import ImageWalk
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.errors import PeerdError
from app.resolver.manifests import Manifests
from app.upstream.source import UpstreamSource

REQUESTS_AT_ONCE = 8


async def check_parts(
    image: ImageReference, manifests: Manifests, upstream: UpstreamSource, *, only: str | None = None
) -> None:
    """Ask upstream whether it has each manifest and blob that this platform needs. `image` must have a digest.

    The top-level manifest and foreign layers are not checked. If `only` is given, only that digest is checked. The
    image's manifests are still read in that case, to learn whether the digest is a manifest or a blob.

    Raises:
        ContentUnknown: upstream lacks a manifest or blob.
        PeerdError: any other error of upstream.
    """
    walk = ImageWalk(image, Platform.here())
    parts: list[ManifestInRegistry | BlobInRegistry] = []
    for location, _ in walk:
        found = await manifests.find(replace(location, tag=image.tag) if location == image.location else location)
        walk.read(found.data, found.media_type)
        if location != image.location:
            parts.append(location)
    parts += [blob.location for blob in walk.blobs.values() if not blob.urls]
    if only is not None:
        parts = [part for part in parts if digest_of(part) == only]
    slots = asyncio.Semaphore(REQUESTS_AT_ONCE)

    async def ask(part: ManifestInRegistry | BlobInRegistry) -> None:
        async with slots:
            if isinstance(part, BlobInRegistry):
                await send_for_node(upstream, upstream.stat, part)
            else:
                await send_for_node(upstream, upstream.manifest_stat, part)

    try:
        async with asyncio.TaskGroup() as group:
            for part in parts:
                group.create_task(ask(part), name=f"check {part}")
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
        raise (first if isinstance(first, PeerdError) else errors) from None


def digest_of(part: ManifestInRegistry | BlobInRegistry) -> str:
    """Return the digest by which a manifest or blob is requested."""
    return str(part.digest if isinstance(part, BlobInRegistry) else part.reference)
