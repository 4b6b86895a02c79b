"""The requesting side of instructions: operations on other nodes, through their peer listeners.

Requests use separate threads, so that a node that responds slowly to an instruction does not delay chunks.
"""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Self, TypeVar

from app.errors import SourceLied, SourceUnavailable
from app.keeping.reports import Reports
from app.operations.documents import Load, PullInstruction, PullProgress, PurgeInstruction, PurgeResult
from app.operations.other_nodes import ItemsRequest, NodeItems, OtherNode
from app.swarm import protocol
from app.swarm.client.peer_client import Declined, PeerClient
from app.swarm.client.peers import Members
from app.swarm.policy import Answer
from peerd_gossip import MemberState

AT_ONCE = 8

Document = TypeVar("Document")


class RemoteNodes:
    """The other live nodes; there are none without `gossip`. `async with` stops its threads."""

    def __init__(self, gossip: Members | None, client: PeerClient) -> None:
        self._gossip = gossip
        self._client = client
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="instruction")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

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
        return await self._ask(
            name, PurgeResult.from_json, self._client.post_instruction, protocol.PURGE_PATH, instruction.to_json()
        )

    async def pull(self, name: str, instruction: PullInstruction) -> None:
        """Start downloading content to a node; returns at once."""
        await self._ask(
            name, PullProgress.from_json, self._client.post_instruction, protocol.PULL_PATH, instruction.to_json()
        )

    async def progress(self, name: str, identity: str) -> PullProgress:
        """Return the progress of an instruction that was sent to a node."""
        try:
            return await self._ask(
                name, PullProgress.from_json, self._client.get_document, protocol.progress_path(identity)
            )
        except Declined as error:
            if error.answer is not Answer.LACKS:
                raise
            raise SourceUnavailable(f"{name} does not know the instruction; it has probably restarted") from error

    async def load(self, name: str) -> Load:
        """Return a node's cache size and traffic."""
        return await self._ask(name, Load.from_json, self._client.get_document, protocol.LOAD_PATH)

    async def items(self, name: str, request: ItemsRequest) -> NodeItems | None:
        """Return a node's images, files and models; None if its version cannot list them."""
        body = request.model_dump_json().encode()
        try:
            # Not as an instruction, whose response may have only 64 KiB.
            return await self._ask(
                name, NodeItems.model_validate_json, self._client.post_question, protocol.ITEMS_PATH, body
            )
        except Declined as error:
            if error.answer is not Answer.LACKS:
                raise
            return None

    async def goals(self, name: str) -> Reports:
        """Return what a node keeps or prepares."""
        return await self._ask(
            name, Reports.model_validate_json, self._client.post_question, protocol.GOALS_PATH, b"{}"
        )

    async def _ask(
        self, name: str, read: Callable[[bytes], Document], send: Callable[..., bytes], path: str, *body: bytes
    ) -> Document:
        member = self._gossip.member(name) if self._gossip else None
        if member is None:
            raise SourceUnavailable(f"{name} is no longer a member")
        try:
            return read(await asyncio.get_running_loop().run_in_executor(self._threads, send, member, path, *body))
        except Declined as error:
            if error.answer is not Answer.BUSY:
                raise
            raise SourceUnavailable(f"{name} is running too many instructions; try again later") from error
        except ValueError as error:
            raise SourceLied(f"{name} sent an invalid response to {path}: {error}") from error
