"""Upstream sends each byte once, and as steadily as its client reads, however little room the cache has."""

import asyncio
import errno
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.cache.capacity import CHUNKS_MIN, DiskSpace
from app.cache.layout import Layout
from app.cache.open_file import DataFile
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.location import Location
from app.content.names import Resolution
from app.content.opening import Opening, OpenResponse, UnreadBody
from app.content.source import Sink, SourceKind
from app.download import digest_verification
from app.download.downloader import IN_MEMORY_CHUNKS
from app.download.fetch_state import FetchState
from app.errors import SourceUnavailable
from tests.content.core import (
    CHUNK,
    SIGNED,
    UPSTREAM,
    Behaviour,
    FakeSource,
    InRuns,
    RunningCore,
    good,
    ignores_ranges,
    pattern,
    running_core,
)
from tests.support.waiting import hold_until, until

DATA = pattern(160 * CHUNK)


def received(core: RunningCore) -> int:
    return core.counts.received[SourceKind.UPSTREAM]


async def until_still(core: RunningCore) -> None:
    """Wait until every run has ended, has paused, or waits for a connection."""
    await asyncio.sleep(0)
    await until(
        lambda: all(
            not run.transfer or run.state is FetchState.PAUSED
            for runs in core.downloader._fetches.values()
            for run in runs
        )
    )


@asynccontextmanager
async def slow_client(
    core: RunningCore, data: bytes, location: Location = UPSTREAM, **named
) -> AsyncIterator[Callable]:
    """Yield a function that reads a number of chunks. The node fetches all that it wants to between two slices."""
    got = bytearray()
    with core.reader.reading(*core.content(data, location=location, **named)) as reading:
        async with aclosing(reading.slices()) as slices:

            async def take(chunks: int) -> None:
                stop = min(len(data), len(got) + chunks * CHUNK)
                while len(got) < stop:
                    got.extend((await anext(slices)).read())
                    await until_still(core)

            yield take
    assert got == data


def take_the_room(core: RunningCore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Layout, "disk", lambda _layout: DiskSpace(1 << 40, -core.cache.used_bytes))
    core.clock.now += 1
    core.cache.make_room(1)
    assert core.cache.limit == CHUNKS_MIN * CHUNK


def refuse_writes(_core: RunningCore, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(DataFile, "write", refuse)


async def test_refused_chunk_is_not_prefetched_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_core(tmp_path, [InRuns(FakeSource(DATA[:CHUNK]))], prefetch=True) as core:
        refuse_writes(core, monkeypatch)
        content, entry = core.content(DATA[:CHUNK])
        with core.reader.reading(content, entry), monkeypatch.context() as waiting:
            waiting.setattr(core.downloader.cursors, "has_room", lambda _: False)  # Other clients have it all.
            await core.read(content, entry)
            await core.downloader.at_rest(entry)
            waiting.undo()
            await core.settled()
    assert received(core) == CHUNK


async def test_chunks_stay_until_they_are_hashed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    may_hash, update = threading.Event(), digest_verification.updated

    def updated_later(*args):
        hold_until(may_hash)
        return update(*args)

    monkeypatch.setattr(digest_verification, "updated", updated_later)
    async with running_core(tmp_path, [InRuns(FakeSource(DATA))], quota=16 * CHUNK) as core:
        reading = asyncio.create_task(core.read(*core.content(DATA, digest=Digest.of(DATA))))
        await asyncio.sleep(0.3)
        used = core.cache.used_bytes
        may_hash.set()
        assert await reading == DATA
        await core.assert_nothing_is_left_behind()
    assert used <= 16 * CHUNK
    assert received(core) == len(DATA)


@pytest.mark.parametrize("chunks", [15, 160], ids=["prefetched", "larger than the cache"])
async def test_fast_client_does_not_evict_the_chunks_of_a_slow_one(tmp_path: Path, chunks: int) -> None:
    data = DATA[: chunks * CHUNK]
    async with running_core(tmp_path, [InRuns(FakeSource(DATA))], quota=32 * CHUNK) as core:
        async with slow_client(core, data) as take:
            await take(1)
            core.clock.now += 1
            assert await core.read(*core.content(DATA, digest=Digest.of(DATA))) == DATA
            await take(chunks)
        await core.assert_nothing_is_left_behind()
    assert received(core) == len(data) + len(DATA)


async def test_slow_clients_share_the_room(tmp_path: Path, executor: ThreadPoolExecutor) -> None:
    """The first clients keep the larger share that they got before the others came, so the last ones get less."""
    data = DATA[: 60 * CHUNK]
    all_have_read = asyncio.Barrier(6)
    async with running_core(tmp_path, [InRuns(FakeSource(data, executor=executor))], quota=64 * CHUNK) as core:

        async def client(host: str) -> None:
            async with slow_client(core, data, SIGNED, digest=Digest.of(data + host.encode())) as take:
                for _ in range(40):
                    await take(1)
                    assert core.cache.used_bytes <= core.cache.quota
                await all_have_read.wait()
                raise InterruptedError

        ends = await asyncio.gather(*map(client, "abcdef"), return_exceptions=True)
        assert [type(end) for end in ends] == 6 * [InterruptedError]
    assert received(core) <= 6 * 40 * CHUNK + core.cache.quota


@pytest.mark.parametrize("event", [None, take_the_room, refuse_writes])
@pytest.mark.parametrize(("location", "sends"), [(SIGNED, good), (UPSTREAM, ignores_ranges)], ids=["signed", "stream"])
async def test_single_response_moves_as_its_client_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: Location, sends: Callable, event: Callable | None
) -> None:
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with running_core(tmp_path, [InRuns(upstream)], quota=128 * CHUNK) as core:
        async with slow_client(core, DATA, location) as take:
            await take(10)
            if event is not None:
                event(core, monkeypatch)
            while (before := received(core)) < len(DATA):
                await take(4)
                assert min(before + CHUNK, len(DATA)) <= received(core) <= before + 8 * CHUNK
                assert len(core.downloader._in_memory) <= IN_MEMORY_CHUNKS + 1
            await take(160)
        await core.assert_nothing_is_left_behind()
    assert received(core) == len(DATA)


