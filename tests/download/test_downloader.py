"""Fetching chunks: readers share one fetch, failed sources are replaced, and unverified bytes are not sent."""

import asyncio
import mmap
import os
import threading
import time
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path
from weakref import WeakSet

import pytest

from app.cache.hashing import checksum_of
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.content.source import Demand, Sink, SourceKind
from app.download import downloader, fetch
from app.download.downloader import IN_MEMORY_CHUNKS
from app.download.fetch import UNWATCHED_ATTEMPTS_MAX
from app.download.fill import Fill
from app.download.host_queues import PREFETCHES
from app.errors import (
    FetchDeferred,
    PeerdError,
    RangesUnsupported,
    SourceUnavailable,
    Unobtainable,
    UpstreamDenied,
    UpstreamUntrusted,
)
from tests.content.core import CHUNK, Behaviour, FakeSource, dies, good, ignores_ranges, pattern, read, running_core
from tests.content.faults import consistent_liar, honest, says_no_checksum
from tests.support.waiting import hold_until, until

DATA = pattern(6 * CHUNK + 100)


def sends_wrong_bytes_and_waits(may_end: threading.Event):
    """A peer that sends a checksum and bytes that do not match it, and then waits for `may_end`."""

    def then(behaviour, data, span, sink) -> None:
        sink.expect_checksum(checksum_of(b"something else"))
        sink.write(bytes(len(span) - 1))
        hold_until(may_end)
        raise SourceUnavailable("gone")

    return then


async def test_concurrent_readers_share_one_fetch_per_chunk(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        got = await asyncio.gather(*(core.read(content, entry) for _ in range(10)))
        assert set(got) == {DATA}
        assert sorted(chunk for chunk, _ in upstream.fetched) == list(range(7))
        await core.settled()  # Readers get the last byte shortly before the fetch is counted.
        assert core.counts.received[SourceKind.UPSTREAM] == len(DATA)
        await core.assert_nothing_is_left_behind()


async def test_chunk_is_cached_if_upstream_fails_after_its_last_byte(tmp_path: Path) -> None:
    data = DATA[:CHUNK]
    upstream = FakeSource(data, [Behaviour(dies), Behaviour(good)])
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(data, digest=Digest.of(data))
        assert await core.read(content, entry) == data
        assert entry.whole
        assert len(upstream.fetched) == 1


def is_not_ready(behaviour, data, span, sink) -> None:
    raise FetchDeferred("another node may have it by now")


async def test_postponed_chunk_is_not_requested_from_the_next_source(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(is_not_ready), Behaviour(good)])
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        fill = core.downloader.join(content, entry, 0, Demand(awaited=False))
        await fill.ended()
        assert isinstance(fill.error, FetchDeferred)
        assert len(upstream.fetched) == 1
        upstream.behaviours = [Behaviour(good)]
        assert (await core.downloader.wait_for_chunk(content, entry, 0)).done
        await core.assert_nothing_is_left_behind()


class BrokenListener:
    """A cache listener that raises an unexpected exception."""

    def advertise(self, keys: Iterable[str]) -> None:
        if list(keys):
            raise LookupError("a bug")

    def withdraw(self, keys: Iterable[str]) -> None:
        """Does nothing, because no chunk is removed in this test."""


async def test_failing_listener_does_not_lose_the_chunk(tmp_path: Path) -> None:
    def peer(_behaviour: Behaviour, data: bytes, _span: ByteRange, sink: Sink) -> None:
        sink.expect_checksum(checksum_of(data))
        sink.write(data)

    data, size = pattern(mmap.PAGESIZE), mmap.PAGESIZE  # The disk frees whole pages.
    async with running_core(
        tmp_path,
        [FakeSource(data, [Behaviour(peer)], kind=SourceKind.PEER)],
        chunk_size=size,
        listener=BrokenListener(),
    ) as core:
        content, entry = core.content(data)
        await core.downloader.join(content, entry, 0).ended()
        assert entry.has(0)
        assert await core.read(content, entry) == data


