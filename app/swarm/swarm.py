"""Lists the sources for a chunk that is not cached: containerd's store, peers, and finally upstream.

This module passes gossip's data to the decision code in `policy`, and turns each decision into a *candidate*: one
source that `app.download` can try.
"""

import asyncio
import math
import random
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from functools import partial

from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange, chunk_count, chunk_range
from app.content.key import ContentKey, common_name
from app.content.source import Candidate, Content, Demand, Source
from app.download.random_reads import CHUNKS_WITHOUT_FRAGMENTS
from app.download.range_sizes import shard_of
from app.download.standalone_selector import RangeCandidate, next_in_order
from app.errors import FetchDeferred
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.client import ChunkRequest, MemberCandidate, Peers
from app.swarm.failover import FailoverRunner
from app.swarm.policy import Ask, Leases, LiveMembers, PeerRole, PeerSelector, Postpone, ReplyKind, chunk_hash
from app.swarm.policy.peer_selection import KEEPERS_ASKED_MAX
from app.swarm.policy.ranking import FIRST_SHARE
from peerd_gossip import Member, MemberState, key_hash

LIVE_MEMBERS_SECONDS = 0.5
"""How long the list of live members, from which owners are computed, is cached."""

NEW_SECONDS = 10.0
"""A node counts as new for this many seconds after its start, because not all nodes may know it yet. While a chunk's
owner is new, the former owner is asked for a lease too. Start times come from each node's own clock, but a wrong clock
costs only a request, or an extra copy of some chunks."""

LEASES_SECONDS, LEASES_AT_ONCE = 0.5, 8
"""Before a range request to upstream, a node asks the owners of the chunks for leases. It waits LEASES_SECONDS for
them, and the range ends at the first chunk without a lease. One lease request covers a shard (consecutive chunks with
the same owner), and up to LEASES_AT_ONCE such requests run concurrently."""

LEASED_CHUNKS_MAX = 4096
"""For one range request to upstream, leases are requested for about this many chunks at most. Later chunks are fetched
without leases. A request for a signed URL may cover the whole file, and a server may claim any file size, so without
this limit a node could send an unbounded number of lease requests."""

RETRY_SECONDS = (0.1, 0.5, 1.0)
"""If upstream fails, the peers are asked again in several rounds. Each value belongs to one round, and is the pause in
seconds before each request of that round."""

RETRY_ASKED_MAX = 4
"""How many peers are asked in each of the rounds of RETRY_SECONDS, apart from the blob's keepers."""


