"""Runs: one request fetches several chunks, and each of them is checked and cached on its own."""

import asyncio
import errno
import threading
import time
from contextlib import aclosing
from pathlib import Path

import pytest

from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Demand, Sink, SourceKind
from app.download.bandwidth_limit import OVERDRAFT_SECONDS, BandwidthLimit, BandwidthLimits, OwnSchedule
from app.download.fetch import REFUSALS_MAX
from app.download.fill import Fill
from app.download.range_sizes import FETCHES, SIGNED_FETCHES, shard_of
from app.errors import RangesUnsupported, SourceUnavailable, TooManyConnections, UpstreamUnavailable
from tests.content.core import (
    CHUNK,
    SIGNED,
    Behaviour,
    FakeSource,
    InRuns,
    RunningCore,
    good,
    no_file_left_open,
    pattern,
    read,
    running_core,
)
from tests.content.faults import honest, honest_and_dies, rotten, short
from tests.support.waiting import hold_until, until

DATA = pattern(200 * CHUNK + 100)


LENGTH = 13
"""Of a run of DATA."""


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.fetch.CHECK_SECONDS", 0.02)


def lengths(source: FakeSource) -> list[int]:
    return [len(span.chunks(CHUNK)) for _, span in source.fetched]


@pytest.mark.parametrize(("mib", "chunks"), [(1, 1), (127, 1), (128, 2), (256, 4), (1000, 8), (1 << 20, 16)])
def test_pieces_grow_with_the_blob(mib: int, chunks: int) -> None:
    assert shard_of(3 * chunks, mib << 20, 1 << 20) == shard_of(4 * chunks - 1, mib << 20, 1 << 20)
    assert shard_of(3 * chunks, mib << 20, 1 << 20) == range(3 * chunks, 4 * chunks)


async def test_whole_file_is_fetched_once_with_few_requests(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        assert await core.read(content, entry) == DATA
        await core.assert_nothing_is_left_behind()
        assert entry.verified
    assert core.counts.received[SourceKind.UPSTREAM] == len(DATA)
    assert len(upstream.fetched) == FETCHES


@pytest.mark.parametrize(("chunks", "expected"), [(2, [2]), (5, [5]), (8, [8]), (12, [4, 4, 4])])
async def test_small_blob_is_one_request(tmp_path: Path, chunks: int, expected: list[int]) -> None:
    data = DATA[: chunks * CHUNK]
    upstream = FakeSource(data)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        assert await core.read(*core.content(data, digest=Digest.of(data))) == data
    assert lengths(upstream) == expected


async def test_clients_that_begin_within_a_run_and_leave_early_cause_no_second_copy(tmp_path: Path) -> None:
    """Like containerd 2.x, each requests all the rest of the file, and reads only its own part."""
    part_bytes = 10 * CHUNK
    starts = range(0, len(DATA), part_bytes)
    upstream = FakeSource(DATA, gate=asyncio.Event())

    async def read_part(start: int) -> bytes:
        got = b""
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices(ByteRange(start, len(DATA)))) as slices:
                async for one in slices:
                    got += one.read()
                    if len(got) >= part_bytes:
                        break
        return got[:part_bytes]

    async with running_core(tmp_path, [InRuns(upstream)], quota=10_000 * CHUNK) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        first = asyncio.create_task(read_part(starts[0]))
        await until(lambda: upstream.fetched)
        later = asyncio.gather(*map(read_part, starts[1:]))
        await until(lambda: len(core.downloader.cursors.of(entry)) == len(starts))
        upstream.gate.set()
        parts = [await first, *await later]
        await core.assert_nothing_is_left_behind()
    assert b"".join(parts) == DATA
    assert sum(len(span) for _, span in upstream.fetched) == len(DATA)


async def test_all_requests_for_a_signed_url_are_sent_at_the_start(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, gate=asyncio.Event())
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        reading = asyncio.create_task(core.read(*core.content(DATA, location=SIGNED)))
        await until(lambda: sum(lengths(upstream)) >= 201)
        upstream.gate.set()
        assert await reading == DATA
    assert len(upstream.fetched) == SIGNED_FETCHES


async def test_signed_url_that_is_larger_than_the_cache_takes_one_response(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)], quota=32 * CHUNK) as core:
        with core.reader.reading(*core.content(DATA, location=SIGNED)) as reading:
            assert await read(reading, slowly=True) == DATA
        await core.assert_nothing_is_left_behind()
    assert lengths(upstream) == [201]


