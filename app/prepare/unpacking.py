"""Has containerd unpack images before a pull, and protects their snapshots from garbage collection.

A pull skips each layer whose snapshot exists. No image is created, so the kubelet still pulls, and access is checked
as for any other pull. A containerd lease protects the snapshots. The lease protects the blobs too, so that containerd
ends up with the same content as after an ordinary pull. The kubelet cannot free space that a lease holds. So peerd
deletes its leases when the disk is short of space, and gives the leases a short lifetime so that they expire if peerd
stops renewing them.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

from app.cache.capacity import MARGIN, WATCH_SECONDS_MAX, DiskCapacity, DiskSpace
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Layout
from app.containerd.config import ConfigUnreadable, is_missing, read_config, release_at
from app.containerd.store.api import ContainerdUnavailable
from app.containerd.store.snapshots import SNAPSHOTTER, ChainedLayer, Snapshots, new_lease_id
from app.content.image_walk import ImageWalk
from app.content.manifest_document import DOCUMENT_SIZE_MAX, BlobDescriptor, NotAnImage, Platform, children
from app.content.reference import ImageReference
from app.errors import DigestMismatch, PeerdError, Unobtainable
from app.prepare.formats import needs_links
from app.prepare.idle_scheduler import IdleScheduler
from app.prepare.image_copy import ImageCopy, PeerImages
from app.prepare.layers import Unsuitable, capacity_for_snapshots, layers_of, needed_bytes
from app.settings import Settings

log = logging.getLogger(__name__)

LEASE_SECONDS = 900.0
RENEW_SECONDS = 300.0

WORK_SECONDS = 3600.0
"""The lifetime of the containerd lease that protects the temporary data of one attempt to unpack an image.

This lease is not renewed, so it must outlast the attempt.
"""

INHERITED_SECONDS = 120.0
"""How long the containerd leases of the previous peerd process remain, after `end_take_overs` was called.

The old leases still protect the snapshots of any image that this process has failed to take over. The delay gives
`unpack` time to create a new lease for those snapshots.
"""

ABORTED_SECONDS = 1.0
"""How long to wait before deleting a lease if the call that creates it has failed or was cancelled.

