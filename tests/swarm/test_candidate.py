"""Tests of `candidate`: when the request to a slow or silent node ends."""

import asyncio
import contextlib
import gc
import random
import time
import weakref
from collections.abc import Awaitable, Callable

import pytest

from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.errors import SourceUnavailable
from app.observability.metrics import Metrics
from app.swarm.client import ChunkRequest, MemberCandidate, Peers
from app.swarm.client.peer_client import ProgressSink
from app.swarm.policy import Bitfields, Delays, Ranking, Reply, ReplyKind
from app.swarm.policy.delays import STARVED_SECONDS_MIN
from app.swarm.policy.transfer_watch import SLOW_SECONDS_MIN
from tests.swarm.members import BufferSink, Gossip, members

SIZE = 1 << 20
CHUNK, RUN = ByteRange(0, SIZE), ByteRange(0, 3 * SIZE)
ME, ASKED, OTHER = members(3)

Script = Callable[[ProgressSink], Awaitable[None]]


class Client:
    """The asked node follows a script."""

    def __init__(self, script: Script) -> None:
        self.delays = Delays(lambda: 0.0)
        self._script = script

    async def get_chunk(self, _request: ChunkRequest, _span: ByteRange, progress_sink: ProgressSink) -> Reply:
        progress_sink.began = time.perf_counter()
        await self._script(progress_sink)
        return Reply()


def candidate_of(script: Script, other: str | None = OTHER.name) -> MemberCandidate:
    rng = random.Random(1)
    ranking = Ranking(time.monotonic, rng)
    ranking.sent(OTHER, SIZE, 0.01)
    peers = Peers(Gossip([ME, ASKED, OTHER]), Client(script), ranking, Bitfields(rng), metrics=Metrics(ME.name))
    return MemberCandidate(peers, ChunkRequest(ASKED, ContentKey("url:test"), "content", CHUNK), lambda: other)


def sends(count: int, then: Script | None = None) -> Script:
    async def script(progress_sink: ProgressSink) -> None:
        progress_sink.has_headers = True
        progress_sink.write(0, memoryview(bytes(count)))
        if then is not None:
            await then(progress_sink)

    return script


async def hangs(_lane: ProgressSink) -> None:
    await asyncio.sleep(30)


async def slowly(progress_sink: ProgressSink) -> None:
    for _ in range(16):
        await asyncio.sleep(SLOW_SECONDS_MIN / 4)
        await sends(SIZE // 16)(progress_sink)


async def fails(_lane: ProgressSink) -> None:
    raise SourceUnavailable("refused")


@pytest.mark.parametrize(
    ("script", "span"),
    [(hangs, CHUNK), (sends(SIZE // 2, hangs), CHUNK), (sends(SIZE * 3 // 2, hangs), RUN)],
    ids=["before its response", "within a chunk", "within a run"],
)
async def test_a_slow_node_is_left_for_another(script: Script, span: ByteRange) -> None:
    candidate = candidate_of(script)
    with pytest.raises(SourceUnavailable, match="is slow"):
        await candidate.fetch(span, BufferSink())
    assert (candidate.reply.kind, candidate.reply.alternates) == (ReplyKind.BUSY, [OTHER.name])
    assert candidate.peers.ranking.order([ASKED, OTHER], "content", zone="") == [OTHER, ASKED], "slow is not dead"


async def test_a_slow_node_may_finish_if_no_other_has_the_chunk() -> None:
    sink = BufferSink()
    await candidate_of(slowly, None).fetch(CHUNK, sink)
    assert len(sink.data) == SIZE


async def test_a_starved_node_does_not_leave_a_slow_one() -> None:
    candidate, sink = candidate_of(slowly), BufferSink()
    candidate.peers.delays.starved(STARVED_SECONDS_MIN)
    await candidate.fetch(CHUNK, sink)
    assert len(sink.data) == SIZE


async def test_a_starved_node_still_drops_a_stalled_one() -> None:
    candidate = candidate_of(sends(1, hangs))
    candidate.peers.delays.starved(STARVED_SECONDS_MIN)
    with pytest.raises(SourceUnavailable, match="sent no data"):
        await candidate.fetch(CHUNK, BufferSink())


async def test_a_stalled_node_is_dropped_even_without_another() -> None:
    candidate = candidate_of(sends(1, hangs), None)
    with pytest.raises(SourceUnavailable, match="sent no data"):
        await candidate.fetch(CHUNK, BufferSink())
    assert (candidate.reply.kind, candidate.peers.ranking.failing()) == (ReplyKind.FAILED, {ASKED.name})
    assert candidate.reply.silent_seconds > 0, "the next node shares the deadline"


async def test_a_node_is_not_slow_while_this_one_does_not_read() -> None:
    async def waits_for_the_sink(progress_sink: ProgressSink) -> None:
        progress_sink.is_writing = True
        await asyncio.sleep(4 * SLOW_SECONDS_MIN)

    candidate = candidate_of(sends(1, waits_for_the_sink))
    await candidate.fetch(CHUNK, BufferSink())
    assert not candidate.reply.alternates


@pytest.mark.parametrize("script", [sends(SIZE), sends(1, hangs), fails], ids=["complete", "left", "failed"])
async def test_no_reference_to_the_sink_remains(script: Script) -> None:
    """A sink holds an open file, which must be closed at once and not by the garbage collector."""
    candidate, sink = candidate_of(script), BufferSink()
    held = weakref.ref(sink)
    gc.disable()
    try:
        with contextlib.suppress(SourceUnavailable):
            await candidate.fetch(CHUNK, sink)
        del sink
        await asyncio.sleep(0)
        assert held() is None
    finally:
        gc.enable()
