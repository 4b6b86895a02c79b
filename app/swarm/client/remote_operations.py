"""The requesting side of instructions and notices: calls to other nodes by their names."""

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeVar

from app.content.reference import ImageReference
from app.errors import SourceUnavailable
from app.keeping.reports import Question, Reports
from app.operations.documents import Load, PullInstruction, PullProgress, PurgeInstruction, PurgeResult
from app.operations.other_nodes import ItemsRequest, NodeItems, OtherNode
from app.swarm import protocol
from app.swarm.client.peer_client import INSTRUCTION_SECONDS, Declined, PeerClient
from app.swarm.client.peers import Members
from app.swarm.policy import Answer
from peerd_gossip import MemberState

AT_ONCE = 8
"""The number of nodes is not limited, and the same threads fetch chunks."""

Document = TypeVar("Document")


class RemoteNodes:
    """The other live nodes; there are none without `gossip`."""

    def __init__(self, gossip: Members | None, client: PeerClient) -> None:
        self._gossip = gossip
        self._client = client
        self._places = asyncio.Semaphore(AT_ONCE)

    def live(self) -> Sequence[OtherNode]:
        """Return the live nodes that have a peer listener."""
        if self._gossip is None:
            return []
        return [
            OtherNode(member.name, member.zone)
            for member, state in self._gossip.members()
            if state is MemberState.ALIVE and member.peer_addr and member.name != self._gossip.me.name
        ]

    async def purge(self, name: str, instruction: PurgeInstruction) -> PurgeResult:
        """Purge content on a node; returns when it is done."""
        return await self._call(
            name, protocol.PURGE_PATH, PurgeResult.from_json, instruction.to_json(), INSTRUCTION_SECONDS
        )

    async def pull(self, name: str, instruction: PullInstruction) -> None:
        """Start downloading content to a node; returns at once."""
        await self._call(name, protocol.PULL_PATH, PullProgress.from_json, instruction.to_json(), INSTRUCTION_SECONDS)

    async def progress(self, name: str, identity: str) -> PullProgress:
        """Return the progress of an instruction that was sent to a node."""
        try:
            return await self._call(name, protocol.progress_path(identity), PullProgress.from_json)
        except Declined as error:
            raise SourceUnavailable(f"{name} does not know the instruction; it has probably restarted") from error

    async def load(self, name: str) -> Load:
        """Return a node's cache size and traffic."""
        return await self._call(name, protocol.LOAD_PATH, Load.from_json)

    async def items(self, name: str, request: ItemsRequest) -> NodeItems | None:
        """Return a node's images, files and models; None if its version cannot list them."""
        try:
            return await self._call(
                name, protocol.ITEMS_PATH, NodeItems.model_validate_json, request.model_dump_json().encode()
            )
        except Declined:
            return None

    async def goals(self, name: str, question: Question) -> Reports:
        """Return what a node keeps or prepares."""
        return await self._call(
            name, protocol.GOALS_PATH, Reports.model_validate_json, question.model_dump_json().encode()
        )

    async def pulled(self, name: str, image: ImageReference) -> None:
        """Tell a node that this one's containerd has pulled an image."""
        await self._call(name, protocol.PULLED_PATH, bytes, protocol.Pulled(image=str(image)).to_json())

    async def replaced(self, name: str, notice: protocol.Replaced) -> None:
        """Tell a node that upstream has replaced a file."""
        await self._call(name, protocol.REPLACED_PATH, bytes, notice.to_json())

    async def _call(
        self, name: str, path: str, read: Callable[[bytes], Document], body: bytes | None = None, seconds: float = 0.0
    ) -> Document:
        """Raises Declined only if the node does not know the path, and other kinds of SourceError."""
        member = self._gossip.member(name) if self._gossip else None
        if member is None:
            raise SourceUnavailable(f"{name} is no longer a member")
        try:
            async with self._places:
                return await self._client.call(member, path, read, body, seconds)
        except Declined as error:
            if error.reply.answer is Answer.LACKS:
                raise
            raise SourceUnavailable(f"{name} is running too many instructions; try again later") from error
