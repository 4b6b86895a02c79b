"""Lets the first node of a crowd ask a registry, and the others use its result: a manifest, or what is public.

Otherwise a thousand nodes that start at the same time would download the same manifest a thousand times, and
registries limit that. The node that needs a result first asks the registry itself, with its open connection and its
pull's token. The *owner*, which rendezvous hashing picks (`app.swarm.policy.owners`), only says which node is first. In
a large zone, a node asks the owner in its cell, and only the cell's first node asks the zone's owner.

A manifest is verified by its digest. Trusting the first node about what is public adds no risk: it could wrongly call
content public, but it could also read and leak that content itself. Clients' credentials are never sent.
"""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace

from cachetools import TTLCache
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from app.access.records.local import LocalFacts
from app.access.records.peers import Question
from app.access.records.store import now_ms
from app.access.repositories import full_name, scope_of
from app.access.rules.facts import Fact
from app.concurrency.timeouts import sleep_until_set
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.errors import BadRequest, PeerdError, SourceError, SourceUnavailable
from app.peer_rpc.calls import FIRST, MANIFEST_PATH, PUBLIC_PATH
from app.peer_rpc.documents import FactsMessage, Part, Turn
from app.resolver.manifests import Manifests
from app.swarm.client import Declined, PeerClient, PeerUnreachable
from app.swarm.policy import LiveMembers, Ranking, ReplyKind, chunk_hash
from app.swarm.routes import route
from peerd_gossip import Member

log = logging.getLogger(__name__)

ASK_AGAIN_SECONDS = 1.0
"""How long the first node lets another wait, before it shows with a 202 ("ask again") that it is still alive."""

WAIT_SECONDS_MAX = 4.0
"""How long a node waits for the first node, before it asks upstream itself.

The time is less than the default `--mirror-timeout`, after which peerd would fail containerd's request.
"""

REMEMBERED_SECONDS = 30.0
"""How long an owner remembers the first node, after which gossip shows who has the result. For as long, a node skips an
owner that has not responded."""

UNREACHABLE_MAX = 2
"""How many unreachable owners one request tries. Each attempt can take a second, while a client waits."""

TURNS_MAX = 16_384


@dataclass(slots=True)
class _OwnTurn:
    """A result that this node is getting. `replies` counts how often the first node has said "ask again"."""

    ended: asyncio.Event = field(default_factory=asyncio.Event)
    replies: int = 0


