"""Fetches a blob from upstream if all peers that have it are slow, as `policy.failover` decides.

This module asks for the blob's failover lease, and measures the speed of the range requests to upstream.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange, chunk_count
from app.content.key import ContentKey, common_name
from app.content.source import Candidate, Content, Demand, Sink, Source
from app.download.standalone_selector import OptionalCandidate
from app.errors import PeerdError, SourceUnavailable
from app.swarm.client import ChunkRequest, Peers
from app.swarm.policy import Leases, ReplyKind
from app.swarm.policy.cluster_view import ClusterView
from app.swarm.policy.failover import (
    FASTER_TIMES,
    JUDGE_SECONDS,
    Failover,
    Failovers,
    holders_of,
    lease_coordinator,
    lease_name,
)
from peerd_gossip import Member

log = logging.getLogger(__name__)

_FIRST_BYTE = ByteRange(0, 1)


class FailoverRunner:
    """Switches downloads from slow peers to upstream (a *failover*). Only the event loop may use it.

    `rate_max` is the rate from upstream that the bandwidth limits allow, in bytes per second.
    """

    def __init__(
        self,
        peers: Peers,
        upstream: Source,
        leases: Leases,
        tasks: Tasks,
        *,
        chunk_size: int,
        others: Callable[[Content], int],
        rate_max: float,
    ) -> None:
        self._peers = peers
        self._upstream = upstream
        self._leases = leases
        self._tasks = tasks
        self._chunk_size = chunk_size
        self._others = others
        self._rate_max = rate_max
        self._failovers = Failovers(_now, peers.download_rate)

    def candidate(self, view: ClusterView, content: Content, chunk: int, demand: Demand) -> Candidate | None:
        """Return a candidate that fetches the chunk from upstream instead of slow peers, or None to ask the peers."""
        if not _may_fail_over(content, demand):
            return None
        if (failover := self._failovers.for_chunk(view, common_name(content.key.text), chunk)) is None:
            return None
        attempt = next(self._upstream.candidates(content, chunk), None)
        return None if attempt is None else OptionalCandidate(_JudgedCandidate(attempt, failover))

    def check(
        self, view: ClusterView, content: Content, chunk: int, demand: Demand, sender: str, is_hindered: bool
    ) -> bool:
        """Record that the peer `sender` is still sending, and return whether to abort that transfer and ask upstream.

        If the download rate from peers is too low, this method starts a task that asks for the failover lease, the
        permission to switch to upstream. It returns True only on a later call, once that lease is granted.

        `is_hindered` says that this node itself is slowing the transfer down.
        """
        if content.location is None or not _may_fail_over(content, demand) or sender not in view.whole_holders(chunk):
            return False
        is_in_crowd = self._others(content) > 0
        delays = self._peers.delays
        is_overload = delays.is_starved() or (is_in_crowd and delays.are_most_late())
        self._peers.download_rate.sending(sender, is_hindered=is_hindered or is_overload)
        name = common_name(content.key.text)
        if (failover := self._failovers.for_chunk(view, name, chunk)) is not None:
            return failover.leave_peer(_now())
        if demand.awaited or demand.has_local_client():
            holders = partial(holders_of, view, chunk)
            missing_bytes = content.size - demand.own_chunks().bit_count() * self._chunk_size
            failover = self._failovers.propose(
                content.location.host, name, holders, missing_bytes, is_in_crowd=is_in_crowd
            )
            if failover is not None and self._rate_max >= FASTER_TIMES * failover.peer_speed:
                asking = self._ask_for_lease(lease_coordinator(view, name, chunk), content, failover)
                self._tasks.create_task(asking, name=f"ask for the detour lease of {name}")
        return False

    async def _ask_for_lease(self, owner: Member, content: Content, failover: Failover) -> None:
        name = common_name(content.key.text)
        lease = self._failovers.lease(name)
        key = ContentKey(lease_name(name))
        if owner.name == self._peers.gossip.me.name:
            reply = self._leases.ask(key.text, 0, owner.name, same_zone=True, without=lease.without)
        else:
            reply = await self._peers.reply_to(ChunkRequest(owner, key, key.text, _FIRST_BYTE, lease.without))
        if reply.alternates:
            lease_holder = reply.alternates[0]
            lease.held_by(lease_holder, await self._missing_chunks(lease_holder, content), _now())
        elif reply.kind is ReplyKind.LEASE:
            log.info(
                "trying upstream for %s: peers send only %d KiB/s, and the whole blob is only on %s",
                content.key,
                failover.peer_speed / 1024,
                ", ".join(sorted(failover.slow)),
            )
            lease.granted(failover, _now())

    async def _missing_chunks(self, lease_holder: str, content: Content) -> int | None:
        """Ask the lease holder how many chunks it lacks. Returns None if that node fails or does not know the blob.

        As a side effect, this node learns which chunks the lease holder has, and can then request them from it.
        """
        if (member := self._peers.gossip.member(lease_holder)) is None:
            return None
        reply = await self._peers.reply_to(
            ChunkRequest(member, content.key, common_name(content.key.text), _FIRST_BYTE)
        )
        return None if reply.chunks is None else chunk_count(content.size, self._chunk_size) - reply.chunks.bit_count()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _may_fail_over(content: Content, demand: Demand) -> bool:
    return content.stat.ranged and demand.block is None and not demand.is_background()


@dataclass(slots=True)
class _CountingSink:
    """Passes on the bytes that a thread writes to `sink`, and counts them for the `failover`."""

    sink: Sink
    failover: Failover
    loop: asyncio.AbstractEventLoop
    has_received: bool = False
    is_writing: bool = False

    def write(self, data: bytes | memoryview) -> None:
        self.is_writing = True
        self.sink.write(data)
        self.has_received = True
        self.is_writing = False
        self.loop.call_soon_threadsafe(self.failover.count, len(data))

    def expect_checksum(self, checksum: bytes) -> None:
        self.sink.expect_checksum(checksum)


class _JudgedCandidate:
    """A request to upstream that is aborted if upstream turns out to be too slow.

    An error from upstream is raised as SourceUnavailable, so that the caller goes back to the peers.
    """

    def __init__(self, attempt: Candidate, failover: Failover) -> None:
        self.kind = attempt.kind
        self.name = attempt.name
        self.trusted = attempt.trusted
        self._attempt = attempt
        self._failover = failover
        self._judged_at = _now()  # The wait for a bandwidth limit counts too.
        self._judged_bytes = failover.received
        self._timer: asyncio.TimerHandle | None = None

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Fetch `span` from upstream into `sink`.

        Raises SourceUnavailable if upstream fails or is too slow, or if the failover allows no further request now.
        """
        failover = self._failover
        if not failover.allows_request:
            raise SourceUnavailable("was not asked, because it is not known to be faster than peers")
        counting = _CountingSink(sink, failover, asyncio.get_running_loop())
        failover.begin()
        try:
            async with asyncio.timeout(None) as limit:
                self._timer = counting.loop.call_later(JUDGE_SECONDS, self._check, counting, limit)
                await self._attempt.fetch(span, counting)
            self._judge()
        except (PeerdError, TimeoutError) as error:
            failover.close()
            raise SourceUnavailable(str(error) or "is not faster than peers") from None
        finally:
            failover.end()
            if self._timer is not None:
                self._timer.cancel()

    def _check(self, sink: _CountingSink, limit: asyncio.Timeout) -> None:
        if sink.is_writing:  # The transfer is waiting for this node or its client, not for upstream.
            self._begin_interval()
        elif sink.has_received:
            self._judge()
        else:
            self._failover.close()
        sink.has_received = False
        if self._failover.has_ended:
            limit.reschedule(0)
        else:
            self._timer = sink.loop.call_later(JUDGE_SECONDS, self._check, sink, limit)

    def _judge(self) -> None:
        self._failover.judge(self._failover.received - self._judged_bytes, _now() - self._judged_at)
        self._begin_interval()

    def _begin_interval(self) -> None:
        self._judged_at = _now()
        self._judged_bytes = self._failover.received
