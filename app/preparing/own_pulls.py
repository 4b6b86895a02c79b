"""Watches this node's containerd pull a new image, and publishes how much of each blob other nodes can copy.

containerd reports neither the start of a pull nor its failure. A pull has begun when containerd has resolved the image
at this node, stored its manifest, and created a snapshot to extract a layer. It has failed when it neither downloads
nor unpacks any more, and there is no image.

The progress is published as facts, so any number of nodes can wait for it without a request to this one.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from app.cache.entry import Entry
from app.calls.facts import Facts
from app.concurrency.tasks import Tasks
from app.containerd.store.api import ContainerdUnavailable
from app.containerd.store.snapshots import Snapshots
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.reference import ImageReference
from app.fetching.in_order import next_in_order
from app.preparing.formats import has_received, steps_of
from app.preparing.next_versions import NextVersions

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1

BEGIN_SECONDS = 30.0
"""How long containerd may take from resolving an image to requesting its blobs."""

FAILED_SECONDS = 5.0
"""How long a pull may show no work. This bridges containerd's retries, and the time until its image is listed."""

WATCHED_MAX = 8
"""How many pulls are watched at a time. Other nodes hear of further ones when these have ended."""


@dataclass(slots=True)
class _Pull:
    """An image with its tag, if it was pulled by one, and the blobs that containerd has requested for it."""

    image: ImageReference
    root: Digest
    resolved_at: float
    blobs: dict[Digest, Entry] = field(default_factory=dict)
    has_begun: bool = False

    def is_working(self, *, is_extracting: bool) -> bool:
        """Whether containerd downloads or unpacks. After a cancelled download, it may leave its snapshot behind."""
        entries = self.blobs.values()
        return any(entry.readers for entry in entries) or (is_extracting and all(entry.whole for entry in entries))

    def progress(self) -> Iterator[str]:
        """The facts about its blobs."""
        for digest, entry in self.blobs.items():
            received = next_in_order(~entry.bits, 0) * entry.meta.chunk_size
            yield from (has_received(digest, stop) for stop in steps_of(entry.meta.size) if stop <= received)


class OwnPulls:
    """The pulls in progress of images that other nodes may prepare.

    Args:
        versions: chooses the images, and tells other nodes of their pulls.
        facts: for the progress.
        connect: opens a connection to containerd.
        is_followed: whether other nodes may copy the image with this name before containerd has it.
        tasks: for watching.
    """

    def __init__(
        self,
        versions: NextVersions,
        facts: Facts,
        connect: Callable[[], Snapshots],
        *,
        is_followed: Callable[[str], bool],
        tasks: Tasks,
    ) -> None:
        self._versions = versions
        self._facts = facts
        self._connect = connect
        self._is_followed = is_followed
        self._tasks = tasks
        self._pulls: dict[ImageReference, _Pull] = {}  # By the reference without a tag.

    def resolved(self, location: ManifestInRegistry, root: Digest) -> None:
        """Note that containerd has resolved an image, which is the first request of each pull."""
        image = ImageReference(location.registry, location.repository, None, root)
        if (pull := self._pulls.get(image)) is not None:
            pull.resolved_at = time.monotonic()
        elif len(self._pulls) < WATCHED_MAX and self._versions.is_new(image) and self._is_followed(str(location)):
            tag = None if isinstance(location.reference, Digest) else location.reference
            self._pulls[image] = _Pull(replace(image, tag=tag), root, time.monotonic())
            self._tasks.create_task(self._watch(image), name="watch a pull")

    def requested(self, blob: BlobInRegistry, entry: Entry | None) -> None:
        """Note that containerd reads a blob. A request names no image, so it counts for the repository's latest."""
        pulls = [
            pull
            for image, pull in self._pulls.items()
            if (image.registry, image.repository) == (blob.registry, blob.repository)
        ]
        if pulls and entry is not None:
            max(pulls, key=lambda pull: pull.resolved_at).blobs[blob.digest] = entry

    async def _watch(self, image: ImageReference) -> None:
        try:
            async with self._connect() as containerd:
                await self._until_ended(containerd, self._pulls[image])
        except ContainerdUnavailable as error:
            log.debug("the pull of %s is no longer watched: %s", image, error)
        finally:
            del self._pulls[image]
            self._publish()
            self._versions.pull_ended(image)

    async def _until_ended(self, containerd: Snapshots, pull: _Pull) -> None:
        worked_at = pull.resolved_at
        while not self._versions.is_pulled(pull.image):
            is_extracting = await containerd.is_pulling()
            if is_extracting and not pull.has_begun and await containerd.has(pull.root):
                pull.has_begun = True
                self._versions.pull_began(pull.image)
            self._publish()
            seconds_max = FAILED_SECONDS if pull.has_begun else BEGIN_SECONDS
            if pull.is_working(is_extracting=is_extracting):
                worked_at = time.monotonic()
            elif time.monotonic() - max(worked_at, pull.resolved_at) > seconds_max:
                return
            await asyncio.sleep(POLL_SECONDS)

    def _publish(self) -> None:
        begun = (pull for pull in self._pulls.values() if pull.has_begun)
        self._facts.publish("received", (fact for pull in begun for fact in pull.progress()))
