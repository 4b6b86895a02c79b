"""Prepares a pull as soon as its client has got the manifest, which says what it will request next.

containerd requests the configuration, and only then the layers, three at a time. At a distant registry, each of these
steps costs several round trips. So the node begins the downloads that must come from the registry together, the first
layer first. Each is the access check that containerd's own request would cause (`app.download.openings`), so the
registry gets no further request. Content from peers gains nothing from this. For that, one peer is asked about all
parts in one message.

containerd may never request a layer, for example if its snapshotter is lazy. So only a few MiB are read for each pull.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace

from cachetools import LRUCache

from app.access.checks.content_access import ContentAccess
from app.access.outages import BACKGROUND_SECONDS
from app.access.repositories import scope_of
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.containerd.store.api import ContainerdUnavailable
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import (
    BlobDescriptor,
    ImageIndex,
    NotAnImage,
    Platform,
    read_document,
)
from app.content.opening import Opening
from app.download.openings import opening_bytes
from app.download.reader import Reading
from app.errors import PeerdError
from app.pull_tracker.open_pull import OpenPull
from app.pull_tracker.record import Pull
from app.pull_tracker.watch import Pulls, is_starved
from app.resolver.manifests import FoundManifest

log = logging.getLogger(__name__)

BYTES_MAX, PARTS_MAX = 8 << 20, 8
"""The most that is read ahead for one manifest. Each part takes a connection to the registry."""

OTHER_PLATFORMS_MAX = 1024


class ReadAhead:
    """Learns about the parts of each pulled image, and begins the downloads that no node can spare the registry."""

    def __init__(self, access: ContentAccess, store: ContainerdStore, pulls: Pulls, tasks: Tasks) -> None:
        self._access = access
        self._facts = access.authorizer.facts
        self._store = store
        self._served = pulls.served_bytes
        self._tasks = tasks
        self._of_other_platforms: LRUCache[Digest, None] = LRUCache(OTHER_PLATFORMS_MAX)
        self._is_lazy = False
        pulls.follow(self._pulled)

    def _pulled(self, pull: Pull) -> None:
        """Note whether a finished pull has left its new layers to a lazy snapshotter, as the next one will then too."""
        if pull.snapshotter is not None or pull.bytes.sent:
            self._is_lazy = pull.snapshotter is not None

    async def manifest_served(self, location: ManifestInRegistry, found: FoundManifest, pull: OpenPull | None) -> None:
        """Prepare for the requests of a client that is about to get a manifest. Only containerd has a `pull`.

        A starved node reads nothing ahead, because it may leave the layers to containerd (`app.step_aside`).
        """
        try:
            document = read_document(found.data, found.media_type, lenient=True)
        except NotAnImage:
            return
        if isinstance(document, ImageIndex):
            # `ctr` gets the manifests of all platforms, but only the layers of its own.
            others = set(document.manifests).difference(document.for_platform(Platform.here())[:1])
            self._of_other_platforms.update(dict.fromkeys(one.digest for one in others))
            return
        missing = [one for one in document.blobs if not (one.urls or self._facts.local.images_with(one.digest))]
        keys = [ContentKey.of_digest(one.digest) for one in missing]
        unknown = await self._facts.learn_parts(scope_of(location), keys, location.host)
        if unknown and pull and found.digest not in self._of_other_platforms and not is_starved(pull):
            wanted = [one for one, key in zip(missing, keys, strict=True) if key in unknown]
            wanted = [one for one in wanted if not self._is_lazy or one == document.blobs[0]]
            if wanted and not self._access.authorizer.spares_registry(location):
                self._tasks.create_task(self._begin_all(location, wanted), name=f"read ahead for {location}")

    async def _begin_all(self, manifest: ManifestInRegistry, parts: Sequence[BlobDescriptor]) -> None:
        if await self._is_pulling():
            await asyncio.gather(*(self._begin(manifest, one) for one in _within_limits(parts)))

    async def _is_pulling(self) -> bool:
        """Return whether containerd holds a lease for a pull. Other programs use its library to read only manifests."""
        with suppress(ContainerdUnavailable):
            return await self._store.has_pull()
        return False

    async def _begin(self, manifest: ManifestInRegistry, part: BlobDescriptor) -> None:
        self._served.requested(part.digest, part.size)  # Otherwise the pull's record would say "from the cache".
        location = BlobInRegistry(
            manifest.registry,
            manifest.repository,
            part.digest,
            manifest.authorization,
            requester=manifest.requester,
            has_pull_token=manifest.has_pull_token,
        )
        try:
            async with asyncio.timeout(BACKGROUND_SECONDS), aclosing(Opening({}, reads_all=True)) as opening:
                found = await self._access.find(replace(location, opening=opening))
                if found.content.opened_bytes:
                    async with self._access.reading(found, []) as reading:
                        if isinstance(reading, Reading):
                            await reading.fetch_first_missing(ByteRange(0, 1))
        except (PeerdError, OSError) as error:
            log.debug("%s was not read ahead: %s", location, error)


def _within_limits(parts: Sequence[BlobDescriptor]) -> Iterator[BlobDescriptor]:
    """Yield the first parts whose beginnings fit into BYTES_MAX together."""
    left, count = BYTES_MAX, 0
    for part in parts:
        if count < PARTS_MAX and 0 < (size := opening_bytes(part.size)) <= left:
            left, count = left - size, count + 1
            yield part