def crawls(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    for position in range(span.start, min(span.stop, span.start + 2000)):
        sink.write(data[position : position + 1])
        time.sleep(0.01)


@pytest.mark.usefixtures("impatient")
async def test_rest_of_a_crawling_connection_moves_to_another(tmp_path: Path) -> None:
    data = pattern(1 << 20)
    upstream = FakeSource(data, [Behaviour(crawls)])
    async with running_core(tmp_path, [upstream], chunk_size=len(data), quota=8 << 20) as core:
        reading = asyncio.create_task(core.read(*core.content(data)))
        await until(lambda: upstream.fetched)
        upstream.behaviours = [Behaviour(good)]
        assert await reading == data
        await core.assert_nothing_is_left_behind()
    assert core.counts.received[SourceKind.UPSTREAM] == len(data), "it continues at the same byte"


@pytest.mark.usefixtures("impatient")
async def test_run_ends_when_its_clients_have_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.fetch.IDLE_SECONDS", 0.05)
    async with running_core(tmp_path, [InRuns(FakeSource(DATA, [Behaviour(crawls)]))]) as core:
        content, entry = core.content(DATA)
        await core.downloader.join(content, entry, 0, Demand(awaited=True, until=100)).ended()
        await core.assert_nothing_is_left_behind()
        assert not entry.present


@pytest.mark.usefixtures("impatient")
async def test_client_does_not_wait_for_a_distant_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.range_fetch.NEAR_SECONDS", 0.1)
    upstream = FakeSource(DATA, [Behaviour(crawls)])
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        content, entry = core.content(DATA)
        core.downloader.join(content, entry, 0, Demand(awaited=False, until=100))
        await asyncio.sleep(0)
        upstream.behaviours = [Behaviour(good)]
        assert await core.read(content, entry, ByteRange(9 * CHUNK, 10 * CHUNK)) == DATA[9 * CHUNK : 10 * CHUNK]
        assert entry.bits & 0xFF == 0


async def test_server_that_allows_one_connection(tmp_path: Path) -> None:
    connection = threading.Lock()

    def one_at_a_time(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        if not connection.acquire(blocking=False):
            raise TooManyConnections("503")
        try:
            good(behaviour, data, span, sink)
        finally:
            connection.release()

    upstream = FakeSource(DATA, [Behaviour(one_at_a_time)])
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        assert await core.read(*core.content(DATA)) == DATA
        await core.assert_nothing_is_left_behind()


@pytest.mark.parametrize("setting", ["CAP_SECONDS", "WAIT_SECONDS"], ids=["refused often", "waited long"])
async def test_client_beyond_the_connections_of_a_host_gets_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    def refuses(*_: object) -> None:
        raise TooManyConnections("503")

    monkeypatch.setattr(f"app.download.host_queues.{setting}", 0.002)
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)], quota=32 * CHUNK) as core:
        with core.reader.reading(*core.content(DATA, location=SIGNED)) as slow:
            async with aclosing(slow.slices()) as slices:
                await anext(slices)
                upstream.behaviours = 3 * [Behaviour(refuses)]
                with pytest.raises(UpstreamUnavailable) as refused:
                    await core.read(*core.content(b"small", digest=Digest.of(b"small")))
    assert refused.value.retry_after_seconds
    assert len(upstream.fetched) <= 1 + REFUSALS_MAX


@pytest.mark.parametrize(("quota", "longest"), [(10_000, LENGTH), (1024, 2), (64, 1)])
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
        limits = BandwidthLimits(BandwidthLimit(rate, OwnSchedule(), tasks), BandwidthLimit(None, OwnSchedule(), tasks))
        async with running_core(tmp_path, [InRuns(upstream)], limits=limits, quota=10_000 * CHUNK) as core:
            await core.read(*core.content(DATA), ByteRange(0, 40 * CHUNK))
    assert max(lengths(upstream)) == 3


async def after_one_run(core: RunningCore):
    """Return content of which the chunks before chunk 5 are cached."""
    content, entry = core.content(DATA)
    await core.downloader.fetch_ended(core.downloader.join(content, entry, 0, Demand(awaited=True, until=5)))
    return content, entry


async def test_chunks_can_be_read_before_their_run_ends(tmp_path: Path) -> None:
    may_end = threading.Event()

    def pauses(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        honest(behaviour, data, ByteRange(span.start, span.start + 2 * CHUNK), sink)
        hold_until(may_end)

    peer = FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [InRuns(peer)]) as core:
        content, entry = await after_one_run(core)
        peer.behaviours = [Behaviour(pauses)]
        core.downloader.join(content, entry, 5, Demand(awaited=True, until=100))
        await asyncio.sleep(0)
        assert await core.read(content, entry, ByteRange(5 * CHUNK, 7 * CHUNK)) == DATA[5 * CHUNK : 7 * CHUNK]
        assert core.downloader.promise_to_peer(entry, 4 + LENGTH)
        may_end.set()
        await core.assert_nothing_is_left_behind()


