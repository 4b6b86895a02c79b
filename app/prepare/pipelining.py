"""Pipelines a pull: has containerd unpack each layer while it arrives, instead of after its download.

containerd looks for the snapshots of an image only when it has the image's configuration. So the mirror holds that
response back (`app.routes.responses.held_configuration`), while the `Unpacker` stores and unpacks the layers.
containerd then skips each layer that has a snapshot, and pulls the others as usual. That is also the whole error
handling: at any doubt, the work ends, and containerd gets the configuration.
"""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from cachetools import LRUCache

from app.concurrency.cpu_time import CpuReading, read_cpu
from app.concurrency.tasks import Tasks
from app.containerd.config import ConfigUnreadable, is_missing, read_config, release_at
from app.containerd.store import ContainerdStore
from app.containerd.store.inventory import ImageName
from app.containerd.store.layer_pipe import LayerPipe, NoEntry
from app.containerd.store.snapshots import SNAPSHOTTER, ChainedLayer, Snapshots
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import DOCUMENT_SIZE_MAX, BlobDescriptor, Platform, children
from app.content.reference import ImageReference
from app.errors import PeerdError
from app.prepare.arriving_layers import SHORT_OF_CPU, ArrivingLayers, Download
from app.prepare.layers import Unsuitable, gains_from_pipelining, layers_of
from app.prepare.unpacking import WORK_SECONDS, Unpacker
from app.pull_tracker.watch import Pulls
from app.resolver.manifests import FoundManifest
from app.settings import Settings

log = logging.getLogger(__name__)

MANIFESTS_MAX = 64
"""How many served manifests are remembered. containerd requests an image's configuration right after its manifest."""

PULL_SECONDS_MAX = WORK_SECONDS - 300.0
"""After this time, containerd pulls the remaining layers itself, because the lease of the work is about to expire."""

STARVED_SECONDS_MIN = 0.25
"""Shorter waits for CPU time may be chance, because little has happened when the first layer begins."""


@dataclass(frozen=True, slots=True)
class ServedManifest:
    """A manifest that containerd has got, what it lists, and the reading of peerd's CPU time at that moment."""

    image: ImageReference
    descriptor: BlobDescriptor
    configuration: BlobDescriptor
    layers: Sequence[BlobDescriptor]
    cpu: CpuReading | None

    def is_starved(self) -> bool:
        """Return whether peerd has been short of CPU time since it served the manifest."""
        before, now = self.cpu, read_cpu()
        return before is not None and now is not None and now.starved_seconds_since(before) >= STARVED_SECONDS_MIN