class Swarm:
    """The `SourceSelector` of a node in a cluster: it lists the local stores, peers and upstream for each chunk."""

    def __init__(
        self,
        peers: Peers,
        local: Sequence[Source],
        upstream: Source,
        leases: Leases,
        *,
        chunk_size: int,
        rng: random.Random,
        metrics: Metrics,
        tasks: Tasks,
        upstream_rate_max: float = math.inf,
    ) -> None:
        self._peers = peers
        self._local = local
        self._upstream = upstream
        self._leases = leases
        self._chunk_size = chunk_size
        self._rng = rng
        self._failover_runner = FailoverRunner(
            peers, upstream, leases, tasks, chunk_size=chunk_size, others=self.others, rate_max=upstream_rate_max
        )
        self._discovery_duration = metrics.discovery_duration.labels(peers.gossip.me.name)
        self._live_members: LiveMembers | None = None
        self._live_members_until = 0.0

    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        """Yield the sources for a chunk. Each source is chosen only when the previous one has failed.

        Raises FetchDeferred if the caller should fetch another chunk first.
        """
        for source in self._local:
            yield from source.candidates(content, chunk)
        view = _ClusterView(self, self._peers, content, self._chunk_size, demand)
        # The first of many nodes that pull a blob believes that it is alone. If its first request to upstream were
        # long, all cells would depend on it. So in a zone with cells, that request covers only one shard.
        is_probe = bool(self.live_members().cells) and not (demand.own_chunks() or content.may_expire)
        selector = self._selector(view, chunk, demand)
        yield from self._peer_candidates(view, selector, demand)
        live_members = self.live_members()

        async def lease(planned: range) -> int:
            if not demand.awaited and self._nodes_joined_since(live_members):
                raise FetchDeferred("nodes joined while this request waited for upstream; asking them first")
            stop = view.shard_of(chunk).stop if is_probe and not view.is_opened(chunk) else view.range_stop(chunk)
            return await self._lease(view, range(planned.start, min(planned.stop, stop)), selector)

        if content.location is not None:
            for attempt in self._upstream.candidates(content, chunk):
                yield RangeCandidate(attempt, lease)
        yield from self._ask_again(chunk, view)

    def _selector(self, view: _ClusterView, chunk: int, demand: Demand) -> PeerSelector:
        content = view.content
        # A lazily started program waits for its reads one after another, so each further owner would delay every read.
        is_lazy = (
            demand.awaited and demand.until <= chunk + 1 and content.size > CHUNKS_WITHOUT_FRAGMENTS * self._chunk_size
        )
        return PeerSelector(
            view,
            chunk,
            view.hash_of(chunk),
            awaited=lambda: demand.awaited,
            upstream_allowed=content.location is not None,
            is_thorough=demand.block is None,
            by_cells=demand.block is None and (not is_lazy or self.others(content) > 0),
            others=lambda: self.others(content),
            is_occupied=self._peers.ranking.is_occupied,
            timeout_min=self._peers.delays.timeout,
            rest=self._peers.delays.rest,
        )

    def _peer_candidates(self, view: _ClusterView, selector: PeerSelector, demand: Demand) -> Iterator[Candidate]:
        """Yield the peers that the selector chooses, until the selector chooses upstream.

        During a failover (a switch from slow peers to upstream), a request to upstream is yielded before the peer.

        Raises FetchDeferred if the selector postpones the chunk.
        """
        while True:
            if (failover := self._failover_runner.candidate(view, view.content, selector.chunk, demand)) is not None:
                yield failover
            began = time.perf_counter()
            step = selector.next()
            self._discovery_duration.observe(time.perf_counter() - began)
            if isinstance(step, Postpone):
                message = f"chunk {selector.chunk} of {view.content.key}: the nodes that have it are busy"
                raise FetchDeferred(message, pause_seconds=step.delay)
            if not isinstance(step, Ask):
                return
            if (candidate := self._candidate(step, view, selector, demand)) is None:
                selector.failed(step.member)
                continue
            yield candidate
            if candidate.reply.kind is not ReplyKind.FAILED:
                demand.waits.replies += 1
            selector.answered(step.member, candidate.reply)

    def others(self, content: Content) -> int:
        """Return how many other nodes are probably fetching the blob."""
        every = (1 << chunk_count(content.size, self._chunk_size)) - 1
        name = common_name(content.key.text)
        location = content.location
        group = (location.host, location.repository) if location is not None and location.repository else name
        return self._peers.bitfields.crowd(name, every, group, time.monotonic())

    def is_whole_nearby(self, content: Content) -> bool:
        """Return whether a peer in this node's zone has reported that it has all of the blob.

        The peer's bit field and its Bloom filter must agree, because a bit field may be old, and a match of the filter
        may be a false positive.
        """
        every = (1 << chunk_count(content.size, self._chunk_size)) - 1
        if not (names := self._peers.bitfields.whole_holders(common_name(content.key.text), every)):
            return False
        advertising = self._peers.advertising([advertised.whole(key) for key in keys_of(content)])
        return any(member.name in names and member.zone == self._peers.gossip.me.zone for member in advertising)

    def link_share(self, content: Content) -> float:
        """Return the factor, at most 1, by which to scale the number of concurrent prefetches of the blob.

        The factor is less than 1 if other nodes fetch the blob too, and the links are slow or not measured yet.
        """
        return (self._peers.ranking.link_share() or FIRST_SHARE) if self.others(content) else 1.0

    async def _lease(self, view: _ClusterView, chunks: range, selector: PeerSelector) -> int:
        """Ask for the leases of `chunks`, so that one range request to upstream can include these chunks.

        Returns the chunk index (exclusive) at which the range request must stop. If this node did not take the leases,
        another node could take them a moment later, and fetch the same chunks from upstream.
        """
        stop = chunks.start
        without = selector.without()
        while stop < min(chunks.stop, chunks.start + LEASED_CHUNKS_MAX):
            shards: list[range] = []
            while (start := shards[-1].stop if shards else stop) < chunks.stop and len(shards) < LEASES_AT_ONCE:
                shards.append(range(start, min(view.shard_of(start).stop, chunks.stop)))
            asking = [asyncio.create_task(self._lease_shard(view, shard, without)) for shard in shards]
            try:
                await asyncio.wait(asking, timeout=LEASES_SECONDS)
            finally:
                for task in asking:
                    task.cancel()
            for shard, task in zip(shards, asking, strict=True):
                stop = task.result() if task.done() else shard.start
                if stop < shard.stop:
                    return stop
        return max(stop, chunks.stop)

    async def _lease_shard(self, view: _ClusterView, chunks: range, without: frozenset[str]) -> int:
        size = self._chunk_size
        live_members = self.live_members()
        stop = chunks.stop
        hashed, failing = view.hash_of(chunks.start), view.failing()
        owners = live_members.owners(hashed, without=failing)
        if (former := live_members.former_owner(hashed, without=failing)) is not None and former not in owners:
            owners.append(former)
        for owner in owners:
            if owner.name == live_members.me.name:
                taken = (
                    chunk for chunk in range(chunks.start, stop) if view.lease_holder(chunk) not in {None, *without}
                )
                stop = next(taken, stop)
            elif stop > chunks.start:
                # Request only one byte, because an owner that has the chunk sends the bytes instead of a lease.
                first = ByteRange(chunks.start * size, chunks.start * size + 1)
                request = ChunkRequest(
                    owner,
                    view.content.key,
                    view.name,
                    first,
                    without,
                    lease_until=stop * size,
                    is_unproven=view.content.is_unproven,
                )
                stop = min(stop, chunk_count(await self._peers.leased_until(request), size))
        return stop

    def _nodes_joined_since(self, before: LiveMembers) -> bool:
        live_members = self.live_members()
        return live_members is not before and not set(live_members.members.members) <= set(before.members.members)

    def _ask_again(self, chunk: int, view: _ClusterView) -> Iterator[Candidate]:
        """Yield the peers that may have the chunk once more, after both the peers and upstream have failed.

        The peers may just have been slow or busy. Keepers (nodes that keep the blob permanently) come first, because
        the other peers may be false positives of the Bloom filters. The `PeerSelector` is not used here, because it
        skips every peer that has failed.
        """
        for delay in RETRY_SECONDS:
            holders = {*view.known_holders(chunk), *view.whole_holders(chunk), *view.near_holders(chunk)}
            keepers = self._some_of(view.keepers(), KEEPERS_ASKED_MAX)
            for name in (*keepers, *self._some_of(holders.difference(keepers), RETRY_ASKED_MAX)):
                if (member := self._peers.gossip.member(name)) is not None:
                    request = view.request(member, chunk, self._peers.ranking.response_seconds(member))
                    yield MemberCandidate(self._peers, request, delay=delay)

    def _some_of(self, names: Collection[str], most: int) -> list[str]:
        """Return up to `most` of the names at random.

        The ranking of peers is ignored, because it leaves out peers that have failed lately, and those may be the only
        holders.
        """
        return self._rng.sample(sorted(names), min(len(names), most))

    def _candidate(
        self, step: Ask, view: _ClusterView, selector: PeerSelector, demand: Demand
    ) -> MemberCandidate | None:
        if (member := self._peers.gossip.member(step.member)) is None:
            return None
        seconds = min(selector.deadline.seconds_for(member.name), self._peers.ranking.response_seconds(member))
        without = selector.without() if step.role is PeerRole.OWNER else None
        request = view.request(member, selector.chunk, seconds, without)
        # Ask a peer in another zone for one chunk only. Other nodes may get this zone's leases for the further chunks.
        stop = view.range_stop(selector.chunk) if member.zone == self._peers.gossip.me.zone else 0
        check = partial(self._failover_runner.check, view, view.content, selector.chunk, demand, member.name)
        return MemberCandidate(self._peers, request, partial(selector.instead_of, member.name), step.delay, stop, check)

    def choose(self, content: Content, wanted: int, first: int) -> int:
        """Return the next chunk to prefetch. `wanted` has a bit set for each chunk that may be chosen.

        If no other node fetches the blob, prefetching goes on in order from the chunk `first`. Otherwise it begins at a
        random place, so that the nodes have different chunks to exchange.
        """
        if not self.others(content):
            return next_in_order(wanted, first)
        chunk = self._peers.bitfields.choose(common_name(content.key.text), wanted, self._peers.ranking.is_occupied)
        return next_in_order(wanted, shard_of(chunk, content.size, self._chunk_size).start)

    def lease_holder(self, content: str, start: int) -> str | None:
        """Return the live node to which this node granted the lease for a chunk, or None."""
        name = self._leases.lease_holder(content, start)
        if name is None:
            return None
        # Ask gossip directly, because the lease holder may have joined since `live_members` was last updated.
        alive = (member.name for member, state in self._peers.gossip.members() if state is MemberState.ALIVE)
        return name if name in alive else None

    def parent_for_block(self, content: str, chunk_start: int, start: int) -> str | None:
        """Return the node from which to get a block (a small part of a chunk), or None if this node gets the lease.

        Call this only if this node is the chunk's owner. The nodes that need the block form a tree, in which each node
        gets the block from its parent. The call adds this node to that tree.
        """
        me = self._peers.gossip.me.name
        failing = self._peers.ranking.failing()
        reply = self._leases.ask_for_block(content, chunk_start, start, me, without=failing)
        return next(iter(reply.alternates), None)

    def live_members(self) -> LiveMembers:
        """Return the live nodes. The result is cached for LIVE_MEMBERS_SECONDS."""
        now = time.monotonic()
        if self._live_members is None or now >= self._live_members_until:
            (me, _), *others = self._peers.gossip.members()
            alive = [member for member, state in others if state is MemberState.ALIVE and member.peer_addr]
            before = self._live_members
            self._live_members = LiveMembers.of(me, alive, before, new_after=int(1000 * (time.time() - NEW_SECONDS)))
            if before is not None and self._live_members is not before:
                # A node that is back may have restarted: its earlier failures no longer count, and it may have lost its
                # cache.
                for member in set(alive).difference(before.members.members):
                    self._peers.ranking.rejoined(member)
                for member in set(alive).symmetric_difference(before.members.members) - {me}:
                    self._peers.bitfields.forget_all(member.name)
            # Just after its start, a node knows no peers and would ask upstream for everything. Do not cache that list.
            self._live_members_until = now + LIVE_MEMBERS_SECONDS if alive else now
        return self._live_members


