"""Finds the images to unpack in advance: those that another node pulls from repositories that this node uses.

Nodes advertise in gossip of which repositories they have images, and which versions they have or know of. As soon as
the first node begins to pull a version, it sends a request, the *notice*, to each node that has only other versions. A
node that has received the notice sends none itself, so a rolling update costs about one request for each node. Nodes
without `--prepare` and nodes of another platform get no notice.

A node declines the notice unless one of its containers has an image of that repository. An unused image is not enough:
its owners may have left the node, and the node's other users can read the files of whatever is unpacked there.

The version is *tentative* until some node has pulled it. A tentative version is given up if no node is pulling it any
more. When the pull has ended, the nodes that still do not know of the version get a notice.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from cachetools import TTLCache

from app.concurrency.tasks import Tasks
from app.containerd.store.inventory import Change, ImageName, SharedImage
from app.content.names import Name
from app.content.reference import ImageReference
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.calls import PULLED, PULLING
from app.peer_rpc.documents import PulledImage
from app.peer_rpc.nodes import OtherNodes
from app.prepare.formats import has_pulled, knows, pulls, uses

log = logging.getLogger(__name__)

PREPARED_MAX = 4
"""The maximum number of images that a node holds unpacked in advance, before containerd has pulled them.

This limits the disk space that unused snapshots take. If another image is added, the oldest image is given up.
"""

DECLINED_MAX = 64
"""How many declined images a node advertises as known. Otherwise each node that pulls one would send a notice again."""

WANTED_SECONDS = 3600.0
"""How long this node holds an image unpacked in advance, after it learns that some node has pulled the image.

If the rolling update is still running after that, the next node to pull the image announces it again.
"""

NEW_SECONDS = 60.0
"""A pulled image is announced to other nodes only if containerd stored it at most this long ago.

Otherwise a restarted peerd would announce all images that containerd already has.
"""

SEND_AFTER_SECONDS = (0.0, 5.0)
"""The seconds that a node waits before each of the two rounds in which it tells other nodes of a new image.

The second round reaches the nodes whose first message failed, and the nodes that the sender did not know yet.
"""

GOSSIP_SECONDS = 10.0
"""How long a node waits for gossip to confirm a pull that another node has announced in a direct message.

If gossip has not confirmed the pull by then, the node stops downloading the image in advance.
"""

WITHDRAWN_SECONDS = 5.0
"""How long a node continues to download an image in advance, after gossip stops showing that any node pulls it.

