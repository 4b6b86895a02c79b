"""Scattered reads get blocks instead of chunks, own the link, and follow the order of another node."""

import asyncio
import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from app.cache.fragments import FRAGMENTS_MAX, STREAK_BYTES_MAX, AccessTrace, parse_fragments
from app.cache.hashing import checksum_of
from app.cache.layout import FRAGMENT_BYTES
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Content, PeerCandidate, Sink, SourceKind
from app.download.prefetch_pause import FAR_CHUNKS, QUIET_SECONDS, START_SECONDS, TRICKLE_SECONDS, PrefetchPause
from app.download.random_reads import BATCH_FRAGMENTS_MAX, BATCH_FRAGMENTS_MIN, BLOCK_BYTES, TRIAL_CHUNKS, Distance
from app.errors import SourceUnavailable
from tests.content.core import Behaviour, FakeCandidate, FakeSource, RunningCore, ignores_ranges, pattern, running_core
from tests.support.clock import Clock
from tests.support.waiting import hold_until

CHUNK = 1 << 20
DATA = pattern(6 * CHUNK + 100)


def sends(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    sink.write(data[span.start : span.stop])


def honest(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    sink.expect_checksum(checksum_of(data[span.start : span.stop]))
    sends(behaviour, data, span, sink)


def rotten(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    sink.expect_checksum(checksum_of(data[span.start : span.stop]))
    sink.write(bytes(len(span)))


@dataclass
class Link:
    """Replaces the clock of `PrefetchPause`: prefetching waits after a miss until `is_quiet` is set."""

    is_quiet: bool = False


@pytest.fixture(autouse=True)
def link(monkeypatch: pytest.MonkeyPatch) -> Link:
    link = Link()
    monkeypatch.setattr(PrefetchPause, "may_begin", lambda _self: link.is_quiet)
    return link


def node(folder: Path, *sources: FakeSource, **more):
    return running_core(folder, sources, **{"quota": 64 * CHUNK, "chunk_size": CHUNK, "prefetch": True} | more)


async def read(core: RunningCore, content: Content, start: int, count: int) -> None:
    entry = core.cache.get(content.key)
    assert await core.read(content, entry, ByteRange(start, start + count)) == DATA[start : start + count]


def spans(source: FakeSource) -> list[tuple[int, int]]:
    return [(span.start, len(span)) for _, span in source.fetched]


async def test_miss_fetches_its_blocks_and_upstream_sends_no_byte_twice(tmp_path: Path, link: Link) -> None:
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with node(tmp_path, upstream) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        await read(core, content, BLOCK_BYTES + 5, 10)
        await read(core, content, BLOCK_BYTES + 5000, 10)
        await read(core, content, 3 * CHUNK - 5, 10)
        await read(core, content, len(DATA) - 10, 10)
        blocks = [BLOCK_BYTES, 3 * CHUNK - BLOCK_BYTES, 3 * CHUNK]
        assert spans(upstream) == [*((start, BLOCK_BYTES) for start in blocks), (6 * CHUNK, 100)]
        link.is_quiet = True
        await core.assert_nothing_is_left_behind()
        assert entry.verified
    assert sum(count for _, count in spans(upstream)) == core.counts.received[SourceKind.UPSTREAM] == len(DATA)


async def test_concurrent_misses_share_a_block(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with node(tmp_path, upstream) as core:
        content, _ = core.content(DATA)
        await asyncio.gather(*(read(core, content, start, 10) for start in range(0, 5000, 1000)))
    assert spans(upstream) == [(0, BLOCK_BYTES)]


@pytest.mark.parametrize(("beside_a_chunk", "next_miss"), [(False, CHUNK), (True, BLOCK_BYTES)])
async def test_slow_blocks_show_a_distant_upstream_only_on_a_free_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, beside_a_chunk: bool, next_miss: int
) -> None:
    monkeypatch.setattr("app.download.random_reads.NEAR_SECONDS", 0)
    arrives = threading.Event()

    def holds_first_chunk(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        if not span.start:
            hold_until(arrives)
        sends(behaviour, data, span, sink)

    upstream = FakeSource(DATA, [Behaviour(holds_first_chunk)])
    async with node(tmp_path, upstream) as core:
        content, entry = core.content(DATA)
        if beside_a_chunk:
            core.downloader.join(content, entry, 0)
        for index in (1, 3, 5):
            await read(core, content, index * CHUNK, 10)
        arrives.set()
        await core.downloader.at_rest(entry)
    assert max(spans(upstream)) == (5 * CHUNK, next_miss)


async def test_read_from_a_distant_upstream_does_not_wait_for_its_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Distance, "is_far", True)
    is_requested, arrives = threading.Event(), threading.Event()

    def holds_chunks(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        if len(span) > BLOCK_BYTES:
            is_requested.set()
            hold_until(arrives)
        hold_until(is_requested)
        sends(behaviour, data, span, sink)

    upstream = FakeSource(DATA, [Behaviour(holds_chunks)])
    async with node(tmp_path, upstream) as core:
        content, _ = core.content(DATA)
        await read(core, content, CHUNK - 50, 10)
        arrives.set()
        await read(core, content, 5, 10)
    assert sorted(spans(upstream)) == [(0, CHUNK), (CHUNK - FRAGMENT_BYTES, FRAGMENT_BYTES)]


async def test_read_from_a_distant_upstream_does_not_wait_for_stalled_fragments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Distance, "is_far", True)
    fetch = FakeCandidate.fetch

    async def stalls_fragments(self: FakeCandidate, span: ByteRange, sink: Sink) -> None:
        await (asyncio.Event().wait() if len(span) <= BLOCK_BYTES else fetch(self, span, sink))

    monkeypatch.setattr(FakeCandidate, "fetch", stalls_fragments)
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with node(tmp_path, upstream) as core:
        await read(core, core.content(DATA)[0], CHUNK - 50, 10)
    assert spans(upstream) == [(0, CHUNK)]


async def test_wrong_block_of_a_peer_reaches_no_client(tmp_path: Path) -> None:
    peers = FakeSource(DATA, [Behaviour(rotten), Behaviour(sends), Behaviour(honest)], kind=SourceKind.PEER)
    async with node(tmp_path, peers) as core:
        await read(core, core.content(DATA)[0], 5, 10)
    assert spans(peers) == [(0, BLOCK_BYTES)] * 3
    assert core.counts.corrupt[SourceKind.PEER] == 2


async def test_forged_block_is_noticed_with_its_chunk_and_not_sent_again(tmp_path: Path, link: Link) -> None:
    peer = FakeSource(bytes(len(DATA)), [Behaviour(honest)], kind=SourceKind.PEER)
    async with node(tmp_path, peer, FakeSource(DATA, [Behaviour(sends)])) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        for start in (CHUNK - 10, CHUNK):
            assert await core.read(content, entry, ByteRange(start, start + 10)) == bytes(10)
        peer.data = DATA
        await core.downloader.wait_for_chunk(content, entry, 0)
        assert core.downloader.is_suspect(content.key)
        assert core.counts.corrupt[SourceKind.PEER] == 1
        assert core.reader.pin_slice(content, entry, CHUNK - 10, CHUNK + 10) is None
        await read(core, content, CHUNK - 10, 20)
        link.is_quiet = True
        await core.assert_nothing_is_left_behind()
        assert entry.verified


@dataclass
class BlockCandidate(FakeCandidate, PeerCandidate):
    is_from_memory: bool

    def is_verified(self) -> bool:
        return False

    def was_from_memory(self) -> bool:
        return self.is_from_memory


@pytest.mark.parametrize(
    ("is_from_memory", "digest", "repeated_bytes"),
    [(True, None, 0), (False, Digest.of(DATA), 0), (False, None, BLOCK_BYTES)],
    ids=["from its memory", "from its disk, with a digest", "from its disk"],
)
async def test_block_of_a_peer_goes_into_a_chunk_unless_damage_could_stay_unnoticed(
    tmp_path: Path, is_from_memory: bool, digest: Digest | None, repeated_bytes: int
) -> None:
    peer = FakeSource(DATA, [Behaviour(honest)], kind=SourceKind.PEER)
    peer.candidates = lambda content, chunk: (
        BlockCandidate(peer, behaviour, content, chunk, is_from_memory) for behaviour in peer.behaviours
    )
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with node(tmp_path, peer, upstream) as core:
        content, entry = core.content(DATA, digest=digest)
        await read(core, content, 5, 10)
        peer.behaviours.clear()
        await core.downloader.wait_for_chunk(content, entry, 0)
        await read(core, content, 0, CHUNK // 2)
    assert spans(upstream) == [(BLOCK_BYTES - repeated_bytes, CHUNK - BLOCK_BYTES + repeated_bytes)]


async def test_upstream_without_ranges_is_asked_for_one_block_only(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(ignores_ranges)])
    async with node(tmp_path, upstream) as core:
        content, _ = core.content(DATA)
        await read(core, content, CHUNK, 10)
        await read(core, content, 5 * CHUNK, 10)
    assert [count for _, count in spans(upstream)].count(BLOCK_BYTES) == 1


@pytest.mark.parametrize("options", [{"prefetch": False}, {"quota": 8 * CHUNK}], ids=str)
async def test_blob_that_is_not_prefetched_is_cached_in_chunks(tmp_path: Path, options: dict) -> None:
    async with node(tmp_path, FakeSource(DATA, [Behaviour(sends)]), **options) as core:
        content, entry = core.content(DATA)
        await read(core, content, CHUNK, 10)
        await core.settled()
        assert entry.bits == 0b10


async def test_scan_gets_chunks_and_is_prefetched_without_a_pause(tmp_path: Path) -> None:
    upstream = FakeSource(DATA, [Behaviour(sends)])
    async with node(tmp_path, upstream) as core:
        content, entry = core.content(DATA)
        for start in range(0, 2 * CHUNK, BLOCK_BYTES):
            await read(core, content, start, BLOCK_BYTES)
        await core.settled()
        assert entry.whole
        assert len(entry.access_trace.fragments) == STREAK_BYTES_MAX // FRAGMENT_BYTES
    assert len(upstream.fetched) <= STREAK_BYTES_MAX // BLOCK_BYTES + entry.meta.chunks


async def test_whole_file_is_fetched_while_another_is_paused(tmp_path: Path) -> None:
    async with node(tmp_path, FakeSource(DATA, [Behaviour(sends)])) as core:
        content, paused = core.content(DATA)
        await read(core, content, 5, 10)
        assert await core.read(*core.content(DATA, digest=Digest.of(DATA))) == DATA
        assert not paused.present


@dataclass
class Trace:
    order: Sequence[int]
    is_broken: bool = False
    sent: list[int] = field(default_factory=list)
    largest: int = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    async def find(self, _content: Content) -> Trace:
        return self

    async def fetch(self, fragments: Sequence[int]) -> list[memoryview]:
        await asyncio.sleep(0)
        if self.is_broken or self.order[-1] in fragments:
            self.ended.set()
        if self.is_broken:
            raise SourceUnavailable("gone")
        self.sent += fragments
        self.largest = max(self.largest, len(fragments))
        return [memoryview(DATA)[fragment * FRAGMENT_BYTES :][:FRAGMENT_BYTES] for fragment in fragments]


async def test_parts_are_fetched_ahead_in_the_order_of_another_node(tmp_path: Path, link: Link) -> None:
    upstream, trace = FakeSource(DATA, [Behaviour(sends)]), Trace([0, 192, *range(150, 40, -3)])
    async with node(tmp_path, upstream, find_trace=trace.find) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        await read(core, content, 0, 10)
        await asyncio.wait_for(trace.ended.wait(), 20)
        for fragment in trace.order:
            await read(core, content, fragment * FRAGMENT_BYTES + 1, 50)
        assert trace.sent == trace.order[1:], "the first part came with the first block"
        assert spans(upstream) == [(0, BLOCK_BYTES)]
        assert list(entry.access_trace.fragments) == trace.order
        link.is_quiet = True
        await core.assert_nothing_is_left_behind()
        assert entry.verified


@pytest.mark.parametrize(("quick_seconds", "largest"), [(math.inf, BATCH_FRAGMENTS_MAX), (0, BATCH_FRAGMENTS_MIN)])
async def test_batches_grow_only_if_they_are_quick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quick_seconds: float, largest: int
) -> None:
    monkeypatch.setattr("app.download.random_reads.QUICK_BATCH_SECONDS", quick_seconds)
    monkeypatch.setattr("app.download.random_reads.BATCHES_AT_ONCE", 1)
    trace = Trace(range(4, 192))
    async with node(tmp_path, FakeSource(DATA, [Behaviour(sends)]), find_trace=trace.find) as core:
        await read(core, core.content(DATA)[0], 0, 10)
        await asyncio.wait_for(trace.ended.wait(), 20)
    assert (trace.sent, trace.largest) == (list(trace.order), largest)


async def test_reads_do_not_depend_on_the_other_node(tmp_path: Path) -> None:
    trace = Trace([100, 50], is_broken=True)
    async with node(tmp_path, FakeSource(DATA, [Behaviour(sends)]), find_trace=trace.find) as core:
        content, _ = core.content(DATA)
        await asyncio.gather(*(read(core, content, fragment * FRAGMENT_BYTES, 10) for fragment in (0, 100)))
        await asyncio.wait_for(trace.ended.wait(), 20)
        await read(core, content, 50 * FRAGMENT_BYTES, 10)


async def test_order_of_cached_reads_survives_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.reader.SAVE_SECONDS", 0)
    async with node(tmp_path, FakeSource(DATA, [Behaviour(sends)])) as core:
        content, entry = core.content(DATA)
        await core.read(content, entry)
        await core.settled()
        for fragment in (70, 3, 70):
            core.reader.release(
                entry,
                core.reader.pin_slice(content, entry, fragment * FRAGMENT_BYTES, (fragment + 1) * FRAGMENT_BYTES + 1),
            )
        await asyncio.sleep(0.01)
    async with node(tmp_path) as core:
        assert list(core.cache.get(content.key).access_trace.fragments) == [70, 71, 3, 4]


def test_order_is_bounded_and_a_damaged_one_is_ignored(tmp_path: Path) -> None:
    order = AccessTrace([])
    for fragment in range(2 * FRAGMENTS_MAX):
        order.note(fragment * FRAGMENT_BYTES, fragment * FRAGMENT_BYTES + 1)
    assert list(order.fragments) == list(range(FRAGMENTS_MAX))
    order.save(tmp_path)
    assert AccessTrace.load(tmp_path, 1 << 40).fragments == order.fragments
    (tmp_path / "order").write_bytes((tmp_path / "order").read_bytes().replace(b"17", b"71"))
    assert not AccessTrace.load(tmp_path, 1 << 40).fragments


@pytest.mark.parametrize(
    "document", [b"", b"{}", b"[-1]", b"[2]", b"[0.0]", b"[true]", b"[0%s]" % (b",0" * FRAGMENTS_MAX)]
)
def test_invalid_order_is_refused(document: bytes) -> None:
    with pytest.raises(ValueError):
        parse_fragments(document, 2 * FRAGMENT_BYTES)


@pytest.mark.parametrize(
    ("delay", "mbit_per_s", "is_far", "trials"),
    [
        (0.001, 1000, False, 0),
        (0.001, 200, False, 0),
        (0.001, 10, False, 1),
        (0.03, 20, False, 1),
        (0.03, 1000, True, 18),
    ],
)
def test_only_a_distant_source_on_a_fast_link_is_asked_for_chunks(
    monkeypatch: pytest.MonkeyPatch, delay: float, mbit_per_s: int, is_far: bool, trials: int
) -> None:
    monkeypatch.undo()
    distance, seconds_per_byte = Distance(), 8e-6 / mbit_per_s
    distance.sent_block(1.0)  # With handshakes.
    for _ in range(21):
        assert distance.has_spare_link == (is_far and distance.is_far and distance.chunks > 0)
        if distance.is_far:
            distance.sent_chunk(delay + CHUNK * seconds_per_byte)
        else:
            distance.sent_block(delay + BLOCK_BYTES * seconds_per_byte)
    assert (distance.is_far, distance.chunks) == (is_far, trials)


@pytest.mark.parametrize("is_slow_start", [True, False])
def test_trial_of_chunks_outlasts_the_slow_start_of_connections(
    monkeypatch: pytest.MonkeyPatch, is_slow_start: bool
) -> None:
    """The times are from the start of Python on three connections, with a round trip of 30 ms."""
    monkeypatch.undo()
    distance = Distance()
    for seconds in (0.125, 0.034, 0.127):
        distance.sent_block(seconds)
    for seconds in (0.132, 0.136, 0.137, *[0.043 if is_slow_start else 0.132] * 20):
        if distance.is_far:
            distance.sent_chunk(seconds)
        else:
            distance.sent_block(0.034)
    assert (distance.is_far, distance.chunks) == ((True, 22) if is_slow_start else (False, TRIAL_CHUNKS))


def test_blocks_that_a_busy_machine_has_slowed_do_not_decide_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    distance, blocks = Distance(), iter([0.047, 0.03])
    for _ in range(100):
        if distance.is_far:
            distance.sent_chunk(0.085)
        else:
            distance.sent_block(next(blocks, 0.005))
    assert distance.chunks == TRIAL_CHUNKS


def chunks_at_once(pause: PrefetchPause) -> int:
    if not pause.may_begin():
        return 0
    with pause.running():
        return 1 + chunks_at_once(pause)


def test_prefetching_resumes_gradually_after_a_miss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    pause = PrefetchPause(clock := Clock())
    assert pause.may_begin()
    with pause.miss():
        clock.now += 2 * QUIET_SECONDS
        assert chunks_at_once(pause) == 0
    for expected in range(4):
        assert chunks_at_once(pause) == expected
        clock.now += QUIET_SECONDS
    with pause.miss(is_far=True):
        assert chunks_at_once(pause) == FAR_CHUNKS


def test_prefetching_goes_on_slowly_if_misses_never_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    pause, chunks = PrefetchPause(clock := Clock()), 0
    until = clock.now + START_SECONDS + 10 * TRICKLE_SECONDS
    while clock.now < until:
        with pause.miss():
            chunks += chunks_at_once(pause)
        clock.now += QUIET_SECONDS / 4
    assert chunks == 10


async def test_block_of_a_peer_becomes_no_part_of_a_chunk_that_nothing_verifies(tmp_path: Path, link: Link) -> None:
    peer = FakeSource(bytes(len(DATA)), [Behaviour(honest)], kind=SourceKind.PEER)
    async with node(tmp_path, peer, FakeSource(DATA, [Behaviour(sends)])) as core:
        content, entry = core.content(DATA)
        assert await core.read(content, entry, ByteRange(5, 10)) == bytes(5)
        peer.behaviours, link.is_quiet = [], True
        await core.assert_nothing_is_left_behind()
        assert await core.read(content, entry) == DATA