class Turns:
    """This node's part in each turn: as a node that needs a result, and as an owner. Implements `ManifestTurns`.

    `member_named` returns a node by its name, or None if that node is unknown.
    """

    def __init__(
        self,
        live_members: Callable[[], LiveMembers],
        member_named: Callable[[str], Member | None],
        client: PeerClient,
        ranking: Ranking,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._live_members = live_members
        self._member_named = member_named
        self._client = client
        self._ranking = ranking
        self._firsts = TTLCache[str, Turn](TURNS_MAX, REMEMBERED_SECONDS, clock)
        self._own: dict[str, _OwnTurn] = {}

    @asynccontextmanager
    async def manifest(self, location: ManifestInRegistry) -> AsyncIterator[tuple[bytes, str] | None]:
        """Yield a manifest and its media type from the first node, or None; see `ManifestTurns`."""
        async with self._turn(MANIFEST_PATH, location) as document:
            media_type, newline, data = document.partition(b"\n")
            yield (data, media_type.decode("latin-1")) if newline else None

    @asynccontextmanager
    async def public_check(self, location: BlobInRegistry | ManifestInRegistry) -> AsyncIterator[Sequence[Fact]]:
        """Yield what the first node has found out with an anonymous request; see `app.access.records.peers`.

        While peers are slow, this node checks a manifest itself, which takes only a HEAD request. Otherwise containerd
        could give up after 30 s, and download whole layers from upstream. It can be made to wait for a layer.
        """
        if self._client.delays.is_overloaded() and isinstance(location, ManifestInRegistry):
            yield ()
            return
        async with self._turn(PUBLIC_PATH, location) as document:
            facts: Sequence[Fact] = ()
            with suppress(ValueError):
                facts = FactsMessage.from_json(document).facts_at(now_ms())
            yield facts

    def activity(self, layer: BlobInRegistry) -> object:
        """Return a value that keeps changing while this node waits for a live node that checks a layer."""
        own = self._own.get(_topic(PUBLIC_PATH, layer))
        return own.replies if own else 0

    def first(self, claim: Turn) -> Turn:
        """As an owner, return the first claim to a topic, which may be this one."""
        return self._firsts.setdefault(claim.topic, claim)

    async def has_ended(self, path: str, location: BlobInRegistry | ManifestInRegistry) -> bool:
        """Wait briefly while this node is getting a result, and return whether it no longer is."""
        own = self._own.get(_topic(path, location))
        return own is None or await sleep_until_set(own.ended, ASK_AGAIN_SECONDS)

    @asynccontextmanager
    async def _turn(self, path: str, location: BlobInRegistry | ManifestInRegistry) -> AsyncIterator[bytes]:
        """Yield the first node's result, or no bytes. The nodes that come after this one wait until the block ends."""
        topic = _topic(path, location)
        own = self._own[topic] = _OwnTurn()
        try:
            document = b""
            try:
                if (first := await self._first_node(topic)) is not None:
                    document = await self._result_of(first, path, location, own)
            except SourceError as error:
                log.debug("no other node has sent %s: %s", topic, error)
            yield document
        finally:
            own.ended.set()
            if self._own.get(topic) is own:
                del self._own[topic]

    async def _first_node(self, topic: str) -> Member | None:
        """Return the node to wait for, or None if this node is the first. Raises SourceError if an owner fails."""
        for _ in range(UNREACHABLE_MAX):
            live = self._live_members()
            claim, skipped = Turn(topic, live.me.name), self._ranking.skipped("names").union(self._ranking.failing())
            with suppress(PeerUnreachable):
                for owner in live.owners(chunk_hash(topic, 0), without=skipped):
                    first = self.first(claim) if owner.name == claim.node else await self._claim(owner, claim)
                    if first != claim:
                        return self._member_named(first.node)
                break
        return None

    async def _claim(self, owner: Member, claim: Turn) -> Turn:
        return await self._post(owner, FIRST.path, Turn.from_json, claim.to_json(), WAIT_SECONDS_MAX)

    async def _result_of(
        self, first: Member, path: str, location: BlobInRegistry | ManifestInRegistry, own: _OwnTurn
    ) -> bytes:
        """Return the first node's result. Raises SourceError if that node fails, declines or takes too long."""
        # Limit the extra time under load, unless the client can wait. If it gave up, upstream would have to send more.
        late_max = math.inf if isinstance(location, BlobInRegistry) else WAIT_SECONDS_MAX
        clock = asyncio.get_running_loop().time
        until = clock() + WAIT_SECONDS_MAX + min(self._client.delays.timeout(), late_max)
        while True:
            try:
                return await self._post(first, path, bytes, Part.of(location).to_json(), late_max)
            except Declined as declined:
                if declined.reply.kind is not ReplyKind.COMING or clock() >= until:
                    raise
                own.replies += 1

    async def _post[T](self, member: Member, path: str, read: Callable[[bytes], T], body: bytes, late_max: float) -> T:
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX + min(self._client.delays.timeout(), late_max)):
                return await self._client.call(member, path, read, body, is_optional=True)
        except TimeoutError:
            raise SourceUnavailable("is overloaded") from None
        except Declined:
            raise
        except SourceUnavailable:
            self._ranking.skip(member, "names", REMEMBERED_SECONDS)
            raise


def _topic(path: str, location: BlobInRegistry | ManifestInRegistry) -> str:
    return f"{path} {full_name(location.registry, location.repository)}@{Part.of(location).digest}"


def turn_routes(turns: Turns, manifests: Manifests, facts: LocalFacts) -> list[Route]:
    """Return the routes at which this node says which node is first, and sends the results that it has."""

    async def manifest(location: BlobInRegistry | ManifestInRegistry) -> bytes:
        if not isinstance(location, ManifestInRegistry):
            raise BadRequest("not a manifest")
        found = await manifests.find(replace(location, peers_only=True))
        return found.media_type.encode("latin-1") + b"\n" + found.data

    async def public_facts(location: BlobInRegistry | ManifestInRegistry) -> bytes:
        question = Question(scope_of(location), ContentKey.of_digest(Part.of(location).digest), location.host)
        return FactsMessage(question.scope.identity, now_ms(), facts.report(question, is_for_peer=True).facts).to_json()

    def after_turn(path: str, result: Callable[[BlobInRegistry | ManifestInRegistry], Awaitable[bytes]]) -> Route:
        async def respond(_request: Request, body: bytes) -> Response:
            location = Part.from_json(body).location()
            if not await turns.has_ended(path, location):
                return Response(status_code=202)
            try:
                return Response(await result(location), media_type="application/octet-stream")
            except PeerdError as error:  # The other node then asks upstream itself, and gets upstream's own error.
                return Response(str(error), 404)

        return route("POST", path, respond)

    return [FIRST.served_by(turns.first), after_turn(MANIFEST_PATH, manifest), after_turn(PUBLIC_PATH, public_facts)]
