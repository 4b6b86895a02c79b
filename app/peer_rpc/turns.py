"""Lets the first node of a crowd ask upstream, and the others use its result: a manifest, a check, or a download.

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
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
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
from app.content.location import BlobInRegistry, FileAtUrl, Location, ManifestInRegistry
from app.content.names import Name
from app.errors import BadRequest, PeerdError, SourceError, SourceUnavailable
from app.peer_rpc.calls import CHECK_PATH, FILE_PATH, FIRST, MANIFEST_PATH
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

_LATER_NODE = ""
"""Stands for any node that has asked this one for a result."""


@dataclass(slots=True)
class _OwnTurn:
    """A result that this node is getting. `replies` counts how often the first node has said "ask again"."""

    ended: asyncio.Event = field(default_factory=asyncio.Event)
    replies: int = 0


class Turns:
    """This node's part in each turn: as a node that needs a result, and as an owner. See `app.content.source`.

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
        self._met = TTLCache[str, str](TURNS_MAX, REMEMBERED_SECONDS, clock)

    @asynccontextmanager
    async def manifest(self, location: ManifestInRegistry) -> AsyncIterator[tuple[bytes, str] | None]:
        """Yield a manifest and its media type from the first node, or None if this node should download it."""
        async with self._turn_for(MANIFEST_PATH, location) as document:
            media_type, newline, data = (document or b"").partition(b"\n")
            yield (data, media_type.decode("latin-1")) if newline else None

    @asynccontextmanager
    async def check(self, location: BlobInRegistry | ManifestInRegistry) -> AsyncIterator[Sequence[Fact] | None]:
        """Yield what the first node has found out at the registry, or None on that node; see `Peers.first_check`.

        While peers are slow, this node checks a manifest itself, which takes only a HEAD request. Otherwise containerd
        could give up after 30 s, and download whole layers from upstream. It can be made to wait for a layer.
        """
        if self._client.delays.is_overloaded() and isinstance(location, ManifestInRegistry):
            yield ()
            return
        async with self._turn_for(CHECK_PATH, location) as document:
            facts: Sequence[Fact] = ()
            with suppress(ValueError):
                facts = FactsMessage.from_json(document).facts_at(now_ms()) if document else ()
            yield None if document is None else facts

    @asynccontextmanager
    async def file(self, host: str, name: Name) -> AsyncIterator[tuple[()] | None]:
        """Yield None on the first node that needs the file at a URL. Other nodes wait for the end of its block."""
        topic = f"{FILE_PATH} {host}@{name.identity}"
        question = Turn(topic, self._live_members().me.name).to_json()
        async with self._turn(topic, FILE_PATH, question, WAIT_SECONDS_MAX) as document:
            yield None if document is None else ()

    def is_in_crowd(self, location: Location) -> bool:
        """Return whether this node has just met another in a turn for this repository, or for a file at this host."""
        if isinstance(location, FileAtUrl):
            return location.host in self._met
        return full_name(location.registry, location.repository) in self._met

    async def is_alone(self, layer: BlobInRegistry, holders: Collection[str]) -> bool:
        """Return whether this node seems to be the only one that needs a layer now. The `holders` have it already.

        Nodes that pull a new image together have met in a turn. Of any others, only the first is taken to be alone,
        until one more node has the layer.
        """
        topic = topic_of(f"{len(holders)} holders", layer)
        if (met := self._met.get(_repository_in(topic))) is not None and met not in holders:
            return False
        try:
            return await self._first_node(topic) is None
        except SourceError:
            return False

    def activity(self, layer: BlobInRegistry) -> object:
        """Return a value that keeps changing while this node waits for a live node that checks a layer."""
        own = self._own.get(topic_of(CHECK_PATH, layer))
        return own.replies if own else 0

    def first(self, claim: Turn) -> Turn:
        """As an owner, return the first claim to a topic, which may be this one."""
        return self._firsts.setdefault(claim.topic, claim)

    async def has_ended(self, topic: str) -> bool:
        """Wait briefly while this node is getting a result, and return whether it no longer is."""
        self._met[_repository_in(topic)] = _LATER_NODE
        own = self._own.get(topic)
        return own is None or await sleep_until_set(own.ended, ASK_AGAIN_SECONDS)

    def _turn_for(
        self, path: str, location: BlobInRegistry | ManifestInRegistry
    ) -> AbstractAsyncContextManager[bytes | None]:
        # Limit the extra time under load, unless the client can wait. If it gave up, upstream would have to send more.
        late_max = math.inf if isinstance(location, BlobInRegistry) else WAIT_SECONDS_MAX
        return self._turn(topic_of(path, location), path, Part.of(location).to_json(), late_max)

    @asynccontextmanager
    async def _turn(self, topic: str, path: str, question: bytes, late_max: float) -> AsyncIterator[bytes | None]:
        """Yield None on the first node, and else its result, or no bytes if that cannot be obtained.

        The nodes that come after this one wait until the block ends. The result is requested by posting `question` to
        `path`. The wait for it grows by at most `late_max` seconds while peers are slow.
        """
        own = self._own[topic] = _OwnTurn()
        try:
            document: bytes | None = b""
            try:
                first = await self._first_node(topic)
                document = None if first is None else await self._result_of(first, path, question, late_max, own)
            except SourceError as error:
                log.debug("no other node has sent %s: %s", topic, error)
            yield document
        finally:
            own.ended.set()
            if self._own.get(topic) is own:
                del self._own[topic]

    async def _first_node(self, topic: str) -> Member | None:
        """Return the node to wait for, or None if this node is the first. Raises SourceError if that stays unknown."""
        for _ in range(UNREACHABLE_MAX):
            live = self._live_members()
            claim, skipped = Turn(topic, live.me.name), self._ranking.skipped("names").union(self._ranking.failing())
            with suppress(PeerUnreachable):
                for owner in live.owners(chunk_hash(topic, 0), without=skipped):
                    first = self.first(claim) if owner.name == claim.node else await self._claim(owner, claim)
                    if first != claim:
                        self._met[_repository_in(topic)] = first.node
                        return self._member(first.node)
                return None
        raise SourceUnavailable("no owner can be reached")

    def _member(self, name: str) -> Member:
        if (member := self._member_named(name)) is None:
            raise SourceUnavailable(f"{name} is no member")
        if name in self._ranking.failing():
            raise SourceUnavailable(f"{name} has just failed")
        return member

    async def _claim(self, owner: Member, claim: Turn) -> Turn:
        return await self._post(owner, FIRST.path, Turn.from_json, claim.to_json(), WAIT_SECONDS_MAX)

    async def _result_of(self, first: Member, path: str, question: bytes, late_max: float, own: _OwnTurn) -> bytes:
        """Return the first node's result. Raises SourceError if that node fails, declines or takes too long."""
        clock = asyncio.get_running_loop().time
        until = clock() + WAIT_SECONDS_MAX + min(self._client.delays.timeout(), late_max)
        while True:
            try:
                return await self._post(first, path, bytes, question, late_max)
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


