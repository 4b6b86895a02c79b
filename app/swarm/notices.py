"""Tells other nodes what this one has noticed. Contains both sides of the protocol.

If upstream has replaced a file, other nodes would use the old version for up to `--tag-ttl`, and no source could
provide its missing bytes. If containerd has pulled a new image, other nodes may prepare it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from starlette.requests import Request
from starlette.routing import Route

from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.names import Name
from app.content.reference import ImageReference
from app.errors import SourceError
from app.swarm import protocol
from app.swarm.client import Members, RemoteNodes
from app.swarm.policy import Roster, chunk_hash
from app.swarm.routes import route
from peerd_gossip import Member, key_hash

log = logging.getLogger(__name__)

WAIT_SECONDS = 1.0
"""How long the aborted response waits until the others are informed; an unreachable node must not delay it further."""


@dataclass(frozen=True, slots=True)
class ReplacedNotifier:
    """Announces replaced files."""

    gossip: Members
    roster: Callable[[], Roster]
    others: RemoteNodes
    tasks: Tasks

    async def tell(self, name: Name, key: ContentKey) -> None:
        """Announce that upstream has replaced version `key`, to the nodes that remember or resolve `name`."""
        members = set(self.gossip.holders(key_hash(advertised.name(name.identity))))
        members |= set(self.roster().homes(chunk_hash(name.identity, 0)))
        what = f"announce that {key} was replaced"
        if tasks := [
            self.tasks.create_task(self._tell(one, name, key), name=what) for one in members - {self.gossip.me}
        ]:
            await asyncio.wait(tasks, timeout=WAIT_SECONDS)

    async def _tell(self, member: Member, name: Name, key: ContentKey) -> None:
        try:
            await self.others.replaced(member.name, protocol.Replaced(name=name.identity, key=key.text))
        except SourceError as error:  # The node notices it itself after one aborted response.
            log.debug("could not inform %s that a file was replaced: %s", member.name, error)


def notice_routes(
    on_replaced: Callable[[Name, ContentKey], Awaitable[bool]], on_pulled: Callable[[ImageReference], None]
) -> list[Route]:
    """The receiving side."""

    async def replaced(_request: Request, body: bytes) -> str:
        notice = protocol.Replaced.model_validate_json(body)
        await on_replaced(Name(notice.name), ContentKey(notice.key))
        return "{}"

    async def pulled(_request: Request, body: bytes) -> str:
        on_pulled(ImageReference.parse(protocol.Pulled.model_validate_json(body).image))
        return "{}"

    return [route("POST", protocol.REPLACED_PATH, replaced), route("POST", protocol.PULLED_PATH, pulled)]
