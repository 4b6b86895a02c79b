"""Gets chunks and names from other nodes. This is the I/O part; `asking` and `ranking` decide which nodes to ask.

A chunk is only accepted if it has the checksum that the node sent with it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from app.cache import advertised
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import RunSink, Sink, SourceKind, Stat
from app.errors import SourceError, SourceLied
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.client.peer_client import Declined, NodeStatus, PeerClient
from app.swarm.client.race import BufferSink, ChunkRequest, Lane, Race
from app.swarm.policy import Answer, Conduct, Knowledge
from peerd_gossip import Member, MemberState, key_hash

log = logging.getLogger(__name__)

T = TypeVar("T")

ASKED_MAX = 4
"""How many nodes are asked for a document before upstream."""

NEXT_SECONDS = 0.25
"""If there is no response after this time, the next node is asked as well."""

SILENT_SECONDS = 0.9
"""If a request fails after this time, the node did not respond at all: the time-outs for connections and documents are a second."""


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

    `received` is called with the number of bytes of each request for a chunk, also of those that fail or are not needed.
    """

    def __init__(
        self,
        gossip: Members,
        client: PeerClient,
        conduct: Conduct,
        knowledge: Knowledge,
        *,
        executor: Executor,
        metrics: Metrics,
        received: Callable[[int], None] = lambda _count: None,
    ) -> None:
        self._received = received
        self.gossip = gossip
        self.conduct = conduct
        self.knowledge = knowledge
        self._client = client
        self._executor = executor
        self._metrics = metrics

    async def ask(self, request: ChunkRequest, span: ByteRange, lane: Lane) -> None:
        """Let a node send a chunk into `lane`, and learn from its response. Raises Declined and SourceError."""
        member, content = request.member, request.content
        with self._judging(member, content):
            try:
                status = await asyncio.get_running_loop().run_in_executor(
                    self._executor, self._get_chunk, request, span, lane
                )
            except Declined as declined:
                self._learn(request, declined.status)
                raise
            except SourceError:
                self.knowledge.forget(content, member.name)
                raise
            except asyncio.CancelledError:
                self._client.abort(lane)
                raise
            finally:
                self._count(member, lane.received)
        if request.lease_without is None:  # The duration of a home's response may include the time of other nodes.
            self.conduct.sent(member, lane.received, time.perf_counter() - lane.began)
        self._learn(request, status)

    async def post(self, member: Member, path: str, document: bytes, decode: Callable[[bytes], T]) -> T:
        """Request bytes of a blob with a document. `decode` checks the response. Raises SourceError."""
        with self._judging(member, path):
            body = await asyncio.get_running_loop().run_in_executor(
                self._executor, self._client.post_question, member, path, document
            )
            self._count(member, len(body))
            return decode(body)

    def _count(self, member: Member, received: int) -> None:
        self._received(received)
        if member.zone != self.gossip.me.zone:
            self._metrics.cross_zone_bytes.labels("received").inc(received)

    async def has_granted(self, request: ChunkRequest) -> bool:
        """Ask a home for a lease; returns whether no other node has one for the chunk, in any zone."""
        try:
            await self.ask(request, request.chunk, Lane(BufferSink()))
        except Declined as declined:
            return declined.answer is Answer.LEASE and not declined.alternates
        except SourceError as error:
            log.debug("%s: %s", request.member.name, error)
        return False

    def _learn(self, request: ChunkRequest, status: NodeStatus) -> None:
        if status.chunks is not None:
            self.knowledge.learn(request.content, request.member.name, status.chunks)
        if status.uploads is not None:
            self.conduct.reported_load(request.member, status.uploads)

    def _get_chunk(self, request: ChunkRequest, span: ByteRange, lane: Lane) -> NodeStatus:
        """Runs in a thread. The duration is measured from here, because the wait for a free thread is not the node's fault."""
        lane.begin()
        without = request.lease_without
        lease = None if without is None else {"without": sorted(without), "chunk": request.block_of}
        return self._client.get_chunk(request.member, request.key, request.chunk, span, lane, lease)

    def usual_seconds(self, size: int) -> float | None:
        """Return how long nodes usually take to send `size` bytes, or None."""
        return self.conduct.usual_seconds(size)

    def lags(self, request: ChunkRequest, size: int, seconds: float) -> None:
        """The node has sent at most `size` bytes in `seconds`."""
        self.conduct.lags(request.member, size, seconds)

    def sent_false_data(self, request: ChunkRequest) -> None:
        """The node sent false or wrong data."""
        self.conduct.sent_false_data(request.member)
        self.knowledge.forget(request.content, request.member.name)

    def stalled(self, request: ChunkRequest) -> None:
        """The node sends nothing, and is avoided for a while."""
        self.conduct.silent(request.member)
        self.knowledge.forget(request.content, request.member.name)

    def rejoined(self, member: Member) -> None:
        """The node is back, possibly as a new incarnation: forget its earlier behaviour."""
        self.conduct.rejoined(member)
        self.knowledge.forget_all(member.name)

    def left(self, member: Member) -> None:
        """The node has left or failed: forget which chunks it has, so that it is not asked for them."""
        self.knowledge.forget_all(member.name)

    def hedged(self) -> None:
        """Count a hedged request."""
        self._metrics.hedged.inc()

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return what a node knows about a blob that it holds under one of `keys`. See `Catalogue.find`."""
        for key in keys:
            # Any node with part of a blob knows its size, and most nodes that have read it have its beginning.
            texts = (advertised.whole(key), advertised.stretch(key, 0))
            document = await self._ask(texts, protocol.stat_path(key))
            if document is not None:
                try:
                    stat = protocol.BlobStat.model_validate_json(document)
                    return Stat(stat.size, None, stat.media_type)
                except ValueError as error:
                    log.warning("a node sent invalid metadata of %s: %s", key, error)
        return None

    async def resolve(self, name: Name) -> Resolution | None:
        """Return how a node has resolved a name. See `Catalogue.resolve`."""
        document = await self._ask([advertised.name(name.identity)], protocol.name_path(name))
        try:
            return None if document is None else Resolution.from_json(document.decode())
        except ValueError as error:
            log.warning("a node sent an invalid resolution of a name: %s", error)
            return None

    async def _ask(self, texts: Sequence[str], path: str) -> bytes | None:
        """Get a document from a node that advertises any of `texts`."""
        return await self.first(self.holders(texts, path)[:ASKED_MAX], lambda member: self.document(member, path))

    def holders(self, texts: Sequence[str], path: str) -> list[Member]:
        """Return the nodes that advertise any of `texts`, in the order in which to ask them for `path`."""
        holders = {member.name: member for text in texts for member in self.gossip.holders(key_hash(text))}
        return self.conduct.order(holders.values(), path, zone=self.gossip.me.zone)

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

    async def document(self, member: Member, path: str) -> bytes | None:
        """Return a node's document, or None if it sends none."""
        try:
            with self._judging(member, path):
                return await asyncio.get_running_loop().run_in_executor(
                    self._executor, self._client.get_document, member, path
                )
        except SourceError as error:
            log.debug("%s: %s", member.name, error)
            return None

    @contextmanager
    def _judging(self, member: Member, what: str) -> Iterator[None]:
        """Record how a node responds."""
        self.conduct.begin(member)
        began = time.perf_counter()
        try:
            yield
            self.conduct.served(member)
        except Declined as declined:
            self.conduct.served(member)
            if declined.answer is Answer.LACKS and declined.status.chunks is None:  # It sent no bit field either.
                self.conduct.denied(member, what)
                self._metrics.false_positives.inc()
            raise
        except SourceLied:
            self.conduct.sent_false_data(member)
            raise
        except SourceError:
            is_silent = time.perf_counter() - began >= SILENT_SECONDS
            (self.conduct.silent if is_silent else self.conduct.failed)(member)
            raise
        finally:
            self.conduct.end(member)


@dataclass(slots=True)
class PeerOffer:
    """A node that may have the chunk, or the chunk's home, which may grant a lease.

    `another` returns a node that can be asked in addition. `allows_run`: whether the following chunks may be requested too. After a
    failed `fetch`, `answer`, `alternates` and `received` contain the node's answer.
    """

    peers: Peers
    request: ChunkRequest
    another: Callable[[], ChunkRequest | None]
    delay: float = 0.0
    allows_run: bool = False
    answer: Answer = Answer.FAILED
    alternates: Sequence[str] = field(default=())
    received: int = 0

    @property
    def kind(self) -> SourceKind:
        """The kind of this source."""
        return SourceKind.PEER

    @property
    def name(self) -> str:
        """The node's name."""
        return self.request.member.name

    @property
    def trusted(self) -> bool:
        """False, because the chunk must have the right checksum first."""
        return False

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """See `Offer.fetch`."""
        if self.delay:
            await asyncio.sleep(self.delay)
        if self.allows_run and isinstance(sink, RunSink):
            sink.extend()
            span = sink.span
        try:
            await Race(self.peers, self.request, self.another, span, sink).run()
        except Declined as declined:
            self.answer, self.alternates, self.received = declined.answer, declined.alternates, declined.status.received
            raise