def topic_of(path: str, location: BlobInRegistry | ManifestInRegistry) -> str:
    """Return the topic of the turn whose result the first node sends at `path`."""
    return f"{path} {full_name(location.registry, location.repository)}@{Part.of(location).digest}"


def _repository_in(topic: str) -> str:
    """Return the repository that a topic is about, or for a file its host."""
    return topic.rpartition(" ")[2].partition("@")[0]


def turn_routes(turns: Turns, manifests: Manifests, facts: LocalFacts) -> list[Route]:
    """Return the routes at which this node says which node is first, and sends the results that it has."""

    async def manifest(location: BlobInRegistry | ManifestInRegistry) -> bytes:
        if not isinstance(location, ManifestInRegistry):
            raise BadRequest("not a manifest")
        found = await manifests.find(replace(location, peers_only=True))
        return found.media_type.encode("latin-1") + b"\n" + found.data

    async def checked(location: BlobInRegistry | ManifestInRegistry) -> bytes:
        question = Question(scope_of(location), ContentKey.of_digest(Part.of(location).digest), location.host)
        return FactsMessage(question.scope.identity, now_ms(), facts.report(question, is_for_peer=True).facts).to_json()

    def after_turn(path: str, result: Callable[[BlobInRegistry | ManifestInRegistry], Awaitable[bytes]]) -> Route:
        async def respond(_request: Request, body: bytes) -> Response:
            location = Part.from_json(body).location()
            if not await turns.has_ended(topic_of(path, location)):
                return Response(status_code=202)
            try:
                return Response(await result(location), media_type="application/octet-stream")
            except PeerdError as error:  # The other node then asks upstream itself, and gets upstream's own error.
                return Response(str(error), 404)

        return route("POST", path, respond)

    async def after_file(_request: Request, body: bytes) -> Response:
        return Response(status_code=200 if await turns.has_ended(Turn.from_json(body).topic) else 202)

    return [
        FIRST.served_by(turns.first),
        after_turn(MANIFEST_PATH, manifest),
        after_turn(CHECK_PATH, checked),
        route("POST", FILE_PATH, after_file),
    ]
