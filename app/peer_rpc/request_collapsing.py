"""Lets one node ask a registry on behalf of all: for a manifest, and whether a digest is public.

Otherwise a thousand nodes that start at the same time would download the same manifest a thousand times, and
registries limit that. This module has both the asking and the responding side.

A manifest is verified by its digest, so one node can fetch it for all: its owner, which rendezvous hashing of the
digest picks (`app.swarm.policy.owners`). Likewise, one node asks whether content with a digest is public. Trusting that
node adds no risk: it could wrongly call content public, but it could also read and leak that content itself.

In a large zone, a node asks the owner in its cell, which asks the zone's owner.

If upstream has not responded within a second, the node responds with 202, which means "ask again". Clients' credentials
are never sent.
"""

import asyncio
import json
import logging
import math
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from cachetools import LRUCache, TTLCache
from starlette.requests import Request
from starlette.responses import Response

from app.access.checks.content_access import ContentAccess
from app.access.records.store import now_ms
from app.access.repositories import scope_of
from app.access.rules.facts import Fact
from app.concurrency.single_flight import SingleFlight
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.source import NoCollapser
from app.errors import (
    BadRequest,
    PeerdError,
    SourceError,
    SourceUnavailable,
    UpstreamDown,
    UpstreamError,
)
from app.peer_rpc import calls
from app.peer_rpc.documents import FactsMessage, PartQuestion, location_fields
from app.resolver.manifests import Manifests
from app.swarm.client import Declined, PeerClient, PeerUnreachable
from app.swarm.policy import LiveMembers, Ranking, ReplyKind, chunk_hash
from app.swarm.routes import Handler, route
from app.upstream.lookup_progress import LookupProgress, follow, note_waiting_peer
from peerd_gossip import Member

log = logging.getLogger(__name__)


HOPS = 2
"""The value of the field `hops` in a request that the peer may forward to further nodes.

The peer only tests whether the number is positive. A request cannot loop, because it is forwarded only to nodes that
rank higher in rendezvous hashing.
"""


ASK_AGAIN_SECONDS = 1.0
"""How long a node waits for upstream on behalf of a peer, before it responds with 202 ("ask again").

The response shows the waiting peer that this node is still alive.
"""

POLL_SECONDS_MAX = 4.0
"""How long this node keeps asking a peer that responds with 202 ("ask again"), before it asks upstream itself.

The time is less than the default `--mirror-timeout`, after which peerd would fail containerd's request.
"""

REMEMBERED_SECONDS = 30.0
"""How long this node remembers that a peer has failed to ask upstream on its behalf.

Meanwhile, a peer that did not respond is skipped. A peer that kept responding with 202 ("ask again") is still asked,
but with a shorter timeout.
"""

UNREACHABLE_MAX = 2
"""How many unreachable peers one request tries, before this node asks upstream itself.

Each attempt can take a second, so further attempts would keep the client waiting too long.
"""

DECLINE_SECONDS = 0.05
"""How long a node lets a peer wait for a host that was unreachable at the last attempt. The node still makes the new
attempt, to notice when the host is back."""

HOSTS_MAX = 1024


def _recent_names() -> TTLCache[str, None]:
    return TTLCache(math.inf, REMEMBERED_SECONDS, timer=time.monotonic)


