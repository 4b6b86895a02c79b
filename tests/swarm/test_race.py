"""Tests of `race`: a slow node, and a second one that is asked in addition."""

import asyncio
import contextlib
import gc
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Self, cast

import pytest

from app.cache.hashing import checksum_of
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.source import Abandoned
from app.errors import SourceLied, SourceUnavailable
from app.swarm.client.peer_client import Lane
from app.swarm.client.peers import ChunkRequest, Peers
from app.swarm.client.race import Race
from app.swarm.policy import Delays
from peerd_gossip import Member
from tests.swarm.members import member

DATA = bytes(range(256)) * 4
CHUNK = ByteRange(1024, 2048)
FIRST_HALF, SECOND_HALF = DATA[:512], DATA[512:]

Script = Callable[[Lane], Awaitable[None]]


def request(name: str) -> ChunkRequest:
    return ChunkRequest(member(name), ContentKey("url:test"), "content", CHUNK)


@dataclass
class Sink:
    """Collects the received data."""

    data: bytearray = field(default_factory=bytearray)
    checksums: list[bytes] = field(default_factory=list)

    def expect_checksum(self, sha256: bytes) -> None:
        self.checksums.append(sha256)

    def write(self, data: bytes | memoryview) -> None:
        self.data += data


@dataclass
class Cluster:
    """Nodes that answer by script, and the calls about them.

    The first one is asked, and the others are available for hedged requests.
    """

    scripts: dict[str, Script]
    usual: float | None = 0.01
    spans: dict[str, ByteRange] = field(default_factory=dict)
    lagging: set[str] = field(default_factory=set)
    aborted: list[str] = field(default_factory=list)
    blamed: list[str] = field(default_factory=list)
    hedges: int = 0
    delays: Delays = field(default_factory=lambda: Delays(lambda: 0.0))

    async def ask(self, asked: ChunkRequest, span: ByteRange, lane: Lane) -> None:
        self.spans[asked.member.name] = span
        lane.begin()
        await self.scripts[asked.member.name](lane)

    @property
    def ranking(self) -> Self:
        return self

    def usual_seconds(self, _size: int) -> float | None:
        return self.usual

    def lags(self, slow: Member, _size: int, _seconds: float) -> None:
        self.lagging.add(slow.name)

    def stalled(self, asked: ChunkRequest) -> None:
        self.aborted.append(asked.member.name)

    def sent_false_data(self, asked: ChunkRequest) -> None:
        self.blamed.append(asked.member.name)

    def hedged(self) -> None:
        self.hedges += 1

    def another(self) -> ChunkRequest | None:
        others = [name for name in list(self.scripts)[1:] if name not in self.spans]
        return request(others[0]) if others else None

    async def race(self, span: ByteRange = CHUNK) -> Sink:
        sink = Sink()
        async with asyncio.timeout(20):
            await self.run(span, sink)
        return sink

    async def run(self, span: ByteRange, sink: Sink) -> None:
        await Race(cast("Peers", self), request(next(iter(self.scripts))), self.another, span, sink).run()


def sends(*pieces: bytes, of: bytes = DATA, then: Script | None = None) -> Script:
    async def script(lane: Lane) -> None:
        lane.expect_checksum(checksum_of(of))
        for piece in pieces:
            lane.count_received(len(piece))
            lane.write(piece)
        if then is not None:
            await then(lane)

    return script


async def hangs(_lane: Lane) -> None:
    await asyncio.Event().wait()


async def fails(_lane: Lane) -> None:
    raise SourceUnavailable("refused")


async def test_a_fast_node_is_not_hedged() -> None:
    cluster = Cluster({"a": sends(DATA), "b": sends(DATA)})
    assert (await cluster.race()).data == DATA
    assert cluster.hedges == 0


async def test_the_second_node_continues_at_the_same_byte() -> None:
    cluster = Cluster({"a": sends(FIRST_HALF, then=hangs), "b": sends(DATA)})
    sink = await cluster.race()
    assert sink.data == DATA, "half from each node"
    assert set(sink.checksums) == {checksum_of(DATA)}
    assert (cluster.hedges, cluster.lagging, cluster.aborted) == (1, {"a"}, [])


async def test_a_run_ends_at_a_slow_chunk_if_another_node_has_the_blob() -> None:
    async def into_the_second_chunk(lane: Lane) -> None:
        for _ in range(3):
            lane.expect_checksum(checksum_of(DATA))
        lane.count_received(len(DATA + FIRST_HALF))
        lane.write(DATA + FIRST_HALF)
        await hangs(lane)

    cluster = Cluster({"a": into_the_second_chunk, "b": sends(DATA)})
    sink = await cluster.race(ByteRange(CHUNK.start, CHUNK.start + 3 * len(CHUNK)))
    assert sink.data == DATA + FIRST_HALF
    assert "b" not in cluster.spans
    assert (cluster.lagging, cluster.aborted) == ({"a"}, [])


