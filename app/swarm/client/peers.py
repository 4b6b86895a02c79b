"""Gets chunks and names from other nodes.

This is the I/O part; `source_selection` and `ranking` decide which nodes to ask.

A chunk is only accepted if it has the checksum that the node sent with it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from app.cache import advertised
from app.cache.hashing import checksum_of
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import Stat
from app.errors import SourceError, SourceLied
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.client.peer_client import Declined, Lane, NodeStatus, PeerClient
from app.swarm.policy import Answer, Bitfields, Delays, Ranking, hedging
from peerd_gossip import Member, MemberState, key_hash

log = logging.getLogger(__name__)

T = TypeVar("T")

ASKED_MAX = 4
"""How many nodes are asked for a document before upstream."""

NEXT_SECONDS = 0.25
"""If there is no response after this time, the next node is asked as well."""

SILENT_SECONDS = 0.9
"""If a request fails after this time, the node did not respond at all: the time-outs for connections and documents are
a second."""


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """A request for a chunk to a node that may have it, or to the chunk's home.

    Then `lease_without` has the failed nodes.

    `answer_seconds` is the time-out for the beginning of the response. If `chunk` is only a block, `block_of` is where
    its chunk begins. If a client waits, the node may hold the request for `wait_seconds`. `lease_until` asks for the
    leases of the following chunks too. `index` is the number of the chunk.
    """

    member: Member
    key: ContentKey
    content: str
    chunk: ByteRange
    lease_without: frozenset[str] | None = None
    answer_seconds: float = hedging.ANSWER_SECONDS
    block_of: int | None = None
    wait_seconds: float = 0.0
    lease_until: int | None = None
    index: int = 0


class BufferSink:
    """A sink in memory."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.checksum: bytes | None = None

    def expect_checksum(self, checksum: bytes) -> None:
        """Remember the checksum that the node has sent."""
        self.checksum = checksum

    def is_right(self) -> bool:
        """Whether the whole chunk has arrived with the right checksum."""
        return checksum_of(self.data) == self.checksum

    def write(self, data: bytes | memoryview) -> None:
        """Append the next bytes."""
        self.data += data


class Members(Protocol):
    """The methods of gossip that are needed here. All only read memory."""

    @property
    def me(self) -> Member:
        """This node."""

    def holders(self, key: int) -> list[Member]:
        """Return other live nodes that may hold a key."""

    def members(self) -> list[tuple[Member, MemberState]]:
        """Return all nodes, this one first."""

    def member(self, name: str) -> Member | None:
        """Return the node with this name."""


