"""A node's clients for its peers, whose responses a test chooses."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import httpx
from starlette.routing import Route, Router

from app.content.names import Resolution
from app.errors import SourceUnavailable
from app.observability.metrics import Metrics
from app.peer_rpc.access_facts import FactsClient
from app.peer_rpc.documents import Document
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.turns import Turns
from app.swarm.client import Declined, Peers
from app.swarm.policy import Bitfields, Delays, LiveMembers, Ranking, Reply, ReplyKind, chunk_hash
from peerd_gossip import Member
from tests.swarm.members import Gossip, members

type Respond = Callable[[PeerRequest], Awaitable[bytes]]


@dataclass(frozen=True)
class PeerRequest:
    member: Member
    path: str
    body: bytes | None
    timeout_seconds: float


async def fail(_request: PeerRequest) -> bytes:
    raise SourceUnavailable("connection reset")


async def time_out(request: PeerRequest) -> bytes:
    await asyncio.sleep(request.timeout_seconds)
    raise SourceUnavailable("timed out")


def sending(document: Document | Resolution) -> Respond:
    async def respond(_request: PeerRequest) -> bytes:
        return document.to_json()

    return respond


def served_by(routes: Sequence[Route]) -> Respond:
    """Each peer has these routes."""

    async def respond(request: PeerRequest) -> bytes:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(Router(routes))) as client:
            response = await client.post(f"http://node.test{request.path}", content=request.body)
        if response.status_code in (202, 404):
            raise Declined(Reply(ReplyKind.COMING if response.status_code == 202 else ReplyKind.LACKS))
        return response.raise_for_status().content

    return respond


class FakePeerClient:
    """Stands in for `PeerClient`. `asked` has the peer of each request."""

    def __init__(self, respond: Respond) -> None:
        self._respond = respond
        self.asked: list[Member] = []
        self.delays = Delays(asyncio.get_running_loop().time)

    async def call[T](
        self,
        member: Member,
        path: str,
        read: Callable[[bytes], T],
        body: bytes | None = None,
        seconds: float = 1.0,
        **_: bool,
    ) -> T:
        self.asked.append(member)
        return read(await self._respond(PeerRequest(member, path, body, max(seconds, self.delays.timeout()))))


class AskingNode:
    """The real clients of the first node in `gossip`."""

    def __init__(self, gossip: Gossip, respond: Respond, *, seed: int = 1) -> None:
        rng = random.Random(seed)
        me, *others = (member for member, _ in gossip.members())
        self.live_members = LiveMembers.of(me, others)
        self.client = FakePeerClient(respond)
        self.ranking = Ranking(asyncio.get_running_loop().time, rng)
        self.peers = Peers(gossip, self.client, self.ranking, Bitfields(rng), metrics=Metrics(me.name))
        self.others = OtherNodes(gossip, self.client)
        clock = asyncio.get_running_loop().time
        self.turns = Turns(lambda: self.live_members, gossip.member, self.client, self.ranking, clock)
        self.facts = FactsClient(self.peers, lambda: self.live_members, self.client, self.others, self.turns)


def last_owner_first(count: int, text: str) -> list[Member]:
    """The node that ranks last for `text`, and therefore asks others about it. The others follow in their order."""
    first, *others = members(count)
    *ahead, last = LiveMembers.of(first, others).members.order(chunk_hash(text, 0), zone=None, first=count)
    return [last, *ahead]