async def test_response_to_the_access_check_does_not_outrun_its_client(tmp_path: Path) -> None:
    data, opening = DATA[: 4 * CHUNKS_MIN * CHUNK], Opening({}, reads_all=True)
    await opening.hold(OpenResponse(None, Resolution(len(data)), Mock(UnreadBody, span=None)))
    async with (
        running_core(tmp_path, [InRuns(FakeSource(data))], quota=CHUNKS_MIN * CHUNK) as core,
        slow_client(core, data, replace(UPSTREAM, opening=opening)) as take,
    ):
        await take(4 * CHUNKS_MIN)
    assert received(core) == len(data)


@pytest.mark.parametrize("event", [take_the_room, refuse_writes])
@pytest.mark.parametrize("location", [UPSTREAM, SIGNED], ids=["plain", "signed"])
async def test_prefetching_pauses_if_the_disk_fills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: Location, event: Callable, executor: ThreadPoolExecutor
) -> None:
    upstream = FakeSource(DATA, gate=asyncio.Event(), executor=executor)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        async with slow_client(core, DATA, location) as take:
            first = asyncio.create_task(take(1))
            await until(lambda: len(upstream.fetched) >= 2)
            event(core, monkeypatch)
            upstream.gate.set()
            await first
            assert received(core) <= 2 * CHUNKS_MIN * CHUNK
            await take(160)
        await core.assert_nothing_is_left_behind()
    assert received(core) == len(DATA)


@pytest.mark.parametrize("pause_max", [1000, 12], ids=["upstream waits", "upstream closes them"])
async def test_distant_responses_wait_for_their_client_after_the_room_has_shrunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, executor: ThreadPoolExecutor, pause_max: int
) -> None:
    """Upstream sends each byte once, whether or not it waits. Its pauses are measured in the client's chunks."""
    pauses: list[int] = []
    taken = 0

    def sends_until_it_has_waited(_: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        for start in range(span.start, span.stop, CHUNK):
            before = taken
            sink.write(data[start : start + CHUNK])
            pauses.append(pause := taken - before)
            if pause > pause_max:
                raise SourceUnavailable("closed the idle connection")

    upstream = FakeSource(DATA, [Behaviour(sends_until_it_has_waited)], gate=asyncio.Event(), executor=executor)
    async with running_core(tmp_path, [InRuns(upstream)]) as core:
        async with slow_client(core, DATA, SIGNED) as take:
            first = asyncio.create_task(take(1))
            await asyncio.sleep(0.1)
            distance = max(span.start for _, span in upstream.fetched) // CHUNK
            take_the_room(core, monkeypatch)
            upstream.gate.set()
            await first
            while taken < len(DATA) // CHUNK:
                taken += 1
                await take(1)
        await core.assert_nothing_is_left_behind()
    assert received(core) == len(DATA)
    assert 12 < max(pauses) <= distance + 1


async def test_chunks_of_a_longer_lead_stay_after_the_room_has_shrunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_go_on = threading.Event()

    def hesitates(_: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        sink.write(data[span.start : span.start + 3 * CHUNK])
        hold_until(may_go_on)
        sink.write(data[span.start + 3 * CHUNK : span.stop])

    upstream = FakeSource(DATA, [Behaviour(hesitates)])
    async with running_core(tmp_path, [InRuns(upstream)], quota=128 * CHUNK) as core:
        with core.reader.reading(*core.content(DATA, location=SIGNED)) as reading:
            async for piece in reading.slices():
                if piece.offset == 0:
                    take_the_room(core, monkeypatch)
                else:
                    may_go_on.set()
                    await until_still(core)
    assert len(upstream.fetched) == 1