@dataclass(frozen=True, slots=True)
class PeerCollapser:
    """Sends lookups to the few peers that ask upstream on behalf of all nodes. It implements `RequestCollapser`.

    When peers are too slow, this node checks manifests at upstream itself, which takes only HEAD
    requests. Otherwise containerd could give up after 30 s, and download whole layers from upstream. Manifests are
    still requested from peers, because registries rate-limit manifest downloads. So are the checks of layers, for which
    containerd can be made to wait, and which would be most of a crowd's requests.

    Attributes:
        slow: the calls that have recently timed out while a peer waited for upstream, as peer name plus path.
        checks: lets a request that containerd has repeated wait for the check that it has begun before.
    """

    live_members: Callable[[], LiveMembers]
    client: PeerClient
    ranking: Ranking
    slow: TTLCache[str, None] = field(default_factory=_recent_names, compare=False)
    checks: SingleFlight[BlobInRegistry | ManifestInRegistry, bytes | None] = field(
        default_factory=SingleFlight, compare=False
    )

    async def manifest(self, location: ManifestInRegistry) -> tuple[bytes, str] | None:
        """Return a manifest and its media type from a peer; None if no peer sends it.

        The caller must verify the manifest's digest.
        """
        document = await self._ask(str(location.reference), calls.MANIFEST_PATH, location_fields(location))
        media_type, newline, data = (document or b"").partition(b"\n")
        return (data, media_type.decode("latin-1")) if newline else None

    async def public_facts(self, location: BlobInRegistry | ManifestInRegistry) -> Sequence[Fact] | None:
        """Return what a peer has found out with an anonymous request for a digest; None if it does not say."""
        is_layer = isinstance(location, BlobInRegistry)
        if self.client.delays.is_overloaded() and not is_layer:
            return None
        digest = location.reference if isinstance(location, ManifestInRegistry) else location.digest
        ask = partial(self._ask, str(digest), calls.PUBLIC_PATH, location_fields(location), is_patient=is_layer)
        document = await self.checks.ask(location, ask)
        try:
            return FactsMessage.from_json(document or b"").facts_at(now_ms())
        except ValueError:
            return None

    async def _ask(self, what: str, path: str, question: dict[str, str], *, is_patient: bool = False) -> bytes | None:
        """Post `question` to the node that rendezvous hashing picks for the digest `what`, and return its response.

        Return None if this node must ask upstream itself. The next node in the hash order is asked only if the first is
        unreachable, because a node that has received the request may already be asking upstream.
        """
        for _ in range(UNREACHABLE_MAX):
            owner = self.live_members().next_owner(
                chunk_hash(what, 0), without=self.ranking.skipped("names").union(self.ranking.failing())
            )
            if owner is None:
                break
            try:
                return await self._post(owner, path, {**question, "hops": HOPS}, is_patient=is_patient)
            except PeerUnreachable as error:
                log.debug("%s is the owner of %s, but unreachable: %s", owner.name, what, error)
            except SourceError as error:
                log.debug("%s did not answer %s for %s: %s", owner.name, path, what, error)
                break
        return None

    async def _post(
        self,
        member: Member,
        path: str,
        question: dict[str, object],
        *,
        is_patient: bool = False,
    ) -> bytes:
        """Post `question` to a peer and return its response, asking again while the peer waits for upstream.

        Raises SourceError if the peer fails, declines or takes too long.
        """
        text = json.dumps(question).encode()
        # Slowness is remembered by path, because a registry may limit downloads and still respond to checks.
        what = f"{member.name}{path}"
        # Limit the extra time under load, unless the client can wait. If it gave up, upstream would have to send more.
        late = min(self.client.delays.timeout(), math.inf if is_patient else POLL_SECONDS_MAX)
        clock = asyncio.get_running_loop().time
        until = clock() + late + POLL_SECONDS_MAX / (3 if what in self.slow else 1)
        while True:
            try:
                async with asyncio.timeout(POLL_SECONDS_MAX + late):
                    return await self.client.call(member, path, bytes, text, is_optional=True)
            except TimeoutError:
                raise SourceUnavailable("is overloaded") from None
            except Declined as declined:
                if declined.reply.kind is not ReplyKind.COMING:
                    raise
                note_waiting_peer()
                if clock() >= until:
                    self.slow.setdefault(what, None)
                    raise
            except SourceUnavailable:
                self.ranking.skip(member, "names", REMEMBERED_SECONDS)
                raise


class CollapsingRoutes:
    """The routes at which this node asks upstream on behalf of its peers. `clock` is that of the cache."""

    def __init__(
        self,
        clock: Callable[[], float],
        manifests: Manifests,
        access: ContentAccess,
        further: PeerCollapser,
    ) -> None:
        self._access = access
        self._clock = clock
        self._manifests = manifests
        self._further = further
        self._unreachable = unreachable = LRUCache[str, None](HOSTS_MAX)
        self.routes = [
            route("POST", calls.MANIFEST_PATH, _answering(self._manifest, unreachable)),
            route("POST", calls.PUBLIC_PATH, _answering(self._public, unreachable)),
        ]

    def note_result(self, registry: str, result: int | UpstreamError) -> None:
        """Record how one of this node's requests to a registry has ended, for a client or for a peer."""
        if isinstance(result, UpstreamDown):
            self._unreachable[registry] = None
        elif isinstance(result, int):
            self._unreachable.pop(registry, None)

    async def _manifest(self, question: PartQuestion) -> bytes:
        location = question.location()
        if not isinstance(location, ManifestInRegistry):
            raise BadRequest("not a manifest")
        found = await self._manifests.find(location, self._further if question.hops > 0 else NoCollapser())
        # Mark the manifest as used, so that the cache does not evict a manifest that only peers read here.
        found.entry.touch(0, found.entry.meta.chunks, self._clock())
        return found.media_type.encode("latin-1") + b"\n" + found.data

    async def _public(self, question: PartQuestion) -> bytes:
        location = question.location()
        facts = await self._access.public_facts(location, alone=question.hops <= 0)
        return FactsMessage(scope_of(location).identity, now_ms(), tuple(facts)).to_json()


def _answering(
    answer: Callable[[PartQuestion], Coroutine[Any, Any, bytes]], unreachable: LRUCache[str, None]
) -> Handler:
    in_flight: SingleFlight[bytes, bytes] = SingleFlight()

    async def watched(question: PartQuestion) -> bytes:
        follow(progress := LookupProgress(time.monotonic))
        try:
            return await answer(question)
        except UpstreamDown:
            unreachable[question.registry] = None
            raise
        finally:
            if progress.responded_at > -math.inf:
                unreachable.pop(question.registry, None)

    async def handler(_request: Request, text: bytes) -> Response:
        question = PartQuestion.model_validate_json(text)
        work = in_flight.start(text, lambda: asyncio.create_task(watched(question), name="answer a node"))
        await asyncio.wait({work}, timeout=DECLINE_SECONDS if question.registry in unreachable else ASK_AGAIN_SECONDS)
        if not work.done() and question.registry in unreachable:
            return Response(f"this node cannot reach {question.registry}", 404)
        if not work.done():  # The work continues, and the peer's next request gets its result.
            return Response(status_code=202)
        try:
            return Response(work.result(), media_type="application/octet-stream")
        except PeerdError as error:  # The other node then asks upstream itself, and gets upstream's own error.
            return Response(str(error), 404)

    return handler
