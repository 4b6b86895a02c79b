"""Fetches one or more consecutive chunks from one peer, and aborts the request if the peer stalls or is slow.

`policy.transfer_watch` decides whether a peer is slow. The request to a slow peer is aborted only if another peer has
the chunk, or if this node switches to upstream (`policy.failover`). The slow peer then counts as busy. The incomplete
chunk is fetched again from its beginning, because only a whole chunk can be compared with its checksum.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from app.cache import advertised
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.source import PeerCandidate, RangeSink, Sink, SourceKind
from app.errors import SourceUnavailable
from app.swarm.client.peer_client import ChunkRequest, Declined, ProgressSink
from app.swarm.client.peers import Peers
from app.swarm.policy import Reply, ReplyKind
from app.swarm.policy.transfer_watch import CHECK_SECONDS, RequestState, TransferWatch, first_check_seconds
from peerd_gossip import key_hash


@dataclass(slots=True)
class MemberCandidate(PeerCandidate):
    """A peer that may have the chunk, or the chunk's owner, which may grant a lease instead.

    Attributes:
        another: returns a peer to switch to if this peer is slow, or None.
        delay: the seconds to wait before the request.
        range_stop: the chunk index (exclusive) up to which the request may include later chunks. With 0, the request is
            for one chunk only.
        check_failover: is called while the peer is sending, and returns whether to switch to upstream. Its argument
            says whether this node itself is slowing the transfer down.
        reply: after a failed `fetch`, the reason why the peer did not send the chunk.
    """

    peers: Peers
    request: ChunkRequest
    another: Callable[[], str | None] = lambda: None
    delay: float = 0.0
    range_stop: int = 0
    check_failover: Callable[[bool], bool] = lambda _is_hindered: False
    reply: Reply = field(default_factory=Reply)
    _was_from_memory: bool = False
    _watch: TransferWatch | None = None
    _chunks: int = 0
    _arrived: int = 0
    _counted: int = 0
    _timer: asyncio.TimerHandle | None = None

    kind = SourceKind.PEER
    trusted = False  # A chunk from a peer is used only after its checksum has been verified.

    @property
    def name(self) -> str:
        """The name of the peer."""
        return self.request.member.name

    def is_verified(self) -> bool:
        """Return whether the peer advertises the whole blob as verified against its digest."""
        holders = self.peers.gossip.holders(key_hash(advertised.whole(ContentKey(self.request.content))))
        return any(member.name == self.name for member in holders)

    def was_from_memory(self) -> bool:
        """Return whether the peer has reported that the bytes which it sent were never on a disk."""
        return self._was_from_memory

    def is_relaying(self) -> bool:
        """Return whether the peer is probably silent only because it is still waiting for upstream.

        That is assumed if no node is known to have the chunk. The result is False once the peer has begun to send, or
        has been silent for longer than `request.wait_seconds`.
        """
        if self._watch is not None and (self._arrived or self._watch.silent > self.request.wait_seconds):
            return False
        whole = key_hash(advertised.whole(ContentKey(self.request.content)))
        holders = self.peers.bitfields.holders(self.request.content, self.request.index)
        return not (holders or self.peers.gossip.holders(whole))

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Write `span` to `sink`, and further chunks if `range_stop` and the sink allow that.

        Raises SourceError if the peer declines, fails or is too slow.
        """
        if self.delay:
            await asyncio.sleep(self.delay)
        if self.range_stop and isinstance(sink, RangeSink):
            span = sink.extend(self.range_stop)
        progress_sink = ProgressSink(sink)
        try:
            async with asyncio.timeout(None) as limit:
                self._check_after(
                    first_check_seconds(self._usual_seconds(), self.request.response_seconds), progress_sink, limit
                )
                await self.peers.ask(self.request, span, progress_sink)
            self._was_from_memory = progress_sink.is_from_memory
        except Declined as declined:
            self.reply = declined.reply
            raise
        except TimeoutError:
            raise SourceUnavailable("is slow" if self.reply.kind is ReplyKind.BUSY else "sent no data") from None
        finally:
            self._count(progress_sink.received)
            if self._timer is not None:
                self._timer.cancel()

    def _usual_seconds(self) -> float | None:
        return self.peers.ranking.usual_seconds(len(self.request.chunk))

    def _check_after(self, seconds: float, progress_sink: ProgressSink, limit: asyncio.Timeout) -> None:
        """Schedule the next check of the transfer.

        This uses a timer, because a task that wakes up for each check would cost as much as the request itself.
        """
        due_at = time.perf_counter() + seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check, progress_sink, limit, due_at)

    def _check(self, progress_sink: ProgressSink, limit: asyncio.Timeout, due_at: float) -> None:
        if (late := (now := time.perf_counter()) - due_at) > CHECK_SECONDS:
            self.peers.delays.add(late)
        if progress_sink.has_headers and self._leaves_for_failover(
            progress_sink, is_hindered=progress_sink.is_writing or late > CHECK_SECONDS
        ):
            self.reply = Reply(ReplyKind.BUSY)
            limit.reschedule(0)
        elif (
            progress_sink.began and not progress_sink.is_writing and self._must_end(progress_sink, now)
        ):  # While the sink blocks, this node does not read, so the peer is not to blame.
            limit.reschedule(0)
        else:
            self._check_after(CHECK_SECONDS if self._watch is None else self._watch.interval, progress_sink, limit)

    def _count(self, arrived: int) -> None:
        if arrived > self._counted:
            self.peers.download_rate.received(arrived - self._counted)
            self._counted = arrived

    def _leaves_for_failover(self, progress_sink: ProgressSink, *, is_hindered: bool) -> bool:
        self._count(progress_sink.received + progress_sink.pending())
        return self.check_failover(is_hindered)

    def _must_end(self, progress_sink: ProgressSink, now: float) -> bool:
        """Return whether to abort the request: the peer has stalled, or it is slow and another peer has the chunk."""
        self._note_pace(progress_sink, now)
        watch = self._watch_of_chunk(progress_sink, now)
        received = self._arrived - self._chunks * watch.size if progress_sink.has_headers else None
        hold_seconds = self.request.wait_seconds if received is None else 0.0
        state = watch.check(received, now, self.peers.delays.timeout(), hold_seconds)
        # Set the reply now, so that it has the silence even if the connection fails before the next check.
        self.reply = Reply(ReplyKind.FAILED, silent_seconds=watch.silent)
        match state:
            case RequestState.ON_TIME:
                return False
            case RequestState.STALLED:
                self.peers.ranking.silent(self.request.member)
                self.peers.bitfields.forget(self.request.content, self.name)
                return True
            case RequestState.SLOW if self.peers.delays.is_starved():
                return False  # This node may be the slow one, and a switch would cost it more CPU time.
            case RequestState.SLOW:
                # A peer that is still waiting for the chunk itself is not ranked as slow.
                if not (hold_seconds and self._has_lacked_chunk()):
                    self.peers.ranking.lags(self.request.member, received or 0, watch.waited)
                return self._leave_for_another(watch)

    def _note_pace(self, progress_sink: ProgressSink, now: float) -> None:
        before = self._arrived
        self._arrived = progress_sink.received + progress_sink.pending()
        if 0 < before < self._arrived:
            self.peers.delays.sending(self.name, (now - progress_sink.began) * (1 << 20) / self._arrived)

    def _watch_of_chunk(self, progress_sink: ProgressSink, now: float) -> TransferWatch:
        """Return the `TransferWatch` of the chunk that is arriving now. Each chunk is timed separately."""
        size = len(self.request.chunk)
        chunks = progress_sink.received // size
        if self._watch is None or chunks > self._chunks:
            self._watch = TransferWatch(
                size, self._usual_seconds(), now if chunks else progress_sink.began, self.request.response_seconds
            )
        self._chunks = chunks
        return self._watch

    def _has_lacked_chunk(self) -> bool:
        return self.name in self.peers.bitfields.lacking(self.request.content, self.request.index)

    def _leave_for_another(self, watch: TransferWatch) -> bool:
        other = self.another()
        if other is None:
            return False
        self.peers.metrics.hedged.inc()
        self.reply = Reply(ReplyKind.BUSY, [other], silent_seconds=watch.silent)
        return True