class _ClusterView:
    """The `ClusterView` for one chunk, from gossip and from what peers have reported."""

    def __init__(self, swarm: Swarm, peers: Peers, content: Content, chunk_size: int, demand: Demand) -> None:
        self.block = demand.block
        self._demand = demand
        self._swarm = swarm
        self._peers = peers
        self.content = content
        self.name = common_name(content.key.text)
        self._chunk_size = chunk_size

    def live_members(self) -> LiveMembers:
        return self._swarm.live_members()

    def failing(self) -> frozenset[str]:
        return self._peers.ranking.failing()

    def known_holders(self, chunk: int) -> list[str]:
        return self._peers.bitfields.holders(self.name, chunk)

    def whole_holders(self, chunk: int) -> Iterator[str]:
        return self._holders(advertised.whole, self._peers.bitfields.lacking(self.name, chunk))

    def near_holders(self, chunk: int) -> Iterator[str]:
        offset = chunk * self._chunk_size
        lacking = self._peers.bitfields.lacking(self.name, chunk)
        # If this node follows a peer's download, the peer has received more chunks since it sent its bit field.
        skipped = set() if self.content.is_following else lacking
        yield from self._holders(lambda key: advertised.partial(key, offset), skipped)
        # A bit field is usually newer than the Bloom filter, but it may be from a download that ended long ago.
        yield from (name for name in self._holders(advertised.whole, ()) if name in lacking)

    def keepers(self) -> list[str]:
        return self._peers.keepers(map(advertised.whole, keys_of(self.content)))

    def lease_holder(self, chunk: int) -> str | None:
        if self.block is not None:
            return self._swarm.parent_for_block(self.name, chunk * self._chunk_size, self.block.start)
        return self._swarm.lease_holder(self.name, chunk * self._chunk_size)

    def in_order(self, members: Iterable[str], *, across: bool) -> list[str]:
        gossip = self._peers.gossip
        found = [member for name in members if (member := gossip.member(name)) is not None]
        order = self._peers.ranking.order(found, self.name, zone=gossip.me.zone, across=across)
        return [member.name for member in order]

    def shard_of(self, chunk: int) -> range:
        return shard_of(chunk, self.content.size, self._chunk_size)

    def hash_of(self, chunk: int) -> int:
        """Return the hash that selects the owners of a chunk.

        Consecutive chunks form a *shard*, and all chunks of a shard have the same owners.
        """
        return chunk_hash(self.name, self.shard_of(chunk).start)

    def is_opened(self, chunk: int) -> bool:
        """Return whether upstream is already sending a range from `chunk` on, in response to the access check."""
        return chunk == 0 and self.content.opened_bytes > 0

    def range_stop(self, chunk: int) -> int:
        """Return the chunk index (exclusive) at which a range request that begins at `chunk` must stop.

        If no other node fetches the blob, that is the end of the blob. Otherwise it is the end of the shard (the
        consecutive chunks with the same owner), so that the nodes can divide the download. A range that has been opened
        is not divided, because its rest would be sent twice.
        """
        is_whole = self.is_opened(chunk) or not self._swarm.others(self.content)
        return chunk_count(self.content.size, self._chunk_size) if is_whole else self.shard_of(chunk).stop

    def request(
        self, member: Member, chunk: int, seconds: float, without: frozenset[str] | None = None
    ) -> ChunkRequest:
        """Return the request to `member` for the chunk, or for only a small part of it if `self.block` is set.

        A blob has different keys before and after its digest is verified. The request always names the key that this
        node uses, which also lets the peer find a verified copy. The peer's Bloom filter cannot be trusted to tell
        which key the peer uses, because a match may be a false positive.
        """
        size = self.content.size
        span = chunk_range(chunk, size, self._chunk_size)
        request = partial(
            ChunkRequest,
            member,
            self.content.key,
            self.name,
            without=without,
            response_seconds=seconds,
            wait_seconds=protocol.hold_seconds(seconds) if self._demand.awaited else 0.0,
            index=chunk,
            is_unproven=self.content.is_unproven,
        )
        if self.block is not None:
            return request(self.block, block_of=span.start)
        if self.content.is_following:
            return request(span)
        return request(
            span, held=protocol.write_bits(self._demand.own_chunks(), chunk_count(size, self._chunk_size), chunk)
        )

    def _holders(self, text_of: Callable[[ContentKey], str], lacking: Container[str]) -> Iterator[str]:
        for key in keys_of(self.content):
            for member in self._peers.gossip.holders(key_hash(text_of(key))):
                if member.name not in lacking:
                    yield member.name


def keys_of(content: Content) -> Iterator[ContentKey]:
    """Yield the cache keys under which nodes may have this blob.

    If the blob has a key for copies that are verified against its digest, that key comes first.
    """
    if content.digest is not None and content.key.names_digest:
        yield ContentKey.of_digest(content.digest)
    if content.digest is None or content.key != ContentKey.of_digest(content.digest):
        yield content.key
