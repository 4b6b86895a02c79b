"""Asks peers for chunks, for blob metadata, and for what a tag or URL resolves to.

This module does the I/O; `policy.peer_selection` and `policy.ranking` decide which peers to ask. A chunk is accepted
only if it matches the checksum that the peer sent with it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from app.cache import advertised
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import Stat
from app.errors import SourceError, SourceLied
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.client import asking
from app.swarm.client.peer_client import ChunkRequest, Declined, PeerClient, ProgressSink
from app.swarm.policy import Bitfields, Ranking, Reply, ReplyKind
from app.swarm.policy.download_rate import DownloadRate
from app.swarm.policy.peer_selection import KEEPERS_ASKED_MAX
from peerd_gossip import Member, MemberState, key_hash

log = logging.getLogger(__name__)


ASKED_MAX = 4
"""How many of the best-ranked peers are asked for metadata, such as a blob's size. `with_keepers` may add more."""

SILENT_SECONDS = 0.9
"""A request that fails after at least this many seconds has probably timed out, so the peer is recorded as silent
(`Ranking.silent`). The value is just below the one-second timeouts for connections and metadata."""


class Members(Protocol):
    """The methods of gossip that requests to peers need. All of them only read memory."""

    @property
    def me(self) -> Member:
        """This node."""

    def holders(self, key: int) -> list[Member]:
        """Return the other live nodes whose Bloom filters match the hashed `key`."""

    def members(self) -> list[tuple[Member, MemberState]]:
        """Return all known nodes with their states, beginning with this node."""

    def member(self, name: str) -> Member | None:
        """Return the node with this name, or None if gossip does not know it."""


