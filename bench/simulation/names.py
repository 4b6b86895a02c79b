"""The tag and the manifest, which a node needs before any blob.

`Turns` is the real code. This module replaces its routes, `PeerClient`, and the parts of `app/resolver` between them.
"""

import asyncio
import math
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, cast

from app.content.digest import Digest
from app.content.location import ManifestInRegistry
from app.content.requester import Requester
from app.errors import SourceUnavailable
from app.peer_rpc.calls import FIRST
from app.peer_rpc.documents import Turn
from app.peer_rpc.turns import Turns, topic_of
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
    """One node's requests and responses."""

    def __init__(self, node: Node, cluster: ClusterInterface, delays: Delays) -> None:
        self.delays = delays
        self._node = node
        self._cluster = cluster
        self._events = cluster.events
        self._turns = Turns(
            lambda: node.live_members,
            lambda name: cluster.node(name).member,
            cast("PeerClient", self),
            node.ranking,
            self._events.clock,
        )

    @cached_property
    def tag(self) -> asyncio.Task[bytes]:
        """Ends when the node has resolved the tag, and has its manifest."""
        return self._events.loop.create_task(self._resolve())

    async def _resolve(self) -> bytes:
        await asyncio.sleep(2 * LATENCY_SECONDS)
        async with self._turns.manifest(_MANIFEST) as of_first_node:
            if of_first_node is None:
                await asyncio.sleep(2 * LATENCY_SECONDS)
        return _DOCUMENT

    async def call[T](self, member: Member, path: str, read: Callable[[bytes], T], body: bytes, **_options: bool) -> T:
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
                response = await server.names._respond(path, body)
                await asyncio.sleep(math.inf if server.without_power else LATENCY_SECONDS)
        except TimeoutError:
            self._node.contacts.discard(server)
            raise SourceUnavailable("timed out") from None
        if not server.alive:
            raise SourceUnavailable("closed the connection")
        if response is None:
            raise Declined(Reply(ReplyKind.COMING))
        return read(response)

    async def _respond(self, path: str, body: bytes) -> bytes | None:
        """As `turn_routes`. None means "ask again"."""
        if path == FIRST.path:
            return self._turns.first(Turn.from_json(body)).to_json()
        return _DOCUMENT if await self._turns.has_ended(topic_of(path, _MANIFEST)) else None
