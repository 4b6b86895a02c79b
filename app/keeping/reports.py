"""What a node tells others about its goals when they ask. Nothing is sent while nobody looks."""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from pydantic import BaseModel, NonNegativeInt

from app.content.reference import ImageReference, Reference
from app.keeping.goal import Reason, State
from app.operations.other_nodes import OtherNode


class Report(BaseModel):
    """One goal on one node.

    Attributes:
        name: the reference of a prepared image, if it is public. The names of kept goals are in each node's own list.
        aliases: by which a client can ask for it without learning its name.
        is_required: whether this very node must have it, rather than some number of nodes.
        is_private, version, seen_at: as in `Holding`.
        stays: whether the node has checked its copy, and will not give it up without asking first.
    """

    id: str
    reason: Reason
    state: State
    why: str | None
    name: str | None
    aliases: list[str]
    is_required: bool
    is_deleted: bool
    is_private: bool
    version: str | None
    seen_at: float
    size: NonNegativeInt | None
    done: NonNegativeInt
    stays: bool = False


class Question(BaseModel):
    """Asks for all goals or for one. With `checks`, the holder of an image asks upstream for its version instead."""

    goal: str | None = None
    checks: bool = False


class Reports(BaseModel):
    """The goals of one node and its `KeptList.faults`; or the result of a check, with the parts of a deleted image."""

    goals: list[Report] = []
    faults: list[str] = []
    is_at_upstream: bool = False
    deleted: list[str] = []


class Reporters(Protocol):
    """The other nodes."""

    def live(self) -> Sequence[OtherNode]:
        """Return the nodes that are alive now."""

    async def goals(self, name: str, question: Question) -> Reports:
        """Ask one of them. Raises SourceError."""


def alias(reference: Reference) -> str:
    """A hash of a reference. The tag of an image does not count if it has a digest, nor does the query of a URL."""
    if isinstance(reference, ImageReference) and reference.digest is not None:
        reference = replace(reference, tag=None)
    return hashlib.sha256(str(reference).removesuffix("?…").encode()).hexdigest()[:32]