async def test_cancelled_reader_does_not_affect_others(tmp_path: Path) -> None:
    gate = asyncio.Event()
    upstream = FakeSource(DATA, gate=gate)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        leaving = asyncio.create_task(core.read(content, entry))
        remaining = asyncio.create_task(core.read(content, entry))
        await until(lambda: upstream.fetched)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        gate.set()
        assert await remaining == DATA
        assert len(upstream.fetched) == 7
        await core.assert_nothing_is_left_behind()


async def test_chunk_of_a_cancelled_reader_is_cached(tmp_path: Path) -> None:
    gate = asyncio.Event()
    upstream = FakeSource(DATA, gate=gate)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        leaving = asyncio.create_task(core.read(content, entry, ByteRange(0, 10)))
        await until(lambda: upstream.fetched)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        gate.set()
        await core.settled()
        assert core.cache.get(content.key) is entry
        assert entry.has(0)


async def test_next_source_resumes_at_the_same_byte(tmp_path: Path) -> None:
    from tests.content.faults import dies

    upstream = FakeSource(DATA, [Behaviour(dies, right=300), Behaviour(good)])
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        assert await core.read(content, entry, ByteRange(0, CHUNK)) == DATA[:CHUNK]
        assert upstream.fetched == [(0, ByteRange(0, CHUNK)), (0, ByteRange(300, CHUNK))]
        await core.settled()
        assert core.counts.from_upstream == [ByteRange(0, 300), ByteRange(300, CHUNK)]


async def test_prefetch_ends_after_too_many_interrupted_upstream_requests(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(dies, right=1)] * CHUNK)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        fill = core.downloader.join(content, entry, 0, Demand(awaited=False))
        await fill.ended()
        assert isinstance(fill.error, FetchDeferred)
        assert len(upstream.fetched) == UNWATCHED_ATTEMPTS_MAX
        assert await core.read(content, entry, ByteRange(0, CHUNK)) == DATA[:CHUNK]


async def test_file_is_not_prefetched_from_an_upstream_that_interrupts_each_response(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(dies, right=1)] * CHUNK)
    async with running_core(tmp_path, [upstream], prefetch=True) as core:
        content, entry = core.content(DATA)
        assert core.prefetcher.read(content, entry, 0, whole=True)
        await core.settled()
        assert len(upstream.fetched) <= entry.meta.chunks * UNWATCHED_ATTEMPTS_MAX


async def test_prefetch_may_ask_peers_repeatedly(tmp_path: Path) -> None:
    """A node with the lease for a chunk repeats its requests while other nodes wait for it."""
    peers = FakeSource(DATA, [Behaviour(dies, right=0)] * (UNWATCHED_ATTEMPTS_MAX + 1), kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, FakeSource(DATA)]) as core:
        fill = core.downloader.join(*core.content(DATA), 0, Demand(awaited=False))
        await fill.ended()
        assert fill.done


async def test_bytes_of_peers_do_not_count_as_upstream(tmp_path: Path) -> None:
    upstream, peers = FakeSource(DATA), FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA)
        assert await core.read(content, entry, ByteRange(0, CHUNK)) == DATA[:CHUNK]
        peers.behaviours = []
        assert await core.read(content, entry, ByteRange(CHUNK, 2 * CHUNK)) == DATA[CHUNK : 2 * CHUNK]
        await core.settled()
        assert core.counts.from_upstream == [ByteRange(CHUNK, 2 * CHUNK)]


async def test_peer_without_checksum_is_rejected(tmp_path: Path) -> None:
    peer = FakeSource(DATA, [Behaviour(says_no_checksum)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peer]) as core:
        content, entry = core.content(DATA)
        with pytest.raises(Unobtainable):
            await core.read(content, entry)
        assert not entry.present


