"""Runs: one request fetches several chunks, and each of them is checked and cached on its own."""

import asyncio
import errno
import threading
from pathlib import Path

import pytest

from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Sink, SourceKind
from app.fetching.fill import Fill
from app.fetching.limit import OVERDRAFT_SECONDS, Limit, Limits, OwnSchedule
from app.fetching.runs import CHUNKS_MAX, RUN_SECONDS, SHORT_SECONDS, InRuns, Length
from tests.content.core import CHUNK, Behaviour, FakeSource, RunningCore, good, pattern, running_core
from tests.content.faults import honest, honest_and_dies, rotten, short

DATA = pattern(200 * CHUNK + 100)


@pytest.fixture(autouse=True)
def fast_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every run arrives in time, however busy the machine is."""
    monkeypatch.setattr("app.fetching.runs.RUN_SECONDS", 1e6)


def lengths(source: FakeSource) -> list[int]:
    return [len(span.chunks(CHUNK)) for _, span in source.fetched]


@pytest.mark.parametrize(
    ("chunks", "seconds", "expected"),
    [(1, 0.0, 4), (4, 0.01, 16), (16, 0.01, 16), (16, 2 * RUN_SECONDS, 8), (1, RUN_SECONDS / 1.9, 1), (16, 60.0, 1)],
)
def test_runs_grow_gradually_and_take_a_limited_time(
    monkeypatch: pytest.MonkeyPatch, chunks: int, seconds: float, expected: int
) -> None:
    monkeypatch.undo()
    length = Length()
    length.adjust(chunks, chunks, began=0.0, now=seconds)
    assert length.chunks == expected


def test_runs_stay_short_for_a_while_after_a_source_sent_a_short_one() -> None:
    length, lengths = Length(), []
    for requested, now in ((4, 0.0), (1, SHORT_SECONDS / 2), (1, SHORT_SECONDS)):
        length.adjust(requested, 1, began=now, now=now)
        lengths.append(length.chunks)
    assert lengths == [1, 1, 4]


async def test_whole_file_is_fetched_once_with_few_requests(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        assert await core.read(content, entry) == DATA
        await core.assert_nothing_is_left_behind()
        assert entry.verified
    assert core.counts.received[SourceKind.UPSTREAM] == len(DATA)
    assert len(upstream.fetched) < 201 / 3
    assert max(lengths(upstream)) <= CHUNKS_MAX


@pytest.mark.parametrize(("quota", "longest"), [(10_000, CHUNKS_MAX), (1024, 2), (64, 1)])
async def test_runs_for_a_range_end_with_it_and_leave_room_for_other_clients(
    tmp_path: Path, quota: int, longest: int
) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)], quota=quota * CHUNK) as core:
        await core.read(*core.content(DATA), ByteRange(10 * CHUNK, 190 * CHUNK - 1))
        await core.settled()
    assert sorted(index for _, span in upstream.fetched for index in span.chunks(CHUNK)) == list(range(10, 190))
    assert max(lengths(upstream)) == longest


async def test_prefetching_for_scattered_reads_keeps_single_chunks(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)], prefetch=True) as core:
        content, entry = core.content(DATA)
        await core.read(content, entry, ByteRange(5, 10))
        await core.settled()
        assert entry.whole
    assert set(lengths(upstream)) == {1}


async def test_run_overdraws_a_limit_only_briefly(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with Tasks() as tasks:
        rate = int(2.5 * CHUNK / OVERDRAFT_SECONDS)
        limits = Limits(Limit(rate, OwnSchedule(), tasks), Limit(None, OwnSchedule(), tasks))
        async with running_core(tmp_path, [InRuns(upstream)], limits=limits, quota=10_000 * CHUNK) as core:
            await core.read(*core.content(DATA), ByteRange(0, 40 * CHUNK))
    assert max(lengths(upstream)) == 3


async def after_two_runs(core: RunningCore):
    """Return content whose next run has the full length, from chunk 5 on."""
    content, entry = core.content(DATA)
    for index in (0, 1):
        await core.flights.run_ended(core.flights.join(content, entry, index, until=5))
    assert core.flights.run_length(entry) == CHUNKS_MAX
    return content, entry


async def test_chunks_can_be_read_before_their_run_ends(tmp_path: Path) -> None:
    may_end = threading.Event()

    def pauses(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        honest(behaviour, data, ByteRange(span.start, span.start + 2 * CHUNK), sink)
        may_end.wait(20)

    peer = FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [InRuns(peer)]) as core:
        content, entry = await after_two_runs(core)
        peer.behaviours = [Behaviour(pauses)]
        core.flights.join(content, entry, 5, until=100)
        await asyncio.sleep(0)
        assert await core.read(content, entry, ByteRange(5 * CHUNK, 7 * CHUNK)) == DATA[5 * CHUNK : 7 * CHUNK]
        assert core.flights.promise(entry, 20)
        may_end.set()
        await core.assert_nothing_is_left_behind()


@pytest.mark.parametrize("fault", [rotten, honest_and_dies])
async def test_run_that_fails_keeps_only_its_correct_chunks(tmp_path: Path, fault) -> None:
    peer = FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [InRuns(peer), FakeSource(DATA)]) as core:
        content, entry = await after_two_runs(core)
        peer.behaviours = [Behaviour(fault, right=3 * CHUNK + 10)]
        await core.flights.run_ended(core.flights.join(content, entry, 5, until=100))
        assert entry.bits == (1 << 8) - 1
        assert core.counts.corrupt[SourceKind.PEER] == (fault is rotten)
        assert core.counts.received[SourceKind.UPSTREAM] == 0
        await core.assert_nothing_is_left_behind()
        assert await core.read(content, entry) == DATA


async def test_client_that_waits_for_a_chunk_of_a_short_run_gets_it(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        content, entry = await after_two_runs(core)
        upstream.behaviours, upstream.gate = [Behaviour(short, right=CHUNK + 10), Behaviour(good)], asyncio.Event()
        core.flights.join(content, entry, 5, until=100)
        await asyncio.sleep(0)
        reading = asyncio.create_task(core.read(content, entry, ByteRange(6 * CHUNK, 10 * CHUNK)))
        await asyncio.sleep(0)
        upstream.gate.set()
        assert await reading == DATA[6 * CHUNK : 10 * CHUNK]
        await core.assert_nothing_is_left_behind()


async def test_run_is_shorter_if_no_file_can_be_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails_at_chunk_8(entry: Entry, index: int, *more, **named) -> Fill:
        if index == 8:
            raise OSError(errno.EMFILE, "Too many open files")
        return Fill(entry, index, *more, **named)

    async with running_core(tmp_path, [InRuns(FakeSource(DATA))]) as core:
        content, entry = await after_two_runs(core)
        monkeypatch.setattr("app.fetching.flights.Fill", fails_at_chunk_8)
        await core.flights.run_ended(core.flights.join(content, entry, 5, until=100))
        assert entry.bits == (1 << 8) - 1
        await core.assert_nothing_is_left_behind()