containerd may still complete that call, so an immediate deletion could come before the lease exists.
"""

COMMIT_SECONDS = 10.0
"""How long cancelled work waits to learn whether containerd has stored a layer of which it has got every byte."""

TAKEN_OVER_AT_ONCE = 4


@dataclass(frozen=True, slots=True)
class UnpackTarget:
    """The key under which `Unpacker` tracks an unpacked image.

    If the image is on the keep list (`is_kept`), `name` is its ID there. Otherwise `name` is the image's reference. If
    a target gets a new image, as when a tag moves, its previous image stays unpacked until the new image is complete.
    """

    name: str
    is_kept: bool


class _DiskShort(Unobtainable):
    def __init__(self) -> None:
        super().__init__("unpacking was stopped, because containerd's disk fell to its reserve")


@dataclass(slots=True, eq=False)
class _UnpackPlan:
    """The layers of an image to unpack, and the disk space that the next attempt requires.

    Attributes:
        missing: the layers that had no snapshot at the last check.
        needs_bytes: the free bytes above the disk's reserve that the next attempt requires. It is 0 unless the image's
            snapshots were given up for lack of space.
    """

    image: ImageReference
    layers: list[ChainedLayer]
    missing: list[ChainedLayer] = field(default_factory=list)
    needs_bytes: int = 0


@dataclass(slots=True, eq=False)
class _ImageLease:
    """The containerd lease that protects the snapshots and blobs of one image from garbage collection."""

    target: UnpackTarget
    plan: _UnpackPlan
    lease: str
    renew_at: float
    spare_before: int
    is_complete: bool = False

    def least_need(self, capacity: DiskCapacity) -> int:
        """Return how many spare bytes the next attempt to unpack needs, after this lease was deleted for lack of space.

        This keeps the node from unpacking and deleting the same image again and again. With `now` as the spare bytes
        after the deletion, and `before` as the spare bytes before the lease was created, the result is:

        - `min(now + margin, before)` if the image was completely unpacked, because `before` was enough.
        - `min(now, before) + margin`, but at least `margin`, if unpacking ran out of space for the first time.
        - `before + margin` if it ran out of space again. `now` is ignored, because some file systems report freed space
          late.
        """
        margin = max(1, int(MARGIN * capacity.disk.size))
        if self.is_complete:
            return min(capacity.spare + margin, self.spare_before)
        return margin + (self.spare_before if self.plan.needs_bytes else max(0, min(capacity.spare, self.spare_before)))


class Unpacker:
    """Unpacks images in containerd, and manages their leases. Each image must have a digest.

    Start `inherit` and `run` before using the other methods.

    Images that `--prepare` selects are handled concurrently, because one of them may have to wait for another node's
    slow pull. Images on the keep list are unpacked one after another, because there can be hundreds, and they are in
    the cache already. Across all images, containerd unpacks one layer at a time.

    Args:
        settings: say where containerd is, and may raise the disk's reserve of free space.
        cache: may be on the same disk as containerd.
        peer_images: provides the images from the cluster. Its `advertisements` are also used to tell other nodes of
            this node's pulls.
        is_pulled: returns whether containerd has an image.
        has_clients: returns whether clients of this node are downloading.
        pulling_since: returns when the oldest running pull began, in seconds since the epoch; infinity if there is
            none.
        on_written: is called with each layer that was written to containerd's content store.
    """

    def __init__(
        self,
        settings: Settings,
        cache: ChunkCache,
        peer_images: PeerImages,
        *,
        is_pulled: Callable[[ImageReference], bool],
        has_clients: Callable[[], bool],
        pulling_since: Callable[[], float],
        on_written: Callable[[BlobDescriptor], None],
    ) -> None:
        self._settings = settings
        self._cache = cache
        self._peer_images = peer_images
        self._advertisements = peer_images.advertisements
        self._is_pulled = is_pulled
        self._has_clients = has_clients
        self._on_written = on_written
        self._connect = partial(Snapshots, settings.containerd_socket, settings.containerd_namespace, pulling_since)
        self._folder = settings.containerd_content_dir
        self._plans: dict[UnpackTarget, _UnpackPlan] = {}
        self.losses = 0  # How often the snapshots of an image were given up, so that `holds` may have become False.
        self._image_leases: list[_ImageLease] = []
        self._stopped: list[_ImageLease] = []  # Given up for lack of space, until that space is free again.
        self._obsolete: dict[str, float] = {}  # For each lease to delete, the earliest time for that.
        self._has_leases = asyncio.Event()
        self._has_inherited = asyncio.Event()
        self._take_overs_ended = asyncio.Event()
        self._one_kept_image = asyncio.Lock()
        self._one_layer = asyncio.Lock()
        self._taking_over = asyncio.Semaphore(TAKEN_OVER_AT_ONCE)

    def holds(self, target: UnpackTarget, image: ImageReference) -> bool:
        """Return whether `image` is completely unpacked for `target`, so that a pull would have nothing to unpack.

        This is called often, so it does not ask containerd.
        """
        return self._is_pulled_for(target, image) or any(
            one.is_complete and (one.target, one.plan.image) == (target, image) for one in self._image_leases
        )

    def unpacked_digests(self) -> set[str]:
        """Return the digests of the images that are completely unpacked ahead of a pull."""
        return {str(one.plan.image.digest) for one in self._image_leases if one.is_complete}

    def size_of(self, target: UnpackTarget) -> int | None:
        """Return the total size of a target's layer blobs, or None until `unpack` has read the manifest."""
        plan = self._plans.get(target)
        return None if plan is None else sum(layer.blob.size for layer in plan.layers)

    def release(self, target: UnpackTarget) -> None:
        """Let containerd delete the snapshots that were unpacked for `target`.

        Do not call this while `unpack` is running for the same target.
        """
        self._plans.pop(target, None)
        self._give_up(lambda one: one.target == target)

    async def take_over(self, target: UnpackTarget, image: ImageReference) -> None:
        """If all snapshots of an image still exist from before peerd's restart, protect them with a new lease.

        The image then counts as unpacked. Unlike `unpack`, this does not wait for pulls or for the unpacking of other
        images. A failure is only logged, because a later `unpack` finds the snapshots or creates them again.
        """
        await self._has_inherited.wait()
        if not self._obsolete:
            return
        try:
            async with self._taking_over, self._connect() as containerd:
                await self._find_folder(containerd)
                plan = await _plan_of(ImageCopy(self._peer_images, image), image)
                # Take the lease first, or the snapshots could be deleted right after the check.
                image_lease = await self._hold(containerd, target, plan)
                image_lease.is_complete = await containerd.unpacked(plan.layers) == len(plan.layers)
        except (PeerdError, OSError) as error:
            log.debug("the snapshots of %s are not taken over: %s", image, error)
        finally:
            self._give_up_incomplete(target)

    def end_take_overs(self) -> None:
        """Record that `take_over` will not be called again, so that the previous process's leases can be deleted."""
        self._take_overs_ended.set()

    async def unpack(self, target: UnpackTarget, image: ImageReference) -> None:
        """Have containerd unpack `image`, and protect its snapshots for `target`. It is safe to cancel this.

        Raises Unsuitable if the image can never be unpacked here, or another PeerdError if a retry may work.
        """
        pulled_by = needs_links(image)

        def publish(is_pulling: bool) -> None:
            """Ask other nodes to pause their background downloads while containerd pulls and clients download."""
            self._advertisements.publish(
                f"pulling {target.name}", {pulled_by} if is_pulling and self._has_clients() else set()
            )

        await self._has_inherited.wait()
        async with self._one_kept_image if target.is_kept else nullcontext(), self._connect() as containerd:
            await self._find_folder(containerd)
            scheduler = IdleScheduler(
                containerd.is_pulling,
                publish,
                lambda: self._has_clients() or bool(self._advertisements.nodes(pulled_by) - {self._advertisements.me}),
            )
            try:
                await scheduler.wait(downloads=not target.is_kept)
                if not self._is_pulled_for(target, image):
                    await self._unpack(containerd, scheduler, target, image)
            except (NotAnImage, DigestMismatch) as error:
                raise Unsuitable(str(error)) from error
            except OSError as error:
                raise Unobtainable(f"the cache cannot be read: {error}") from error
            finally:
                scheduler.publish(False)
                self._give_up_incomplete(target)

    async def _unpack(
        self, containerd: Snapshots, scheduler: IdleScheduler, target: UnpackTarget, image: ImageReference
    ) -> None:
        copy = ImageCopy(self._peer_images, image)
        if (plan := self._plans.get(target)) is None or plan.image != image:
            plan = await _plan_of(copy, image)
            self._plans[target] = plan
        is_being_deleted = any(one.plan is plan for one in self._stopped)
        # Check for room first. Without room, the lease would only be deleted again.
        await self._missing(containerd, plan, plan.needs_bytes)
        if is_being_deleted:
            raise _DiskShort
        image_lease = await self._hold(containerd, target, plan)

        async def is_pulling() -> bool:
            await self._check_room()
            return await containerd.is_pulling()

        download = partial(scheduler.run, partial(self._download, containerd, copy, plan), downloads=True)
        extract = partial(scheduler.run, partial(self._extract, containerd, copy, target, plan), downloads=False)
        scheduler.is_pulling = is_pulling
        try:
            if copy.is_following:
                await _together(download(), extract())
            else:
                # Download all layers first. No pull will bring a missing layer, so each attempt would unpack the layers
                # below it in vain.
                await download()
                await extract()
            await self._check_room()
        except (_DiskShort, ContainerdUnavailable) as error:
            if isinstance(error, _DiskShort) or (await self._capacity()).spare < 0:
                self._stop(image_lease)
            raise
        image_lease.is_complete = True
        plan.needs_bytes = 0
        self._give_up(lambda one: one.target == target and one is not image_lease)

    async def _hold(self, containerd: Snapshots, target: UnpackTarget, plan: _UnpackPlan) -> _ImageLease:
        spare = (await self._capacity()).spare
        lease = await self._lease(containerd, LEASE_SECONDS, plan.layers)
        image_lease = _ImageLease(target, plan, lease, time.monotonic() + RENEW_SECONDS, spare)
        self._image_leases.append(image_lease)
        self._has_leases.set()
        return image_lease

    async def _download(self, containerd: Snapshots, copy: ImageCopy, plan: _UnpackPlan) -> None:
        for layer in plan.layers[await containerd.unpacked(plan.layers) :]:
            await copy.download(layer.blob)
        copy.end_downloads()

    async def _extract(self, containerd: Snapshots, copy: ImageCopy, target: UnpackTarget, plan: _UnpackPlan) -> None:
        """Write each missing layer to containerd while it arrives, and unpack it while the next layers are written.

        containerd's own pulls overlap these steps in the same way.
        """
        layers = await self._missing(containerd, plan)
        # Kept images are in no hurry, so their layers are always flushed to disk. A prepared image is flushed only if
        # pulls are, because each extra flush would put it further behind the first pull.
        flushes = target.is_kept or await asyncio.to_thread(_pulls_flush, self._settings)
        stored = asyncio.Semaphore(0)
        work = await self._lease(containerd, WORK_SECONDS)

        async def store() -> None:
            for layer in layers:
                await self._store(containerd, copy, layer.blob, work)
                stored.release()

        async def unpack() -> None:
            for layer in layers:
                await stored.acquire()
                async with self._one_layer:
                    await containerd.unpack(layer, work, flushes=flushes)
                plan.missing.remove(layer)

        try:
            await _together(store(), unpack())
        finally:
            self._discard(work)

    async def _store(self, containerd: Snapshots, copy: ImageCopy, blob: BlobDescriptor, lease: str) -> None:
        # Wait for the download even if containerd has the blob, perhaps from another repository. Only the download
        # shows that the blob is a part of this repository.
        await copy.received_beyond(blob, 0)
        is_sent = False

        async def sent(buffers: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            nonlocal is_sent
            async for buffer in buffers:
                yield buffer
            is_sent = True

        async def write() -> None:
            async with aclosing(copy.iter_bytes(blob)) as buffers:
                if await containerd.write(blob, sent(buffers), lease):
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

    # The disk

    async def _find_folder(self, containerd: Snapshots) -> None:
        """Check that containerd uses the supported snapshotter, and find a folder in which to measure its disk.

        The snapshotter's own folder is used if peerd can see it. Otherwise, as in peerd's pod, containerd's content
        folder is used. Raises Unsuitable for another snapshotter, or if there is no folder to use.
        """
        folder = await containerd.folder()
        if folder.name != f"io.containerd.snapshotter.v1.{SNAPSHOTTER}":
            raise Unsuitable(
                f"containerd keeps images in {folder}, and peerd unpacks only for the snapshotter {SNAPSHOTTER}"
            )
        self._folder = folder if await asyncio.to_thread(os.path.isdir, folder) else self._folder
        if self._folder is None:
            raise Unsuitable(f"peerd cannot see {folder} to measure its free space; set --containerd-content-dir")

    async def _capacity(self) -> DiskCapacity:
        """Measure containerd's disk, and return how much space it can spare for further snapshots.

        The result's `spare` is 0 while the disk is not known yet, and negative if the disk cannot be measured.
        """
        if (folder := self._folder) is None:
            return DiskCapacity(DiskSpace(0, 0), 0, 0)
        evictable = self._cache.used_bytes - self._cache.kept_bytes
        try:
            disk, is_shared = await asyncio.to_thread(_measure, folder, self._cache.layout.root)
        except OSError:
            return DiskCapacity(DiskSpace(0, 0), 0, -1)
        return capacity_for_snapshots(disk, self._settings.cache_min_free, evictable=evictable if is_shared else 0)

    async def _check_room(self) -> None:
        if (await self._capacity()).spare < 0:
            raise _DiskShort

    async def _missing(self, containerd: Snapshots, plan: _UnpackPlan, needs_bytes: int = 0) -> list[ChainedLayer]:
        """Return the layers that have no snapshot yet, and check that the disk has room for them.

        The layers need their estimated size, or `needs_bytes` if that is more. Raises Unobtainable if they do not fit,
        after subtracting the space that is still needed by images whose unpacking began earlier.
        """
        found = plan.layers[await containerd.unpacked(plan.layers) :]
        plan.missing = list(found)
        needed = max(needed_bytes(found), needs_bytes) if found else 0
        capacity = await self._capacity()
        earlier = takewhile(lambda one: one.plan is not plan, self._image_leases)
        claimed = sum(needed_bytes(one.plan.missing) for one in earlier) if found else 0
        if needed > (spare := capacity.spare - claimed):
            raise Unobtainable(
                f"unpacking needs about {needed >> 20} MiB, but containerd's disk can spare "
                f"{max(0, spare) >> 20} MiB above its reserve of {capacity.min_free >> 20} MiB"
            )
        return found

    # Leases

    async def inherit(self) -> None:
        """Find the containerd leases that the previous peerd process has left, and schedule their deletion.

        They are deleted INHERITED_SECONDS after `end_take_overs` is called, or earlier if the disk is short of space.
        """
        try:
            async with self._connect() as containerd:
                leases = await containerd.leases(self._settings.node_name)
            for lease in leases:
                self._discard(lease, math.inf)
        except ContainerdUnavailable as error:
            log.debug("earlier leases are left to expire: %s", error)
            return
        finally:
            self._has_inherited.set()
        await self._take_overs_ended.wait()
        for lease in self._obsolete.keys() & leases:
            self._discard(lease, INHERITED_SECONDS)

    async def run(self) -> None:
        """Renew and delete leases, until cancelled. While there are no leases, this does not call containerd."""
        while True:
            await self._has_leases.wait()
            try:
                async with self._connect() as containerd:
                    while self._image_leases or self._obsolete or self._stopped:
                        await self._tend(containerd)
                    self._has_leases.clear()
            except ContainerdUnavailable as error:
                log.debug("leases are not renewed or deleted now: %s", error)
                await asyncio.sleep(1.0)

    async def _lease(self, containerd: Snapshots, seconds: float, layers: Sequence[ChainedLayer] = ()) -> str:
        """Create a containerd lease, and return its ID. If the call fails or is cancelled, delete the lease later."""
        lease = new_lease_id()
        try:
            await containerd.create_lease(lease, self._settings.node_name, seconds, layers)
        except BaseException:
            self._discard(lease, ABORTED_SECONDS)
            raise
        return lease

    async def _tend(self, containerd: Snapshots) -> None:
        self._give_up(lambda one: one.is_complete and self._is_pulled_for(one.target, one.plan.image))
        capacity = await self._capacity()
        now = time.monotonic()
        is_short = capacity.spare < 0
        due = [lease for lease, at in self._obsolete.items() if is_short or at <= now]
        while self._stopped and not due:
            stopped = self._stopped.pop()
            stopped.plan.needs_bytes = stopped.least_need(capacity)
        if is_short and not due and (dispensable := self._most_dispensable()) is not None:
            self._stop(dispensable)
            return
        # Deleting snapshots would block a pull, so the deletion waits for the pull's end unless the disk is short.
        if due and (is_short or not await containerd.is_pulling()):
            await containerd.release(due[0])
            del self._obsolete[due[0]]
        elif image_lease := self._next_to_renew(now):
            await self._renew(containerd, image_lease)
        else:
            await asyncio.sleep(capacity.watch_seconds if capacity.disk.size else WATCH_SECONDS_MAX)

    def _most_dispensable(self) -> _ImageLease | None:
        """Return the lease to delete first when the disk is short of space.

        That is the newest lease, but images on the keep list come last. Return None if there is no lease. Also return
        None while an image is being unpacked, because the unpacking task notices the shortage and deletes its own
        lease.
        """
        if not all(one.is_complete for one in self._image_leases):
            return None
        return max(reversed(self._image_leases), key=lambda one: not one.target.is_kept, default=None)

    def _next_to_renew(self, now: float) -> _ImageLease | None:
        return next((one for one in self._image_leases if one.renew_at <= now), None)

    async def _renew(self, containerd: Snapshots, image_lease: _ImageLease) -> None:
        """Renew a lease by replacing it with a new lease, because containerd cannot extend one."""
        lease = await self._lease(containerd, LEASE_SECONDS, image_lease.plan.layers)
        if image_lease not in self._image_leases:
            self._discard(lease)
            return
        old = image_lease.lease
        image_lease.lease = lease
        image_lease.renew_at = time.monotonic() + RENEW_SECONDS
        # Deleting the old lease frees nothing. If this call fails, the old lease expires.
        await containerd.release(old, collects=False)
        if image_lease.is_complete and await containerd.unpacked(image_lease.plan.layers) < len(
            image_lease.plan.layers
        ):
            self._give_up(lambda one: one is image_lease)  # The lease had expired, or was deleted.

    def _is_pulled_for(self, target: UnpackTarget, image: ImageReference) -> bool:
        """Return whether containerd has pulled the image meanwhile. Always False for a target on the keep list."""
        return not target.is_kept and self._is_pulled(image)

    def _stop(self, image_lease: _ImageLease) -> None:
        log.warning("containerd's disk fell to its reserve: the snapshots of an image are deleted")
        self._stopped.append(image_lease)
        self._give_up(lambda one: one is image_lease)

    def _give_up(self, is_chosen: Callable[[_ImageLease], bool]) -> None:
        for image_lease in [one for one in self._image_leases if is_chosen(one)]:
            self._image_leases.remove(image_lease)
            self.losses += 1
            self._discard(image_lease.lease)

    def _give_up_incomplete(self, target: UnpackTarget) -> None:
        self._give_up(lambda one: one.target == target and not one.is_complete)

    def _discard(self, lease: str, after_seconds: float = 0.0) -> None:
        self._obsolete[lease] = time.monotonic() + after_seconds
        self._has_leases.set()


async def _plan_of(copy: ImageCopy, image: ImageReference) -> _UnpackPlan:
    """Read the manifest and configuration that containerd would choose on this platform, and return the plan.

    No other manifest of the index is requested, because other nodes may have only the chosen manifest.
    """
    walk = ImageWalk(image, Platform.here(), only_best=True)
    for location, _ in walk:
        found = await copy.manifest(location)
        walk.read(found.data, found.media_type)
    configuration, *blobs = children(found.data, found.media_type)
    if not 0 < configuration.size <= DOCUMENT_SIZE_MAX:
        raise Unsuitable(f"its configuration has {configuration.size} bytes")
    return _UnpackPlan(image, layers_of(blobs, await copy.configuration(configuration), Platform.here()))


async def _together(*work: Coroutine[Any, Any, None]) -> None:
    """Run coroutines concurrently. The first error cancels the others, and is raised without an ExceptionGroup."""
    tasks = [asyncio.create_task(one, name="unpacking") for one in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


def _pulls_flush(settings: Settings) -> bool:
    """Return whether containerd is configured to flush each pulled layer to disk. This call blocks.

    Returns False (containerd's default) if there is no configuration file, and True if the file is unreadable.
    """
    if is_missing(settings.containerd_config):
        return False
    try:
        return read_config(settings.containerd_config, release_at(settings.containerd_socket)).flushes_layers
    except ConfigUnreadable:
        return True


def _measure(folder: Path, cache_folder: Path) -> tuple[DiskSpace, bool]:
    """Return the space on a folder's disk, and whether the cache is on the same disk. This call blocks."""
    return Layout(folder).disk(), folder.stat().st_dev == cache_folder.stat().st_dev
