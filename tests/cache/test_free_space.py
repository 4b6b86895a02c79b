"""The cache leaves a part of its file system free (`--cache-min-free`)."""

import logging
from dataclasses import dataclass
from pathlib import Path

import pytest

from app.cache.capacity import CHUNKS_MIN, WRITE_RATE, DiskSpace, capacity_on, surplus_entries
from app.cache.disk_watch import DiskWatch
from app.cache.evictor import IDLE_SECONDS
from app.cache.layout import Layout, Meta
from app.cache.small_content import store
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.settings.options import CacheOptions
from app.settings.values import Reserve
from tests.content.core import CHUNK, FakeSource, RunningCore, pattern, running_core
from tests.support.waiting import until

MIB, GIB = 1 << 20, 1 << 30
FIFTH = Reserve(percent=20)
DEFAULT = CacheOptions().cache_min_free
CAPACITY = 1000 * CHUNK


@dataclass
class SharedDisk:
    """A disk of 1,000 chunks, of which other programs use `others` bytes."""

    core: RunningCore | None = None
    others: int = 0
    inodes: int = 0

    def measure(self) -> DiskSpace:
        cache = self.core.cache if self.core else ()
        used = sum(entry.held_bytes for entry in cache)
        return DiskSpace(CAPACITY, CAPACITY - self.others - used, self.inodes, max(0, self.inodes - 4 * len(cache)))


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SharedDisk:
    shared = SharedDisk()
    monkeypatch.setattr(Layout, "disk", lambda _layout: shared.measure())
    return shared


@pytest.mark.parametrize(
    ("reserve", "expected"), [(FIFTH, 40 * GIB), (Reserve(size=5 * GIB), 55 * GIB), (Reserve(), 60 * GIB)]
)
def test_room_is_what_others_and_the_reserve_leave(reserve: Reserve, expected: int) -> None:
    assert capacity_on(DiskSpace(100 * GIB, 50 * GIB), reserve, used=10 * GIB).spare == expected


@pytest.mark.parametrize(("percent_free", "gib"), [(20, 4), (18, 2), (16, 0)])
def test_default_room_on_a_disk_as_the_kubelet_leaves_it(percent_free: int, gib: int) -> None:
    assert capacity_on(DiskSpace(100 * GIB, percent_free * GIB), DEFAULT, used=0).spare == gib * GIB


