"""Finds out which images to prepare: those that another node has just pulled, of repositories that this node uses.

Nodes publish as facts which repositories they use, and which versions they have or know of. The first node to pull a
version sends a notice to each node that lacks it. A node that got the notice sends none, so a rolling update costs one
request for each node. Nodes without `--prepare`, older ones and those of another platform get no notice.
"""

import asyncio
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from app.calls.documents import PulledImage
from app.calls.nodes import OtherNodes
from app.calls.table import PULLED
from app.concurrency.tasks import Tasks
from app.containerd.store.inventory import Change, HeldImage, ImageName
from app.content.manifest_document import Platform
from app.content.names import Name
from app.content.reference import ImageReference
from app.keeping.facts import Facts
from app.keeping.goal import Goal

PREPARED_MAX = 4
"""How many images wait for their pull on one node. A further one replaces the oldest."""

WANTED_SECONDS = 3600.0
"""How long after its notice an image is given up. If the update still runs, the next node sends a new notice."""

NEW_SECONDS = 60.0
"""An image that containerd stored earlier is not new, although this node sees it for the first time."""

SEND_AFTER_SECONDS = (0.0, 5.0)
"""The second round is for a node that has just started and knew few others, and for notices that failed."""


@dataclass(slots=True)
class _Version:
    goal: Goal
    until: float
    is_pulled: bool


class NextVersions:
    """A `GoalSource`. `changed` must receive the changes of containerd's content.

    Args:
        patterns: `--prepare`.
        images: returns those that containerd has in each repository.
        facts: of this node and the others.
        others: get the notices.
        tasks: for sending.
        clock: returns the seconds since the epoch.
    """

    def __init__(
        self,
        patterns: Sequence[str],
        images: Callable[[], Mapping[Name, Sequence[HeldImage]]],
        facts: Facts,
        others: OtherNodes,
        *,
        tasks: Tasks,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._patterns = patterns
        self._images = images
        self._facts = facts
        self._others = others
        self._tasks = tasks
        self._clock = clock
        self._pulled: set[ImageReference] = set()
        self._versions: dict[ImageReference, _Version] = {}  # By the reference without a tag, the oldest first.

    def goals(self) -> Collection[Goal]:
        """See `GoalSource`. An image stays a goal after its pull, so that lists count this node as ready."""
        if any(version.until <= self._clock() for version in self._versions.values()):
            self._update()
        return [version.goal for version in self._versions.values()]

    def is_pulled(self, image: ImageReference) -> bool:
        """Whether containerd has an image of a chosen repository."""
        return replace(image, tag=None) in self._pulled

    def receive(self, image: ImageReference) -> None:
        """Take another node's notice."""
        is_used = any(_uses(one) == _uses(image) for one in self._pulled)
        if is_used and image.digest is not None and not self.is_pulled(image):
            self._add(image)

    def changed(self, change: Change) -> None:
        """Apply a change of containerd's content."""
        held = {
            ImageReference(one.location.registry, one.location.repository, None, one.root): one
            for images in self._images().values()
            for one in images
            if any(fnmatchcase(f"{one.location.registry}/{one.location.repository}", text) for text in self._patterns)
        }
        for image in held.keys() - self._pulled - self._versions.keys():
            if not held[image].is_imported and self._clock() - held[image].stored_at < NEW_SECONDS:
                self._tasks.create_task(self._announce(_with_tag(image, change)), name="announce a new version")
        self._pulled = set(held)
        self._update()

    async def _announce(self, image: ImageReference) -> None:
        notified: set[str] = set()
        for seconds in SEND_AFTER_SECONDS:
            await asyncio.sleep(seconds)
            names = list(self._facts.nodes(_uses(image)) - self._facts.nodes(_knows(image)) - notified)
            random.shuffle(names)
            # Other nodes may have pulled it at the same time, and be sending notices too.
            unaware = (name for name in names if name not in self._facts.nodes(_knows(image)))
            answers, _ = await self._others.ask_all(unaware, PULLED, PulledImage(str(image)))
            notified.update(answers)
            if notified:
                self._add(image)

    def _add(self, image: ImageReference) -> None:
        version = _Version(Goal(image, "prepared", unpack=True), self._clock() + WANTED_SECONDS, self.is_pulled(image))
        self._versions.setdefault(replace(image, tag=None), version)
        self._update()

    def _update(self) -> None:
        """Give up what has expired, exceeds the limit, or was pulled and removed again; and publish the rest."""
        waiting = [image for image in self._versions if image not in self._pulled]
        for image, version in list(self._versions.items()):
            is_removed = version.is_pulled and image in waiting
            if is_removed or version.until <= self._clock() or image in waiting[:-PREPARED_MAX]:
                del self._versions[image]
            version.is_pulled = image in self._pulled
        known = map(_knows, (*self._pulled, *self._versions))
        self._facts.publish("versions", {*map(_uses, self._pulled), *known})


def _uses(image: ImageReference) -> str:
    return f"uses {image.registry}/{image.repository} on {Platform.here()}"


def _knows(image: ImageReference) -> str:
    return f"knows {image.registry}/{image.repository}@{image.digest}"


def _with_tag(image: ImageReference, change: Change) -> ImageReference:
    """The image with the tag that it was pulled by, if any."""
    names = (ImageName.parse(text) for text, digest in change.tags_added.items() if digest == image.digest)
    tags = (
        name.tag for name in names if name and (name.registry, name.repository) == (image.registry, image.repository)
    )
    return replace(image, tag=next(tags, None))
