"""What a node should have, and the interfaces between the keeper and those that give it goals or unpack for it."""

import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, Protocol

from app.content.reference import ALL_FILES, ImageReference, Reference, Selection, full_text
from app.errors import PeerdError

Reason = Literal["kept", "prepared"]
State = Literal["waiting", "fetching", "unpacking", "ready", "failed", "skipped"]


@dataclass(frozen=True)
class Goal:
    """Content that this node should have.

    Attributes:
        reference: the tag or branch of a kept goal is followed. A prepared image has a digest, and its tag if known.
        reason: kept content is evicted last. Prepared content comes from other nodes, and only its snapshots must stay.
        unpack: whether containerd must also have the snapshots of the image.
        selection: the files of a model.
    """

    reference: Reference
    reason: Reason
    unpack: bool = False
    selection: Selection = ALL_FILES

    @cached_property
    def id(self) -> str:
        """Identifies the content and the reason, on all nodes and across restarts."""
        parts = (self.reason, full_text(self.reference), *map(sorted, (self.selection.include, self.selection.exclude)))
        return hashlib.sha256(repr(parts).encode()).hexdigest()[:32]


class Unsuitable(PeerdError):
    """A goal can never be reached on this node, for example with a lazy snapshotter. It is skipped, not retried."""


class GoalSource(Protocol):
    """Decides what this node should have."""

    def goals(self) -> Collection[Goal]:
        """The current goals, from memory. The keeper asks every second, and gives up the goals that are missing."""


class Unpacker(Protocol):
    """Has containerd unpack images, and holds their snapshots. `image` always has a digest.

    `admit` and `unpack` may be cancelled. They raise Unsuitable, or another PeerdError if a later attempt may work.
    """

    def holds(self, goal: Goal, image: ImageReference) -> bool:
        """Whether a pull of the image would have nothing to unpack. From memory: the keeper asks every second."""

    async def admit(self, goal: Goal, image: ImageReference) -> None:
        """Return when the download of the image may begin. Raise an error if it could not be unpacked afterwards."""

    async def unpack(self, goal: Goal, image: ImageReference) -> None:
        """Unpack an image whose blobs this node has, and give up the goal's previous image."""

    async def release(self, goal: Goal) -> None:
        """Give up the snapshots of a goal, if it has any. Raises no errors."""