The delay is needed because gossip may briefly report a busy node as dead, which hides that node's pull. Once some node
has the whole image, this limit no longer applies.
"""


@dataclass(slots=True)
class _NextVersion:
    """A newly pulled image, which this node may unpack in advance.

    Attributes:
        image: the reference by digest, with the tag if that is known.
        until: when the image is given up, in seconds since the epoch.
        is_pulled: whether this node's containerd has the image.
        is_tentative: True until some node's containerd is known to have the whole image.
        is_own: whether this node's containerd was already pulling the image when this record was created. If so, the
            image is not unpacked in advance while `is_tentative` is True.
        is_first: whether this node told the other nodes of the image, rather than being told.
    """

    image: ImageReference
    until: float
    is_pulled: bool
    is_tentative: bool
    is_own: bool
    is_first: bool


class NextVersions:
    """Tracks which images to unpack ahead of a pull, and tells other nodes of the new images that this node pulls.

    The caller must pass each change of containerd's content to `changed`.

    Args:
        patterns: the repositories that `--prepare` selects.
        images: returns the images that containerd has, by repository.
        advertisements: publishes this node's advertisements, and looks up those of other nodes.
        others: sends the messages about new images to other nodes.
        has_container: returns whether a container has an image of a repository, such as `ghcr.io/acme/app`.
        tasks: runs the sending in the background.
        clock: returns the seconds since the epoch.
    """

    def __init__(
        self,
        patterns: Sequence[str],
        images: Callable[[], Mapping[Name, Sequence[SharedImage]]],
        advertisements: Advertisements,
        others: OtherNodes,
        *,
        has_container: Callable[[str], Awaitable[bool]],
        tasks: Tasks,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._patterns = patterns
        self._images = images
        self._advertisements = advertisements
        self._others = others
        self._has_container = has_container
        self._tasks = tasks
        self._clock = clock
        self._pulled: set[ImageReference] = set()
        self._pulling: set[ImageReference] = set()
        # The keys are references without a tag. The oldest version comes first.
        self._versions: dict[ImageReference, _NextVersion] = {}
        self._declined: TTLCache[ImageReference, None] = TTLCache(DECLINED_MAX, WANTED_SECONDS, clock)

    def wanted(self) -> list[ImageReference]:
        """Return the images that this node should download and unpack ahead of a pull.

        An image is still included after this node's containerd has pulled it, so that status reports count this node as
        ready.
        """
        return [version.image for version in self._versions.values() if not (version.is_tentative and version.is_own)]

    def reconcile(self) -> None:
        """Drop the expired images, and check gossip for the pulls that have not finished. Call this every second."""
        if any(version.is_tentative or version.until <= self._clock() for version in self._versions.values()):
            self._update()

    def is_pulled(self, image: ImageReference) -> bool:
        """Return whether containerd has this image. Only repositories that `--prepare` selects are considered."""
        return replace(image, tag=None) in self._pulled

    def is_pulled_after_notice(self, image: ImageReference) -> bool:
        """Return whether containerd has pulled the image, and this node first heard of the image from another node."""
        version = self._versions.get(replace(image, tag=None))
        return version is not None and not version.is_first and self.is_pulled(image)

    def is_being_pulled(self, image: ImageReference) -> bool:
        """Return whether some node is pulling an image, according to gossip or to a direct message from that node."""
        if self._advertisements.nodes(pulls(image)):
            return True
        version = self._versions.get(replace(image, tag=None))
        return version is not None and version.is_tentative and not self._advertisements.nodes(has_pulled(image))

    def is_new(self, image: ImageReference) -> bool:
        """Return whether `--prepare` selects the image, and no node is known to have finished pulling it."""
        version = self._versions.get(replace(image, tag=None))
        is_known = self.is_pulled(image) or (version is not None and not version.is_tentative)
        return not is_known and self._is_chosen(image.registry, image.repository)

    async def receive(self, image: ImageReference, *, is_tentative: bool = False) -> None:
        """Handle another node's message about a new image, so that this node unpacks it in advance.

        `is_tentative` is true if that node is still pulling the image. The message is ignored if no container on this
        node uses the repository, or if the node has the image already. Raises ContainerdUnavailable.
        """
        has_repository = any(uses(one) == uses(image) for one in self._pulled)
        if not has_repository or image.digest is None or self.is_pulled(image):
            return
        if await self._has_container(f"{image.registry}/{image.repository}"):
            self._add(image, is_tentative=is_tentative, is_first=False)
        else:
            log.info("%s (prepared): declined, because no container on this node uses its repository", image)
            self._declined[replace(image, tag=None)] = None
            self._update()

    def pull_began(self, image: ImageReference) -> None:
        """Record that this node's containerd has begun to pull an image.

        If this node has not heard of the image before, and no node advertises a pull of it, tell the other nodes.

        Call this only if `is_new(image)` is True, and call `pull_ended` afterwards.
        """
        is_first = replace(image, tag=None) not in self._versions and not self._advertisements.nodes(pulls(image))
        self._pulling.add(replace(image, tag=None))
        self._update()
        if is_first:
            self._tasks.create_task(self._announce(image, is_tentative=True), name="announce a pull")

    def pull_ended(self, image: ImageReference) -> None:
        """Record that this node's containerd is no longer pulling an image, whether or not the pull succeeded."""
        self._pulling.discard(replace(image, tag=None))
        self._update()

    def changed(self, change: Change) -> None:
        """Update the set of images that containerd has, and tell other nodes of the newly pulled images."""
        stored = {
            ImageReference(one.location.registry, one.location.repository, None, one.root): one
            for images in self._images().values()
            for one in images
            if self._is_chosen(one.location.registry, one.location.repository)
        }
        for image, one in stored.items():
            if self.is_new(image) and not one.is_imported and self._clock() - one.stored_at < NEW_SECONDS:
                announcing = self._announce(_with_tag(image, change), is_tentative=False)
                self._tasks.create_task(announcing, name="announce a new version")
        self._pulled = set(stored)
        self._update()

    def _is_chosen(self, registry: str, repository: str) -> bool:
        return any(fnmatchcase(f"{registry}/{repository}", text) for text in self._patterns)

    async def _announce(self, image: ImageReference, *, is_tentative: bool) -> None:
        notified: set[str] = set()
        for seconds in SEND_AFTER_SECONDS:
            await asyncio.sleep(seconds)
            if replace(image, tag=None) not in (self._pulling if is_tentative else self._pulled):
                return  # The notice would no longer be true.
            users = self._advertisements.nodes(uses(image))
            names = list(users - self._advertisements.nodes(knows(image)) - notified)
            random.shuffle(names)
            # Other nodes may have pulled the image at the same time, and be sending notices too. So check again before
            # each request.
            unaware = (name for name in names if name not in self._advertisements.nodes(knows(image)))
            responses, _ = await self._others.ask_all(
                unaware, PULLING if is_tentative else PULLED, PulledImage(str(image))
            )
            notified.update(responses)
            if notified:
                self._add(image, is_tentative=is_tentative, is_first=True)

    def _add(self, image: ImageReference, *, is_tentative: bool, is_first: bool) -> None:
        untagged = replace(image, tag=None)
        if untagged not in self._versions:
            self._versions[untagged] = _NextVersion(
                image,
                until=self._clock() + GOSSIP_SECONDS,
                is_pulled=self.is_pulled(image),
                is_tentative=True,
                is_own=untagged in self._pulling,
                is_first=is_first,
            )
        if not is_tentative:
            self._confirm(self._versions[untagged])
        self._update()

    def _confirm(self, version: _NextVersion) -> None:
        if version.is_tentative:
            version.is_tentative = False
            version.until = self._clock() + WANTED_SECONDS

    def _follow(self, image: ImageReference, version: _NextVersion) -> None:
        """Update `version` from gossip. Call this while no node is known to have the whole image (`is_tentative`).

        If a node has the image now, `is_tentative` is cleared. If a node is still pulling the image, the expiry of
        `version` is set to WITHDRAWN_SECONDS from now.
        """
        if image in self._pulled or self._advertisements.nodes(has_pulled(image)):
            self._confirm(version)
        elif self._advertisements.nodes(pulls(image)):
            version.until = self._clock() + WITHDRAWN_SECONDS
        elif version.until <= self._clock():
            log.info("%s (prepared): given up, because its pull has failed or was cancelled", version.image)

    def _update(self) -> None:
        """Drop the images that this node should no longer unpack in advance, and update its advertisements.

        An image is dropped in these cases:

        - Its time (`until`) has expired.
        - It has not been pulled on this node, and at least PREPARED_MAX newer images also wait for their pull.
        - It was pulled, and has since been removed from containerd.
        """
        waiting = [image for image in self._versions if image not in self._pulled]
        for image, version in list(self._versions.items()):
            if version.is_tentative:
                self._follow(image, version)
            is_removed = version.is_pulled and image in waiting
            if is_removed or version.until <= self._clock() or image in waiting[:-PREPARED_MAX]:
                del self._versions[image]
            version.is_pulled = image in self._pulled
        self._advertisements.publish("versions", self._to_advertise())

    def _to_advertise(self) -> Iterator[str]:
        for image in self._pulled:
            yield from (uses(image), has_pulled(image))
        yield from map(pulls, self._pulling)
        yield from map(knows, (*self._pulled, *self._pulling, *self._versions, *self._declined))


def _with_tag(image: ImageReference, change: Change) -> ImageReference:
    """Return the image with the tag that `change` added for it, or without a tag if there is none."""
    names = (ImageName.parse(text) for text, digest in change.tags_added.items() if digest == image.digest)
    tags = (
        name.tag for name in names if name and (name.registry, name.repository) == (image.registry, image.repository)
    )
    return replace(image, tag=next(tags, None))