async def test_the_first_node_is_blamed_if_the_chunk_from_both_is_wrong() -> None:
    class Checking(Sink):
        def write(self, data: bytes | memoryview) -> None:
            super().write(data)
            if len(self.data) == len(DATA) and checksum_of(self.data) != self.checksums[0]:
                raise SourceLied("wrong checksum")

    cluster = Cluster({"a": sends(bytes(512), then=hangs), "b": sends(DATA)})
    with pytest.raises(SourceLied):
        await cluster.run(CHUNK, Checking())
    assert cluster.blamed == ["a"]


async def test_a_request_can_begin_within_a_chunk() -> None:
    cluster = Cluster({"a": hangs, "b": sends(DATA)})
    sink = await cluster.race(ByteRange(CHUNK.start + 512, CHUNK.stop))
    assert sink.data == SECOND_HALF
    assert cluster.spans["b"] == CHUNK, "the checksum covers the whole chunk"


async def test_an_abandoned_request_cannot_write_any_more() -> None:
    late: list[Lane] = []

    async def remembers(lane: Lane) -> None:
        late.append(lane)
        await hangs(lane)

    cluster = Cluster({"a": remembers, "b": sends(DATA)})
    sink = await cluster.race()
    with pytest.raises(Abandoned):
        late[0].write(b"too late")
    assert sink.data == DATA


async def test_the_second_request_is_dropped_if_the_first_finishes_earlier() -> None:
    second_asked = asyncio.Event()

    async def waits(lane: Lane) -> None:
        await second_asked.wait()
        lane.write(SECOND_HALF)

    async def asked(lane: Lane) -> None:
        second_asked.set()
        await hangs(lane)

    cluster = Cluster({"a": sends(FIRST_HALF, then=waits), "b": asked})
    assert (await cluster.race()).data == DATA
    assert cluster.hedges == 1


async def test_a_third_node_is_asked_if_the_second_sends_false_data() -> None:
    cluster = Cluster({"a": hangs, "b": sends(b"x" * 1024), "c": sends(DATA)})
    assert (await cluster.race()).data == DATA
    assert cluster.blamed == ["b"]


async def test_bytes_of_different_versions_are_not_mixed() -> None:
    other = bytes(1024)
    cluster = Cluster({"a": sends(FIRST_HALF, then=hangs), "b": sends(other, of=other)})
    with pytest.raises(SourceUnavailable, match="sent different checksums"):
        await cluster.race()


async def test_a_stalled_node_is_dropped_even_without_another() -> None:
    cluster = Cluster({"a": hangs})
    with pytest.raises(SourceUnavailable, match="sent no data"):
        await cluster.race()
    assert cluster.aborted == ["a"]


async def test_the_second_node_continues_if_the_first_fails() -> None:
    asked = asyncio.Event()

    async def fails_later(lane: Lane) -> None:
        await asked.wait()
        await fails(lane)

    async def second(lane: Lane) -> None:
        asked.set()
        await asyncio.sleep(0)
        await sends(DATA)(lane)

    cluster = Cluster({"a": fails_later, "b": second})
    assert (await cluster.race()).data == DATA


async def test_the_first_error_is_reported_if_all_fail() -> None:
    with pytest.raises(SourceUnavailable, match="refused"):
        await Cluster({"a": fails, "b": sends(DATA)}).race()


async def test_a_cancelled_race_leaves_no_tasks() -> None:
    before = asyncio.all_tasks()
    cluster = Cluster({"a": sends(FIRST_HALF, then=hangs), "b": hangs})
    race = asyncio.create_task(cluster.race())
    while not cluster.hedges:
        await asyncio.sleep(0.01)
    race.cancel()
    await asyncio.wait([race])
    assert asyncio.all_tasks() == before


@pytest.mark.parametrize(
    "scripts",
    [
        {"a": sends(FIRST_HALF, then=hangs), "b": sends(DATA)},
        {"a": hangs},
        {"a": fails},
        {"a": sends(FIRST_HALF, then=hangs), "b": fails},
        {"a": hangs, "b": sends(b"x" * 1024)},
    ],
    ids=["overtaken", "stalled", "failed", "both fail", "false data"],
)
async def test_no_reference_to_the_sink_remains_after_a_race(scripts: dict[str, Script]) -> None:
    """A sink holds an open file, which must be closed at once and not by the garbage collector."""
    cluster, sink = Cluster(scripts), Sink()
    held = weakref.ref(sink)
    gc.collect()
    gc.disable()
    try:
        with contextlib.suppress(SourceUnavailable):
            await cluster.run(CHUNK, sink)
        del sink
        # The thread that wrote the rest drops its reference shortly after it has finished.
        async with asyncio.timeout(10):
            while held() is not None:
                await asyncio.sleep(0.001)
    finally:
        gc.enable()