@pytest.mark.parametrize("gib", [6, 20, 500])
@pytest.mark.parametrize("percent_free", [16, 17, 50])
def test_disk_is_measured_before_others_can_reach_the_threshold(gib: int, percent_free: int) -> None:
    disk = DiskSpace(gib * GIB, gib * GIB * percent_free // 100)
    written = capacity_on(disk, DEFAULT, used=GIB).watch_seconds * WRITE_RATE
    assert disk.free - written >= 0.15 * disk.size - 1


@pytest.mark.parametrize(
    ("inodes", "free", "entries", "surplus"),
    [(10**6, 100_000, 5000, 0), (10**6, 96_000, 5000, 1000), (10**6, 0, 300, 44), (0, 0, 5000, 0)],
)
def test_entries_go_when_inodes_are_short(inodes: int, free: int, entries: int, surplus: int) -> None:
    assert surplus_entries(DiskSpace(100 * GIB, 50 * GIB, inodes, free), FIFTH, entries) == surplus


async def test_reading_more_than_the_disk_leaves_the_reserve(tmp_path: Path, disk: SharedDisk) -> None:
    disk.others = 700 * CHUNK
    data = pattern(400 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB, min_free=FIFTH) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
        assert 200 * CHUNK <= disk.measure().free <= 220 * CHUNK


async def test_idle_cache_gives_way(tmp_path: Path, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.evictor.STEP_BYTES", 10 * CHUNK)
    data = pattern(300 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB, min_free=FIFTH) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
        disk.others = 690 * CHUNK
        await until(lambda: disk.measure().free >= 200 * CHUNK)
        assert disk.core.cache.used_bytes >= 100 * CHUNK


async def test_cache_gives_way_to_each_step_of_a_pull(tmp_path: Path, disk: SharedDisk) -> None:
    """The clock stands still, so bytes that were just evicted must not count as room."""
    disk.others = 750 * CHUNK
    data = pattern(80 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB, min_free=DEFAULT) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
        assert disk.core.cache.used_bytes == len(data)
        for others in range(755, 825, 5):
            disk.others = others * CHUNK
            await disk.core.cache.watch.restore_reserve()
            assert disk.measure().free >= 160 * CHUNK
        assert disk.core.cache.used_bytes >= CHUNKS_MIN * CHUNK


async def test_disk_is_watched_again_after_an_unexpected_error(
    tmp_path: Path, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [RuntimeError("a defect")]

    def fail_once(_watch: DiskWatch) -> None:
        if errors:
            raise errors.pop()

    monkeypatch.setattr(DiskWatch, "close_unused_files", fail_once)
    data = pattern(80 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB, min_free=DEFAULT) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
        await until(lambda: "a defect" in caplog.text)
        disk.others = 800 * CHUNK
        await until(lambda: disk.measure().free >= 160 * CHUNK)


async def test_full_disk_has_room_only_for_transfers(
    tmp_path: Path, disk: SharedDisk, caplog: pytest.LogCaptureFixture
) -> None:
    disk.others = 910 * CHUNK
    data = pattern(200 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream], quota=GIB, min_free=FIFTH, prefetch=True) as disk.core:
        cache = disk.core.cache
        await disk.core.cached(data, digest=Digest.of(data))
        assert len(upstream.fetched) == 200
        await cache.watch.restore_reserve()
        assert 0 < cache.used_bytes <= CHUNKS_MIN * CHUNK
        disk.core.clock.now += IDLE_SECONDS
        await cache.watch.restore_reserve()
        assert cache.used_bytes == 0
    assert len([record for record in caplog.records if record.levelno >= logging.WARNING]) == 1


async def test_margin_is_free_as_soon_as_a_transfer_ends(tmp_path: Path, disk: SharedDisk) -> None:
    disk.others = 845 * CHUNK
    data = pattern(40 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB, min_free=DEFAULT) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
        await disk.core.cache.watch.restore_reserve()
        assert disk.core.cache.used_bytes == 0


@pytest.mark.parametrize(("others", "kept"), [(760, 60), (820, 20)])
async def test_restart_keeps_what_the_disk_can_spare(tmp_path: Path, disk: SharedDisk, others: int, kept: int) -> None:
    data = pattern(60 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=GIB) as disk.core:
        await disk.core.cached(data, digest=Digest.of(data))
    disk.others = others * CHUNK
    async with running_core(tmp_path, [], quota=GIB, min_free=DEFAULT) as disk.core:
        await disk.core.cache.watch.restore_reserve()
        assert (kept - 4) * CHUNK <= disk.core.cache.used_bytes <= kept * CHUNK


async def test_oldest_entries_give_their_inodes_back(tmp_path: Path, disk: SharedDisk) -> None:
    disk.inodes = 400
    async with running_core(tmp_path, [], quota=GIB, min_free=FIFTH) as disk.core:
        cache, keys = disk.core.cache, [ContentKey(f"url:{number}") for number in range(100)]
        for key in keys:
            disk.core.clock.now += 1
            store(cache, Meta(key, 1, CHUNK), b"x")
        await cache.watch.restore_reserve()
        assert [entry.meta.key for entry in cache] == keys[10:]


async def test_prefetching_ends_when_its_room_is_taken(tmp_path: Path, disk: SharedDisk) -> None:
    data = pattern(300 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream], quota=GIB, min_free=FIFTH, prefetch=True) as disk.core:
        content, entry = disk.core.content(data)
        await disk.core.read(content, entry, ByteRange(0, 1))
        disk.others = 750 * CHUNK
        await disk.core.cache.watch.restore_reserve()
        await disk.core.settled()
        assert len(upstream.fetched) < 300


async def test_only_files_that_fit_together_are_prefetched(tmp_path: Path) -> None:
    data = pattern(30 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=100 * CHUNK, prefetch=True) as core:
        files = [core.content(data, digest=Digest.of(data), host=host) for host in "abc"]
        assert [core.prefetcher.read(*file, 0, whole=True) for file in files] == [True, True, False]


async def test_evicted_chunks_are_not_prefetched_again(tmp_path: Path) -> None:
    data = pattern(100 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream], prefetch=True) as core:
        content, entry = core.content(data)
        with core.reader.reading(content, entry):
            await core.read(content, entry, ByteRange(0, 1))
            await core.downloader.at_rest(entry)
            received = core.downloader.received_bytes(entry)
            core.cache.make_room(core.cache.quota)
            assert core.downloader.received_bytes(entry) >= received, "other nodes would take this one for stalled"
            await core.settled()
        assert len(upstream.fetched) == len({chunk for chunk, _ in upstream.fetched})