async def test_failed_chunk_keeps_the_error_of_upstream(tmp_path: Path) -> None:
    def untrusted(*_: object) -> None:
        raise SourceUnavailable("a retry may help") from UpstreamUntrusted("unknown CA")

    async with running_core(tmp_path, [FakeSource(DATA, [Behaviour(untrusted)])]) as core:
        with pytest.raises(Unobtainable) as raised:
            await core.read(*core.content(DATA))
        assert isinstance(raised.value.of_upstream, UpstreamUntrusted)


async def test_verified_chunk_is_refetched_only_with_the_same_checksum(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    peers = FakeSource(DATA, [], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        assert await core.read(content, entry) == DATA
        assert entry.verified
        core.cache.drop(entry, range(2, 3))
        peers.behaviours, upstream.behaviours = [Behaviour(consistent_liar)], []
        with pytest.raises(Unobtainable):
            await core.read(content, entry, ByteRange(2 * CHUNK, 3 * CHUNK))
        assert core.counts.corrupt == dict.fromkeys(SourceKind, 0) | {SourceKind.PEER: 1}
        peers.behaviours.append(Behaviour(honest))
        assert await core.read(content, entry, ByteRange(2 * CHUNK, 3 * CHUNK)) == DATA[2 * CHUNK : 3 * CHUNK]


async def test_next_fetch_does_not_overwrite_bytes_being_sent(tmp_path: Path) -> None:
    """A slow client still reads the beginning of a chunk whose fetch failed, when a second fetch of it starts."""
    from tests.content.faults import dies

    may_end = threading.Event()
    upstream = FakeSource(DATA, [Behaviour(dies, right=600)])
    peers = FakeSource(DATA, [], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA)
        with core.reader.reading(content, entry) as reading:
            slices = reading.slices(ByteRange(0, CHUNK))
            shown = await anext(slices)
            await core.settled()
            peers.behaviours, upstream.behaviours = [Behaviour(sends_wrong_bytes_and_waits(may_end))], [Behaviour(good)]
            other = asyncio.create_task(core.read(content, entry, ByteRange(0, CHUNK)))
            await until(lambda: peers.fetched)
            await asyncio.sleep(0.05)
            assert shown.read() == DATA[: shown.count]
            may_end.set()
            assert await other == DATA[:CHUNK]
            await slices.aclose()
        await core.assert_nothing_is_left_behind()


async def test_refused_credential_does_not_affect_another(tmp_path: Path) -> None:
    """Two clients use different signatures, and the first signature has expired."""
    gate = asyncio.Event()

    class Signed(FakeSource):
        def candidates(self, content, chunk):
            for candidate in super().candidates(content, chunk):
                if content.location.authorization != "right":
                    candidate.behaviour = Behaviour(refuse)
                yield candidate

    def refuse(behaviour, data, span, sink) -> None:
        raise UpstreamDenied("403", status=403)

    upstream = Signed(DATA, gate=gate)
    async with running_core(tmp_path, [upstream]) as core:
        wrong, entry = core.content(
            DATA, location=FileAtUrl("http://upstream.test/", None, "wrong", requester=Requester.NODE)
        )
        right, _ = core.content(
            DATA, location=FileAtUrl("http://upstream.test/", None, "right", requester=Requester.NODE)
        )
        refused = asyncio.create_task(core.read(wrong, entry))
        await until(lambda: upstream.fetched)
        served = asyncio.create_task(core.read(right, entry))
        await asyncio.sleep(0)
        gate.set()
        with pytest.raises(UpstreamDenied):
            await refused
        assert await served == DATA
        await core.assert_nothing_is_left_behind()


async def test_clients_with_one_credential_share_a_refusal(tmp_path: Path) -> None:
    def refuse(behaviour, data, span, sink) -> None:
        raise UpstreamDenied("403", status=403)

    gate = asyncio.Event()
    upstream = FakeSource(DATA, [Behaviour(refuse)], gate=gate)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        clients = [asyncio.create_task(core.read(content, entry, ByteRange(0, 10))) for _ in range(5)]
        await until(lambda: upstream.fetched)
        gate.set()
        for client in clients:
            with pytest.raises(UpstreamDenied):
                await client
        assert len(upstream.fetched) == 1


async def test_quota_includes_chunks_in_flight(tmp_path: Path) -> None:
    gate = asyncio.Event()
    upstream = FakeSource(DATA, gate=gate)
    async with running_core(tmp_path, [upstream], quota=8 * CHUNK) as core:
        old, old_entry = core.content(DATA)
        gate.set()
        await core.read(old, old_entry)
        gate.clear()
        digest = Digest.of(DATA)
        content, entry = core.content(DATA, digest=digest)
        for index in range(4):
            core.downloader.join(content, entry, index)
        assert core.cache.used_bytes + 4 * CHUNK <= core.cache.quota
        gate.set()
        await core.settled()
        await core.assert_nothing_is_left_behind()


# Full disk


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite

    def no_space(fd: int, data, offset: int) -> int:
        if offset % CHUNK >= 300:  # The disk becomes full in the middle of a chunk.
            raise OSError(28, "No space left on device")
        return pwrite(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", no_space)


@pytest.mark.usefixtures("full_disk")
@pytest.mark.parametrize("behaviour", [good, ignores_ranges])
async def test_full_disk_stops_only_caching(tmp_path: Path, behaviour) -> None:
    upstream = FakeSource(DATA, [Behaviour(behaviour)] * 3)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        assert await core.read(content, entry) == DATA
        assert not entry.has(0)
        await core.settled()
        assert core.counts.not_kept == 6, "only the last chunk is short enough to fit"


@pytest.mark.usefixtures("full_disk")
async def test_full_disk_causes_no_second_fetch_for_verification(tmp_path: Path) -> None:
    data = pattern(4 * IN_MEMORY_CHUNKS * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(data, digest=Digest.of(data))
        assert await core.read(content, entry) == data
        # The first chunks of the prefetcher's runs arrive before the node knows that the disk is full.
        assert len(upstream.fetched) <= entry.meta.chunks + PREFETCHES


@pytest.mark.usefixtures("full_disk")
async def test_full_disk_keeps_only_the_latest_chunks_in_memory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("ERROR")  # Captured warnings refer to errors, and these to the chunks.
    data, in_memory = pattern(4 * IN_MEMORY_CHUNKS * CHUNK), WeakSet[Fill]()
    async with running_core(
        tmp_path, [FakeSource(data)], on_committed=lambda _content, fill: in_memory.add(fill)
    ) as core:
        content, entry = core.content(data)
        assert await core.read(content, entry) == data
        await core.settled()
        assert len(in_memory) == IN_MEMORY_CHUNKS


@pytest.mark.usefixtures("full_disk")
async def test_chunk_fetched_again_is_held_for_its_full_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloader, "IN_MEMORY_CHUNKS", 1)
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = core.content(DATA)
        for index in (0, 1, 0):
            await core.downloader.wait_for_chunk(content, entry, index)
            await asyncio.sleep(0.4 * downloader.IN_MEMORY_SECONDS)
        assert core.downloader.in_memory(entry, 0) is not None


# Sources without range support


async def test_one_pass_serves_all_readers(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(ignores_ranges)])
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        wanted = [ByteRange(start, len(DATA)) for start in range(0, len(DATA), 700)]
        got = await asyncio.gather(*(core.read(content, entry, wanted_range) for wanted_range in wanted))
        assert got == [DATA[wanted_range.start :] for wanted_range in wanted]
        assert [span for _, span in upstream.fetched].count(ByteRange(0, len(DATA))) == 1
        await core.assert_nothing_is_left_behind()
        fetched_ranges = core.counts.from_upstream
        assert [fetched.start for fetched in fetched_ranges] == [0, *(fetched.stop for fetched in fetched_ranges[:-1])]
        assert fetched_ranges[-1].stop == len(DATA)


async def test_seeking_back_to_an_evicted_chunk_starts_another_pass(tmp_path: Path) -> None:
    """The cache is too small to keep the chunks that the first pass received."""
    data = pattern(40 * CHUNK)
    upstream = FakeSource(data, [Behaviour(ignores_ranges)])
    async with running_core(tmp_path, [upstream], quota=4 * CHUNK) as core:
        content, entry = core.content(data)
        for start in (30, 2, 35, 0, 20):
            wanted = ByteRange(start * CHUNK, start * CHUNK + 1500)
            assert await core.read(content, entry, wanted) == data[wanted.start : wanted.stop]
        await core.assert_nothing_is_left_behind()


async def test_pass_skips_a_chunk_that_another_source_is_writing(tmp_path: Path) -> None:
    """With two writers, wrong bytes of one could be stored with the correct checksum of the other."""
    may_end = threading.Event()
    upstream = FakeSource(DATA, [Behaviour(ignores_ranges)])
    peers = FakeSource(DATA, [Behaviour(sends_wrong_bytes_and_waits(may_end))], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA)
        slow = asyncio.create_task(core.read(content, entry, ByteRange(CHUNK, 2 * CHUNK)))
        await until(lambda: peers.fetched)
        peers.behaviours = []
        assert await core.read(content, entry, ByteRange(2 * CHUNK, len(DATA))) == DATA[2 * CHUNK :]
        assert not entry.has(1)
        may_end.set()
        assert await slow == DATA[CHUNK : 2 * CHUNK]
        await core.assert_nothing_is_left_behind()


async def test_reader_continues_after_the_pass_of_another_reader_fails(tmp_path: Path) -> None:
    """It waits for that pass, whose failure must not count against a source that has the chunk."""
    may_end = threading.Event()

    def breaks_off(behaviour, data, span, sink) -> None:
        if span.covers(len(data)):
            hold_until(may_end)
            raise SourceUnavailable("connection reset")
        raise RangesUnsupported("responds with the whole file")

    upstream = FakeSource(DATA, [Behaviour(breaks_off)])
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        broken = asyncio.create_task(core.read(content, entry, ByteRange(0, CHUNK)))
        await until(lambda: len(upstream.fetched) >= 2)
        upstream.behaviours = [Behaviour(ignores_ranges)]
        waiting = asyncio.create_task(core.read(content, entry, ByteRange(CHUNK, len(DATA))))
        await until(lambda: entry.readers == 2)
        may_end.set()
        assert await waiting == DATA[CHUNK:]
        with pytest.raises(PeerdError):
            await broken
        await core.assert_nothing_is_left_behind()


async def test_pass_waits_for_a_slow_reader(tmp_path: Path) -> None:
    """Another pass would receive the file from its beginning again, every few chunks."""
    data = pattern(40 * CHUNK)
    upstream = FakeSource(data, [Behaviour(ignores_ranges)])
    async with running_core(tmp_path, [upstream], quota=16 * CHUNK) as core:
        content, entry = core.content(data)
        got = b""
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices()) as slices:
                async for part in slices:
                    got += part.read()
                    if len(got) % (10 * CHUNK) == 0:
                        await asyncio.sleep(
                            3 * fetch.IDLE_SECONDS
                        )  # Three times as long as a pass waits for other readers.
        assert got == data
        # A second pass is possible if the first reaches a chunk whose separate request has not failed yet.
        assert [span for _, span in upstream.fetched].count(ByteRange(0, len(data))) <= 2
        await core.assert_nothing_is_left_behind()


async def test_pass_is_not_repeated_after_its_reader_has_left(tmp_path: Path) -> None:
    """A client may have given up because upstream stalled. Another pass would receive the file again for nobody."""
    is_reading, may_break = threading.Event(), threading.Event()

    def stalls(behaviour, data, span, sink) -> None:
        if not span.covers(len(data)):
            ignores_ranges(behaviour, data, span, sink)
        good(behaviour, data, ByteRange(0, CHUNK), sink)
        hold_until(is_reading)
        good(behaviour, data, ByteRange(CHUNK, 5 * CHUNK + 600), sink)
        hold_until(may_break)
        raise SourceUnavailable("connection reset")

    upstream = FakeSource(DATA, [Behaviour(stalls)] * 2)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA)
        with core.reader.reading(content, entry) as reading, pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5), aclosing(reading.slices(ByteRange(0, 6 * CHUNK))) as slices:
                async for _ in slices:
                    # While the client has the first chunk, the pass reaches the last one, which the client has not
                    # requested.
                    is_reading.set()
                    await until(lambda: core.downloader.pending(entry) >> 5)
        may_break.set()
        await core.settled()
        assert [span for _, span in upstream.fetched].count(ByteRange(0, len(DATA))) == 1
        await core.assert_nothing_is_left_behind()


