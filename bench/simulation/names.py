"""The tag and the manifest, which a node needs before any blob.

`PeerCollapser` is the real code. This module replaces `CollapsingRoutes`, `PeerClient`, and the parts of `app/resolver`
between them.
"""

import asyncio
import math
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, cast

from cachetools import TTLCache

from app.content.digest import Digest
from app.content.location import ManifestInRegistry
from app.content.requester import Requester
from app.errors import SourceUnavailable
from app.peer_rpc.request_collapsing import ASK_AGAIN_SECONDS, REMEMBERED_SECONDS, PeerCollapser
from app.swarm.client.peer_client import CALL_SECONDS, Declined, PeerClient, PeerUnreachable
from app.swarm.policy import Delays, Reply, ReplyKind
from bench.simulation.interface import ClusterInterface
from bench.simulation.network import LATENCY_SECONDS
from peerd_gossip import Member

if TYPE_CHECKING:
    from bench.simulation.node import Node


_DIGEST, _DOCUMENT = Digest.of(b"{}"), b"type\n{}"
_MANIFEST = ManifestInRegistry("registry.test", "app", _DIGEST, requester=Requester.NODE)


class Names:
    """One node's requests and responses. Each task starts at its first use, and keeps its result."""

    def __init__(self, node: Node, cluster: ClusterInterface, delays: Delays) -> None:
        self.delays = delays
        self._node = node
        self._cluster = cluster
        self._events = cluster.events
        slow = TTLCache[str, None](math.inf, REMEMBERED_SECONDS, self._events.clock)
        self._collapser = PeerCollapser(lambda: node.live_members, cast("PeerClient", self), node.ranking, slow=slow)

    @cached_property
    def tag(self) -> asyncio.Task[bytes]:
        """Ends when the node has resolved the tag, and has its manifest."""
        return self._events.loop.create_task(self._resolve())

    @cached_property
    def _manifest(self) -> asyncio.Task[bytes]:
        return self._events.loop.create_task(self._find())

    async def _resolve(self) -> bytes:
        await asyncio.sleep(2 * LATENCY_SECONDS)
        return await self._manifest

    async def _find(self) -> bytes:
        if await self._collapser.manifest(_MANIFEST) is None:
            await asyncio.sleep(2 * LATENCY_SECONDS)
        return _DOCUMENT

    async def call[T](
        self, member: Member, _path: str, read: Callable[[bytes], T], _body: bytes, **_options: bool
    ) -> T:
        """As `PeerClient.call`."""
        server = self._cluster.node(member.name)
        arrived = asyncio.Event()
        if not server.alive and not (server.without_power and server in self._node.contacts):
            await asyncio.sleep(self._node.connect_in_vain(server) if server.without_power else 2 * LATENCY_SECONDS)
            raise PeerUnreachable("accepts no connection")
        began = self._events.now
        is_new = server not in self._node.contacts
        self._node.send(server, arrived.set)
        try:
            async with asyncio.timeout(max(CALL_SECONDS, self.delays.timeout())):
                await arrived.wait()
                if is_new and server.alive:  # The handshake.
                    self.delays.add(self._events.now - began)
                work = server.names._manifest
                if not work.done():
                    await asyncio.wait({work}, timeout=ASK_AGAIN_SECONDS)
                await asyncio.sleep(math.inf if server.without_power else LATENCY_SECONDS)
        except TimeoutError:
            self._node.contacts.discard(server)
            raise SourceUnavailable("timed out") from None
        if not server.alive:
            raise SourceUnavailable("closed the connection")
        if not work.done():
            raise Declined(Reply(ReplyKind.COMING))
        return read(work.result())