class Peers:
    """Sends requests to peers, and records how the peers behave.

    `received` is called with the number of bytes that each request for a chunk has received, even if the request has
    failed or its bytes are not needed.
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
        self.delays = client.delays
        self.download_rate = DownloadRate(time.monotonic)
        self.metrics = metrics

    async def ask(self, request: ChunkRequest, span: ByteRange, progress_sink: ProgressSink) -> Reply:
        """Fetch a chunk from a peer into `progress_sink`, and update the peer's ranking and bit field.

        Raises Declined if the peer responds without the chunk, and another SourceError if it fails.
        """
        member = request.member
        content = request.content
        with self._recording(member, content):
            try:
                reply = await self._client.get_chunk(request, span, progress_sink)
            except Declined as declined:
                self._learn(request, declined.reply)
                raise
            except SourceError as error:
                self.bitfields.forget(content, member.name)
                if (
                    isinstance(error, SourceLied)
                    and progress_sink.is_writing
                    and progress_sink.received > len(request.chunk)
                ):
                    await self._ask_to_check(request, request.chunk.start + progress_sink.received - 1)
                raise
            finally:
                self._count(member, progress_sink.received)
        self.ranking.sent(
            member, progress_sink.received, time.perf_counter() - progress_sink.began - reply.held_seconds
        )
        self._learn(request, reply)
        return reply

    async def reply_to(self, request: ChunkRequest) -> Reply:
        """Send a request and return only what the peer reports, discarding any bytes of the chunk.

        If the peer fails, the result is an empty reply of the kind FAILED.
        """
        try:
            async with asyncio.timeout(max(request.response_seconds, self.delays.timeout())):
                return await self.ask(request, request.chunk, ProgressSink(None))
        except Declined as declined:
            return declined.reply
        except (SourceError, TimeoutError) as error:
            log.debug("%s: %s", request.member.name, str(error) or "did not respond")
            return Reply()

    async def _ask_to_check(self, request: ChunkRequest, position: int) -> None:
        """Make the peer verify its copy of the chunk that contains byte `position`, which has arrived corrupt.

        The cause may be a faulty disk, because a peer that sends several chunks verifies only the first. Requesting a
        single byte of the corrupt chunk makes the peer verify that chunk too.

        Raises Declined if the peer has now dropped the chunk, or is busy. Otherwise the caller blames the peer for
        sending false data.
        """
        byte = ByteRange(position, position + 1)
        try:
            await self._client.get_chunk(
                ChunkRequest(request.member, request.key, request.content, byte), byte, ProgressSink(None)
            )
        except Declined as declined:
            self._learn(request, declined.reply)
            raise
        except SourceError as error:
            log.debug("%s did not check a wrong chunk: %s", request.member.name, error)

    async def post[T](self, member: Member, path: str, document: bytes, decode: Callable[[bytes], T]) -> T:
        """Request bytes of a blob by posting `document` to a peer, and return `decode(response_body)`.

        Raises SourceError if the peer fails or sends wrong bytes.
        """
        with self._recording(member, path):
            body = await self._client.call(member, path, bytes, document)
            self._count(member, len(body))
            return decode(body)

    def _count(self, member: Member, received: int) -> None:
        self._received(received)
        if received:
            self.delays.got_bytes()
        if member.zone != self.gossip.me.zone:
            self.metrics.cross_zone_bytes.labels("received").inc(received)

    async def leased_until(self, request: ChunkRequest) -> int:
        """Ask an owner for the leases of consecutive chunks, and return the byte offset at which the leases end.

        Returns the offset of the first chunk, which means no leases, if the owner fails, grants no lease, or names a
        lease holder in another zone.
        """
        reply = await self.reply_to(request)
        if reply.kind is ReplyKind.LEASE and not reply.alternates:
            return max(request.chunk.stop, reply.leased_until)
        return request.chunk.start

    def _learn(self, request: ChunkRequest, reply: Reply) -> None:
        if reply.chunks is not None:
            self.bitfields.learn(request.content, request.member.name, reply.chunks)

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return the size and media type of a blob that a peer has under one of `keys`, or None if none is found."""
        for key in keys:
            # Any node with some of a blob knows its size, and most nodes that have read the blob have its beginning.
            if (stat := await self._stat(key, advertised.whole(key), advertised.partial(key, 0))) is not None:
                return Stat(stat.size, None, stat.media_type)
        return None

    async def _stat(self, key: ContentKey, *texts: str) -> protocol.BlobStat | None:
        return await self._ask(texts, protocol.content_path(key, protocol.STAT), protocol.BlobStat.model_validate_json)

    async def resolve(self, name: Name) -> Resolution | None:
        """Ask peers what the tag or URL `name` resolves to. Return the first response, or None if there is none."""
        return await self._ask([advertised.name(name.identity)], protocol.name_path(name), Resolution.from_json)

    async def resolutions(self, name: Name) -> list[Resolution]:
        """Ask several peers what the tag or URL `name` resolves to, and return all of their responses.

        A few peers that keep the content permanently are among those asked, if there are any (`with_keepers`).
        """
        texts, path = [advertised.name(name.identity)], protocol.name_path(name)
        asked = self.with_keepers(self.holders(texts, path)[:ASKED_MAX], texts, path)
        return await asking.each(asked, lambda member: self.document(member, path, Resolution.from_json))

    async def _ask[T](self, texts: Sequence[str], path: str, read: Callable[[bytes], T]) -> T | None:
        """Request `path` from the peers that advertise any key in `texts`. Return the first valid response, or None."""
        found = self.with_keepers(self.holders(texts, path)[:ASKED_MAX], texts, path)
        # Leave out keepers that the ranking avoids, because upstream may respond sooner than they do.
        asked = [member for member in found if self.best([member], path)]
        return await asking.first(asked, lambda member: self.document(member, path, read), self.delays.next_seconds)

    def with_keepers(
        self, chosen: Sequence[Member], texts: Sequence[str], path: str, groups: Sequence[Collection[str]] = ()
    ) -> list[Member]:
        """Return the `chosen` peers plus a few keepers, which are peers that keep the content permanently.

        `texts` has the keys under which peers advertise the content. `groups` has sets of names of nodes that are
        expected to be keepers; its last set has all such nodes. The peers that advertise themselves as keepers form
        one more group.

        From each group, peers are added until the result has KEEPERS_ASKED_MAX members of that group, if possible.
        Peers that have failed lately are added only if their group has no others to add.
        """
        having = {member.name: member for member in self.advertising(texts)}
        # Keepers may have a file under the digest of its bytes, and so advertise none of these keys.
        if groups and having.keys().isdisjoint(groups[-1]):
            having |= {name: one for name in groups[-1] if (one := self.gossip.member(name)) and one != self.gossip.me}
            groups = groups[-1:]
        chosen = list(chosen)
        if set(chosen).issuperset(having.values()):
            return chosen
        for group in (*groups, self.keepers(texts)):
            if (lacking := KEEPERS_ASKED_MAX - sum(member.name in group for member in chosen)) > 0:
                others = [having[name] for name in sorted(having.keys() & group) if having[name] not in chosen]
                chosen += (self.best(others, path) or others)[:lacking]
        return chosen

    def keepers(self, texts: Iterable[str]) -> list[str]:
        """Return the sorted names of the keepers: the peers that permanently keep the content of a key in `texts`.

        A keeper advertises two keys: the ordinary key, and a second key that says that it keeps the content. Requiring
        both removes nearly all false positives of the Bloom filters, which would outnumber the keepers in a large
        cluster.
        """
        names: list[str] = []
        for text in texts:
            marking = self.advertising([advertised.kept(text)])
            having = set(self.advertising([text])) if marking else set()
            names += [member.name for member in marking if member in having]
        return sorted(set(names))

    def holders(self, texts: Sequence[str], path: str) -> list[Member]:
        """Return the best peers to ask for `path` among those that advertise any of the keys in `texts`."""
        return self.best(self.advertising(texts), path)

    def advertising(self, texts: Sequence[str]) -> list[Member]:
        """Return all peers that advertise any of the keys in `texts`."""
        return list({member.name: member for text in texts for member in self.gossip.holders(key_hash(text))}.values())

    def best(self, members: Iterable[Member], path: str) -> list[Member]:
        """Return the best of `members` to ask for `path`, the best first.

        Peers that have recently failed, or turned out not to have `path`, are left out. If there are many members, only
        a random sample of them is considered.
        """
        return self.ranking.order(members, path, zone=self.gossip.me.zone)

    async def document[T](self, member: Member, path: str, read: Callable[[bytes], T]) -> T:
        """Request a document from a node, and record in the ranking how the node responds. Raises SourceError."""
        with self._recording(member, path):
            return await self._client.call(member, path, read)

    @contextmanager
    def _recording(self, member: Member, what: str) -> Iterator[None]:
        """Record in the ranking how the peer responds to the request for `what` inside the `with` block."""
        self.ranking.begin(member)
        began = time.perf_counter()
        try:
            yield
            self.ranking.served(member)
        except Declined as declined:
            self.ranking.served(member)
            has_nothing = declined.reply.kind is ReplyKind.LACKS and declined.reply.chunks is None
            if has_nothing:
                self.ranking.record_lack(member, what)
                self.metrics.false_positives.inc()
            raise
        except SourceLied:
            self.ranking.sent_false_data(member)
            raise
        except SourceError:
            if time.perf_counter() - began >= SILENT_SECONDS:
                self.ranking.silent(member)
            else:
                self.ranking.failed(member)
            raise
        finally:
            self.ranking.end(member)
