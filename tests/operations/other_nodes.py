"""The base of test doubles for other nodes."""

from collections.abc import Sequence

from app.operations.documents import Load, PullInstruction, PullProgress, PurgeInstruction, PurgeResult
from app.operations.other_nodes import ItemsRequest, NodeItems, OtherNode


class NoOtherNodes:
    """Subclasses override the methods of `OtherNodes` that their tests need."""

    def live(self) -> Sequence[OtherNode]:
        return ()

    async def purge(self, name: str, instruction: PurgeInstruction) -> PurgeResult:
        raise LookupError(name)

    async def pull(self, name: str, instruction: PullInstruction) -> None:
        raise LookupError(name)

    async def progress(self, name: str, identity: str) -> PullProgress:
        raise LookupError(name)

    async def load(self, name: str) -> Load:
        raise LookupError(name)

    async def items(self, name: str, request: ItemsRequest) -> NodeItems | None:
        raise LookupError(name)