@pytest.mark.parametrize("fault", [rotten, honest_and_dies])
async def test_run_that_fails_keeps_only_its_correct_chunks(tmp_path: Path, fault) -> None:
    peer = FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [InRuns(peer), FakeSource(DATA)]) as core:
        content, entry = await after_one_run(core)
        peer.behaviours = [Behaviour(fault, right=3 * CHUNK + 10)]
        await core.downloader.fetch_ended(core.downloader.join(content, entry, 5, Demand(awaited=True, until=100)))
        assert entry.bits == (1 << 8) - 1
        assert core.counts.corrupt[SourceKind.PEER] == (fault is rotten)
        assert core.counts.received[SourceKind.UPSTREAM] == 0
        await core.assert_nothing_is_left_behind()
        assert await core.read(content, entry) == DATA


async def test_client_that_waits_for_a_chunk_of_a_short_run_gets_it(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        content, entry = await after_one_run(core)
        upstream.behaviours, upstream.gate = [Behaviour(short, right=CHUNK + 10), Behaviour(good)], asyncio.Event()
        core.downloader.join(content, entry, 5, Demand(awaited=True, until=100))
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
        content, entry = await after_one_run(core)
        monkeypatch.setattr("app.download.downloader.Fill", fails_at_chunk_8)
        await core.downloader.fetch_ended(core.downloader.join(content, entry, 5, Demand(awaited=True, until=100)))
        assert entry.bits == (1 << 8) - 1
        await core.assert_nothing_is_left_behind()


async def test_run_gives_up_a_distant_chunk_that_another_node_will_fetch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("app.download.range_fetch.NEAR_SECONDS", 0.0)
    async with running_core(tmp_path, [InRuns(FakeSource(DATA, gate=asyncio.Event()))]) as core:
        content, entry = core.content(DATA)
        core.downloader.join(content, entry, 0, Demand(awaited=False, until=100))
        await asyncio.sleep(0)
        assert [core.downloader.promise_to_peer(entry, index, awaited=True) for index in (1, 9)] == [True, False]
        assert core.downloader.pending(entry) == (1 << 9) - 1


@pytest.mark.usefixtures("impatient")
async def test_client_gets_a_chunk_that_a_stream_skipped_for_a_peer_that_fails(tmp_path: Path) -> None:
    may_fail, may_pass = threading.Event(), threading.Event()

    def fails_later(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        sink.expect_checksum(bytes(32))
        hold_until(may_fail)
        raise SourceUnavailable("gone")

    def pauses_in_chunk_1(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        if not span.covers(len(data)):
            raise RangesUnsupported("responds with the whole file")
        good(behaviour, data, ByteRange(0, CHUNK + 10), sink)
        may_fail.set()
        hold_until(may_pass)
        good(behaviour, data, ByteRange(CHUNK + 10, len(data)), sink)

    peer = FakeSource(DATA, [Behaviour(fails_later)], kind=SourceKind.PEER)
    upstream = FakeSource(DATA, [Behaviour(pauses_in_chunk_1)])
    async with running_core(tmp_path, [peer, upstream]) as core, asyncio.timeout(20):
        content, entry = core.content(DATA)
        second = asyncio.create_task(core.read(content, entry, ByteRange(CHUNK, 2 * CHUNK)))
        await until(lambda: core.downloader.has_source(entry, 1))
        peer.behaviours = []
        assert await core.read(content, entry, ByteRange(0, CHUNK)) == DATA[:CHUNK]
        await until(lambda: len(core.downloader._fetches[entry]) <= 1)
        may_pass.set()
        assert await second == DATA[CHUNK : 2 * CHUNK]


async def test_run_that_is_ended_leaves_no_file_open(tmp_path: Path) -> None:
    class Grouped(FakeSource):
        """Waits in a TaskGroup, like a request to a peer."""

        kind, name, trusted = SourceKind.PEER, "peer", False

        def candidates(self, content, chunk):
            yield self

        async def fetch(self, span: ByteRange, sink: Sink) -> None:
            async with asyncio.TaskGroup() as _group:
                await asyncio.Event().wait()

    async with running_core(tmp_path, [Grouped(DATA, kind=SourceKind.PEER)]) as core:
        content, entry = core.content(DATA)
        with no_file_left_open():
            core.downloader.join(content, entry, 0)
            await asyncio.sleep(0)
            core.downloader._fetches[entry][0].end()
            await core.settled()
