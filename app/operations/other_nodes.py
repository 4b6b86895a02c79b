"""The interface through which operations reach other nodes; `app.swarm` implements it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from pydantic import BaseModel, Field

from app.api.models import ItemList
from app.operations.documents import Load, PullInstruction, PullProgress, PurgeInstruction, PurgeResult


@dataclass(frozen=True, slots=True)
class OtherNode:
    """Another live node."""

    name: str
    zone: str


class ItemsRequest(BaseModel):
    """Asks a node for at most `limit` items. `consent` is the asker's `--consent`, which may forbid more names."""

    consent: str
    limit: int = Field(ge=1)


class NodeItems(ItemList):
    """The answer. `parts` are the ends of the IDs of the items' layers and files, which other nodes may have alone."""

    parts: list[str]


class OtherNodes(Protocol):
    """The other live nodes. All methods except `live` send a request and raise SourceError if there is no answer."""

    def live(self) -> Sequence[OtherNode]:
        """Return the nodes that are alive now."""

    async def purge(self, name: str, instruction: PurgeInstruction) -> PurgeResult:
        """Purge content on a node; returns when it is done."""

    async def pull(self, name: str, instruction: PullInstruction) -> None:
        """Start downloading content to a node; returns at once."""

    async def progress(self, name: str, identity: str) -> PullProgress:
        """Return the progress of an instruction that was sent to this node."""

    async def load(self, name: str) -> Load:
        """Return a node's cache size and traffic."""

    async def items(self, name: str, request: ItemsRequest) -> NodeItems | None:
        """Return a node's images, files and models; None if its version cannot list them."""