class Peers:
    """Sends requests to other nodes, and records how they behave.

    `received` is called with the number of bytes of each request for a chunk, also of those that fail or are not
    needed.
    """

    def __init__(
        self,
        gossip: Members,
        client: PeerClient,
        ranking: Ranking,
        bitfields: Bitfields,
        *,
        metrics: Metrics,
        received: Callable[[int], None] = lambda _count: None,
    ) -> None:
        self._received = received
        self.gossip = gossip
        self.ranking = ranking
        self.bitfields = bitfields
        self._client = client
        self._metrics = metrics

    async def ask(self, request: ChunkRequest, span: ByteRange, lane: Lane) -> None:
        """Let a node send a chunk into `lane`, and learn from its response. Raises Declined and SourceError."""
        member, content = request.member, request.content
        with self._recording(member, content):
            try:
                status = await asyncio.get_running_loop().run_in_executor(
                    self._client.executor, self._get_chunk, request, span, lane
                )
            except Declined as declined:
                self._learn(request, declined.status)
                raise
            except SourceError:
                self.bitfields.forget(content, member.name)
                raise
            except asyncio.CancelledError:
                self._client.abort(lane)
                raise
            finally:
                self._count(member, lane.received)
        self.ranking.sent(member, lane.received, time.perf_counter() - lane.began - status.held_seconds)
        self._learn(request, status)

    async def post(self, member: Member, path: str, document: bytes, decode: Callable[[bytes], T]) -> T:
        """Request bytes of a blob with a document. `decode` checks the response. Raises SourceError."""
        with self._recording(member, path):
            body = await self._client.call(member, path, bytes, document)
            self._count(member, len(body))
            return decode(body)

    def _count(self, member: Member, received: int) -> None:
        self._received(received)
        if member.zone != self.gossip.me.zone:
            self._metrics.cross_zone_bytes.labels("received").inc(received)

    @property
    def delays(self) -> Delays:
        """How long responses have taken lately."""
        return self._client.delays

    async def leased_until(self, request: ChunkRequest) -> int:
        """Ask a home for leases. Returns the position before which no other node has one, in any zone."""
        try:
            await self.ask(request, request.chunk, Lane(BufferSink()))
        except Declined as declined:
            if declined.answer is Answer.LEASE and not declined.alternates:
                return max(request.chunk.stop, declined.status.leased_until)
        except SourceError as error:
            log.debug("%s: %s", request.member.name, error)
        return request.chunk.start

    def _learn(self, request: ChunkRequest, status: NodeStatus) -> None:
        if status.chunks is not None:
            self.bitfields.learn(request.content, request.member.name, status.chunks)
        if status.uploads is not None:
            self.ranking.reported_load(request.member, status.uploads)

    def _get_chunk(self, request: ChunkRequest, span: ByteRange, lane: Lane) -> NodeStatus:
        """Runs in a thread.

        The duration is measured from here, because the wait for a free thread is not the node's fault.
        """
        lane.begin()
        lease = None
        if request.lease_without is not None:
            lease = {"without": sorted(request.lease_without), "chunk": request.block_of, "until": request.lease_until}
        member, key = request.member, request.key
        return self._client.get_chunk(member, key, request.chunk, span, lane, lease, request.wait_seconds)

    def sent_false_data(self, request: ChunkRequest) -> None:
        """The node sent false data, and is avoided for a while."""
        self.ranking.sent_false_data(request.member)
        self.bitfields.forget(request.content, request.member.name)

    def stalled(self, request: ChunkRequest) -> None:
        """The node sends nothing, and is avoided for a while."""
        self.ranking.silent(request.member)
        self.bitfields.forget(request.content, request.member.name)

    def hedged(self) -> None:
        """Count a hedged request."""
        self._metrics.hedged.inc()

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return what a node knows about a blob that it holds under one of `keys`."""
        for key in keys:
            # Any node with part of a blob knows its size, and most nodes that have read it have its beginning.
            texts = (advertised.whole(key), advertised.stretch(key, 0))
            stat = await self._ask(texts, protocol.stat_path(key), protocol.BlobStat.model_validate_json)
            if stat is not None:
                return Stat(stat.size, None, stat.media_type)
        return None

    async def resolve(self, name: Name) -> Resolution | None:
        """Return how a node has resolved a name."""
        return await self._ask([advertised.name(name.identity)], protocol.name_path(name), Resolution.from_json)

    async def _ask(self, texts: Sequence[str], path: str, read: Callable[[bytes], T]) -> T | None:
        """Get a document from a node that advertises any of `texts`."""
        return await self.first(self.holders(texts, path)[:ASKED_MAX], lambda member: self.document(member, path, read))

    def holders(self, texts: Sequence[str], path: str) -> list[Member]:
        """Return the nodes that advertise any of `texts`, in the order in which to ask them for `path`."""
        holders = {member.name: member for text in texts for member in self.gossip.holders(key_hash(text))}
        return self.ranking.order(holders.values(), path, zone=self.gossip.me.zone)

    async def first(
        self, members: Sequence[Member], ask: Callable[[Member], Coroutine[Any, Any, T | None]]
    ) -> T | None:
        """Return the first result of `ask` that is not None. If a node is slow, the next is asked in addition."""
        members = list(members)
        asking: set[asyncio.Task[T | None]] = set()
        try:
            while members or asking:
                if members:
                    asking.add(asyncio.get_running_loop().create_task(ask(members.pop(0))))
                timeout = NEXT_SECONDS if members else None
                done, asking = await asyncio.wait(asking, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if (document := task.result()) is not None:
                        return document
        finally:
            for task in asking:
                task.cancel()
        return None

    async def document(self, member: Member, path: str, read: Callable[[bytes], T]) -> T | None:
        """Return a node's document, or None if it sends no valid one."""
        try:
            with self._recording(member, path):
                return await self._client.call(member, path, read)
        except SourceError as error:
            log.debug("%s: %s", member.name, error)
            return None

    @contextmanager
    def _recording(self, member: Member, what: str) -> Iterator[None]:
        """Record how a node responds."""
        self.ranking.begin(member)
        began = time.perf_counter()
        try:
            yield
            self.ranking.served(member)
        except Declined as declined:
            self.ranking.served(member)
            if declined.answer is Answer.LACKS and declined.status.chunks is None:  # It sent no bit field either.
                self.ranking.denied(member, what)
                self._metrics.false_positives.inc()
            raise
        except SourceLied:
            self.ranking.sent_false_data(member)
            raise
        except SourceError:
            is_silent = time.perf_counter() - began >= SILENT_SECONDS
            (self.ranking.silent if is_silent else self.ranking.failed)(member)
            raise
        finally:
            self.ranking.end(member)
