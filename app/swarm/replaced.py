"""Informs other nodes that upstream has replaced a file. Contains both sides of the protocol.

Otherwise they would use the old version for up to `--tag-ttl`, and no source could provide its missing bytes.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.names import Name
from app.errors import SourceError
from app.swarm import protocol
from app.swarm.client import Members, PeerClient
from app.swarm.policy import Roster, chunk_hash
from peerd_gossip import Member, key_hash

log = logging.getLogger(__name__)

AT_ONCE = 4
"""How many nodes are informed at the same time. Their number is not limited, and the same threads fetch chunks."""

WAIT_SECONDS = 1.0
"""How long the aborted response waits until the others are informed; an unreachable node must not delay it further."""


@dataclass(frozen=True, slots=True)
class ReplacedNotifier:
    """The sending side."""

    gossip: Members
    roster: Callable[[], Roster]
    client: PeerClient
    executor: Executor
    tasks: Tasks

    async def tell(self, name: Name, key: ContentKey) -> None:
        """Announce that upstream has replaced version `key`, to the nodes that remember or resolve `name`."""
        members = set(self.gossip.holders(key_hash(advertised.name(name.identity))))
        members |= set(self.roster().homes(chunk_hash(name.identity, 0)))
        members.discard(self.gossip.me)
        if members:
            work = self._notify_all(members, name, key)
            task = self.tasks.create_task(work, name=f"announce that {key} was replaced")
            await asyncio.wait({task}, timeout=WAIT_SECONDS)

    async def _notify_all(self, members: set[Member], name: Name, key: ContentKey) -> None:
        text, places = json.dumps({"name": name.identity, "key": key.text}).encode(), asyncio.Semaphore(AT_ONCE)

        async def tell(member: Member) -> None:
            async with places:
                try:
                    await asyncio.get_running_loop().run_in_executor(
                        self.executor, self.client.post_instruction, member, protocol.REPLACED_PATH, text
                    )
                except SourceError as error:  # The node notices it itself after one aborted response.
                    log.debug("could not inform %s that a file was replaced: %s", member.name, error)

        await asyncio.gather(*map(tell, members))


class _Notice(protocol.Document):
    name: str
    key: str


def replaced_route(learn: Callable[[Name, ContentKey], Awaitable[bool]]) -> Route:
    """The receiving side, which passes the name and the version to `learn`."""

    async def handler(request: Request) -> Response:
        try:
            notice = _Notice.model_validate_json(await protocol.read_body(request.stream()))
        except ValueError as error:
            return Response(f"invalid request: {error}", 400)
        await learn(Name(notice.name), ContentKey(notice.key))
        return Response(b"{}", media_type="application/json")

    return Route(protocol.REPLACED_PATH, handler, methods=["POST"])