async def test_reader_continues_after_a_pass_breaks_while_it_sends(tmp_path: Path) -> None:
    """A slow client does not wait for bytes at that moment, but needs the rest of the chunk."""
    may_break, half = threading.Event(), 5 * CHUNK + 600

    def breaks_once(behaviour, data, span, sink) -> None:
        if may_break.is_set() or not span.covers(len(data)):
            ignores_ranges(behaviour, data, span, sink)
            return
        good(behaviour, data, ByteRange(0, half - 300), sink)
        time.sleep(0.05)  # Then the next bytes are released immediately.
        good(behaviour, data, ByteRange(half - 300, half), sink)
        hold_until(may_break)
        raise SourceUnavailable("connection reset")

    async with running_core(tmp_path, [FakeSource(DATA, [Behaviour(breaks_once)] * 2)]) as core:
        content, entry = core.content(DATA)
        got = b""
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices(ByteRange(0, 6 * CHUNK))) as slices:
                async for part in slices:
                    got += part.read()
                    await until(lambda: may_break.is_set() or entry.has(4))
                    if len(got) == half:
                        may_break.set()
                        await core.settled()
        assert got == DATA[: 6 * CHUNK]


async def test_pass_with_other_bytes_does_not_change_verified_content(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        assert await core.read(content, entry) == DATA
        for index in range(entry.meta.chunks):
            core.cache.drop(entry, range(index, index + 1))
        upstream.data, upstream.behaviours = pattern(len(DATA), seed=7), [Behaviour(ignores_ranges)]
        with pytest.raises(PeerdError):
            await core.read(content, entry)
        assert not entry.present


async def test_empty_file_has_no_bytes(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(b"")]) as core:
        content, entry = core.content(b"")
        with core.reader.reading(content, entry) as reading:
            assert await read(reading) == b""


@pytest.mark.parametrize(
    ("kind", "seconds", "is_activity"),
    [
        (SourceKind.PEER, fetch.OVERDUE_SECONDS + 1, True),
        (SourceKind.PEER, fetch.OVERDUE_SECONDS - 1, False),
        (SourceKind.UPSTREAM, fetch.OVERDUE_SECONDS + 1, False),
    ],
)
async def test_only_the_wait_for_an_overdue_peer_counts_as_activity(
    tmp_path: Path, kind: SourceKind, seconds: float, is_activity: bool
) -> None:
    gate = asyncio.Event()
    source = FakeSource(DATA, kind=kind, gate=gate)
    async with running_core(tmp_path, [source]) as core:
        content, entry = core.content(DATA)
        core.downloader.join(content, entry, 0)
        await until(lambda: source.fetched)
        await asyncio.sleep(seconds)
        activity = core.downloader.activity(entry)
        gate.set()
    assert (activity.waits.overdue_seconds > 0) is is_activity
    assert activity.received_bytes == 0