class Pipelining:
    """Decides which of containerd's pulls are pipelined, and runs one at a time."""

    def __init__(self, settings: Settings, store: ContainerdStore, unpacker: Unpacker, pulls: Pulls) -> None:
        self._settings = settings
        self._store = store
        self._unpacker = unpacker
        self._pulls = pulls
        self._tasks = Tasks()
        self._is_stopped = False
        self._manifests: LRUCache[tuple[str, str, Digest], ServedManifest] = LRUCache(MANIFESTS_MAX)
        # For each chain ID of the pull that is being pipelined: whether that layer has its snapshot, or is given up.
        self._running: dict[Digest, asyncio.Event] = {}

    async def run(self) -> None:
        """Pipeline pulls until cancelled, as when another peerd takes over. They then go on as ordinary pulls."""
        async with self._tasks:
            try:
                await asyncio.Event().wait()
            finally:
                self._is_stopped = True

    def manifest_served(self, location: ManifestInRegistry, found: FoundManifest) -> None:
        """Remember a manifest that containerd has got, if its pull may gain from pipelining."""
        listed = children(found.data, found.media_type)
        if gains_from_pipelining(listed[1:]) and listed[0].size <= DOCUMENT_SIZE_MAX:
            image = ImageReference(location.registry, location.repository, None, found.digest)
            descriptor = BlobDescriptor(found.media_type, found.digest, len(found.data))
            key = location.registry, location.repository, listed[0].digest
            self._manifests[key] = ServedManifest(image, descriptor, listed[0], listed[1:], read_cpu())

    def manifest_of(self, location: BlobInRegistry) -> ServedManifest | None:
        """Return the remembered manifest whose configuration is the blob at `location`, if there is one."""
        return self._manifests.get((location.registry, location.repository, location.digest))

    def begin(self, manifest: ServedManifest, configuration: bytes, download: Download) -> asyncio.Task[None]:
        """Begin to pipeline a pull. containerd must not get all of `configuration` before the returned task has ended.

        The task may be cancelled at any time.
        """
        return self._tasks.create_task(self._run(manifest, configuration, download), name="pipelined pull")

    async def _run(self, manifest: ServedManifest, configuration: bytes, download: Download) -> None:
        if self._is_stopped:
            return
        try:
            if manifest.is_starved():
                raise Unsuitable(SHORT_OF_CPU)
            layers = layers_of(manifest.layers, configuration, Platform.here())
            # containerd would download and unpack the layers that this image shares with the running pull again.
            for is_done in [self._running[one.chain_id] for one in layers if one.chain_id in self._running]:
                await is_done.wait()
            if self._running:
                raise Unsuitable("another pull is being pipelined")
            self._running = {layer.chain_id: asyncio.Event() for layer in layers}
            try:
                async with asyncio.timeout(PULL_SECONDS_MAX), self._unpacker.connect() as containerd:
                    await self._pipeline(containerd, manifest, layers, download)
            finally:
                for is_done in self._running.values():
                    is_done.set()
                self._running = {}
        except NoEntry as error:
            log.debug("the pull of %s is not pipelined: %s", manifest.image, error)
        except (PeerdError, OSError) as error:
            # Not a warning, because the web page shows warnings to all clients, and the image may be private.
            log.info("the pull of %s goes on without pipelining: %s", manifest.image, str(error) or "it takes too long")

    async def _pipeline(
        self, containerd: Snapshots, manifest: ServedManifest, layers: list[ChainedLayer], download: Download
    ) -> None:
        image = manifest.image
        pipe = LayerPipe(containerd, self._settings.cache_dir, stand_in=manifest.descriptor)

        def on_unpacked(layer: ChainedLayer) -> None:
            self._pulls.pipelined(layer.blob)
            self._running[layer.chain_id].set()

        source = ArrivingLayers(
            containerd,
            self._store,
            pipe,
            layers,
            repository=ImageName(image.registry, image.repository, None).source,
            download=download,
            on_unpacked=on_unpacked,
            is_starved=manifest.is_starved,
        )
        present = await containerd.unpacked(layers)
        for layer in layers[:present]:
            self._running[layer.chain_id].set()
        if gains_from_pipelining([layer.blob for layer in layers[present:]]):
            await pipe.try_out()
            await self._check(containerd, manifest, layers[present:])
            await self._unpacker.unpack_for_pull(containerd, image, layers, source)

    async def _check(self, containerd: Snapshots, manifest: ServedManifest, missing: Sequence[ChainedLayer]) -> None:
        """Raise Unsuitable unless containerd waits for the configuration in order to unpack the `missing` layers."""
        # Any local client can imitate containerd's requests, but not this file.
        if await self._store.open_ingest(manifest.configuration.digest) is None:
            raise Unsuitable("peerd does not see the pull in containerd's content folder")
        if others := await asyncio.to_thread(_other_snapshotters, self._settings):
            raise Unsuitable(f"containerd may use the snapshotter {min(others)} for it")
        # That is so for another pull, for a pull that resumes, and for a client that only fetches the image.
        downloads = await containerd.downloads()
        if any(layer.blob.digest in downloads for layer in missing) or await containerd.is_unpacking(missing[0]):
            raise Unsuitable("containerd has already begun with its layers")


def _other_snapshotters(settings: Settings) -> frozenset[str]:
    """Return the other snapshotters that containerd's configuration names, for example for one runtime. Blocks."""
    if is_missing(settings.containerd_config):
        return frozenset()
    try:
        config = read_config(settings.containerd_config, release_at(settings.containerd_socket))
    except ConfigUnreadable as error:
        raise Unsuitable(str(error)) from error
    return config.snapshotters - {SNAPSHOTTER}
