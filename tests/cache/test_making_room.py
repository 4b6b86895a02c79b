"""The cache evicts chunks of one file while clients read another."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from app.cache.entry import Entry
from app.cache.eviction import victims
from app.cache.layout import Layout, Meta
from app.cache.open_file import OpenFile
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.download import downloader as flight
from tests.content.core import FakeSource, RunningCore, pattern, running_core
from tests.support.clock import Clock
from tests.support.disks import memory_disk

CHUNK = 4096
"""One disk block: the smallest space that can be freed."""

RECHECK_SECONDS = 700.0
"""After this time without a check, a chunk is hashed before it is read."""


def read_another_file(core: RunningCore, chunks: int) -> None:
    """Fetch another file of this many chunks, for which the cache must evict others."""
    other, entry = core.content(bytes(chunks * CHUNK), name="other")
    for chunk in range(chunks):
        core.downloader.join(other, entry, chunk)


async def test_chunk_evicted_after_a_shared_check_is_fetched_again(tmp_path: Path) -> None:
    """The second reader resumes after the first one, and the chunk may have been evicted meanwhile."""
    data, clock, wanted = pattern(4 * CHUNK), Clock(), ByteRange(0, CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=4 * CHUNK, chunk_size=CHUNK, clock=clock) as core:
        content, entry = await core.cached(data)
        clock.now += RECHECK_SECONDS

        async def first() -> bytes:
            got = await core.read(content, entry, wanted)
            read_another_file(core, 4)
            return got

        assert await asyncio.gather(first(), core.read(content, entry, wanted)) == [data[:CHUNK]] * 2
        await core.assert_nothing_is_left_behind()


async def test_caching_resumes_after_the_disk_was_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = pattern(40 * CHUNK)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        with monkeypatch.context() as patch:
            patch.setattr(OpenFile, "reserve", full)
            assert await core.read(content, entry, ByteRange(0, CHUNK)) == data[:CHUNK]
            await core.settled()
        assert (entry.present, core.counts.not_kept) == (0, 1)
        await asyncio.sleep(flight.IN_MEMORY_SECONDS + 1)
        assert await core.read(content, entry) == data
        await core.settled()
        assert entry.whole


async def test_file_purged_while_being_read_stays_within_the_quota(tmp_path: Path) -> None:
    quota = 80 * CHUNK
    data = pattern(10 * quota)
    async with running_core(tmp_path, [FakeSource(data)], quota=quota, chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        got, held_bytes_max = 0, 0
        with core.reader.reading(content, entry) as reading:
            async for part in reading.slices():
                got += part.count
                if got > quota // 4 and core.cache.get(content.key) is entry:
                    core.cache.forget(entry)
                held_bytes_max = max(held_bytes_max, entry.held_bytes)
        assert got == len(data)
        assert held_bytes_max <= quota


@pytest.mark.usefixtures("no_holes")
async def test_large_file_stays_within_the_quota_without_holes(tmp_path: Path) -> None:
    quota = 80 * CHUNK
    data = pattern(4 * quota)
    async with running_core(tmp_path, [FakeSource(data)], quota=quota, chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        assert await core.read(content, entry) == data
        assert os.fstat(entry.file().fileno()).st_blocks * 512 <= quota + CHUNK


@pytest.mark.usefixtures("no_holes")
async def test_new_files_stay_within_the_quota_without_holes(tmp_path: Path) -> None:
    """Space is only freed with a whole file."""
    data, quota = pattern(60 * CHUNK), 80 * CHUNK
    async with running_core(tmp_path, [FakeSource(data)], quota=quota, chunk_size=CHUNK) as core:
        await core.cached(data)
        read_another_file(core, 60)
        await core.settled()
        files = (tmp_path / "v2" / "contents").rglob("data")
        assert sum(file.stat().st_blocks * 512 for file in files) <= quota


async def test_cached_reads_do_not_wait_for_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """statvfs blocks while a disk is busy or a network file system is unreachable."""
    data = pattern(4 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        content, entry = await core.cached(data)
        monkeypatch.setattr(Layout, "disk", lambda _layout: pytest.fail("a cached read called statvfs"))
        assert await core.read(content, entry) == data
        held = core.reader.pin_slice(content, entry, 0, CHUNK)
        assert held is not None
        core.reader.release(entry, held)


@pytest.mark.system
async def test_cache_on_a_smaller_disk_keeps_the_latest_file(tmp_path: Path) -> None:
    """Nodes that run from memory have a small tmpfs, far smaller than the default of --cache-size."""
    disk_bytes, file_bytes = 24 << 20, 10 << 20
    with memory_disk(tmp_path, disk_bytes) as root:
        for number in range(3):
            data = pattern(file_bytes, number)
            async with running_core(root, [FakeSource(data)], quota=10 << 30, chunk_size=1 << 20) as core:
                _, entry = await core.cached(data, digest=Digest.of(data))
                assert entry.whole
                assert core.counts.not_kept == 0
                assert disk_bytes - (6 << 20) < core.cache.limit <= disk_bytes


@pytest.mark.parametrize("readers", [0, 1])
def test_missing_chunks_do_not_delay_eviction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, readers: int) -> None:
    """Of a file with a million chunks, the event loop examined each one whenever it had to make room."""
    chunks, examined = 1_000_000, []
    entry = Entry.create(Meta(ContentKey("url:large"), chunks * CHUNK, CHUNK), tmp_path / "entry")
    entry.commit(chunks // 2, bytes(32), 1.0)
    entry.readers = readers
    has = Entry.has
    monkeypatch.setattr(Entry, "has", lambda entry, index: examined.append(index) or has(entry, index))
    [(_, evicted)] = victims([entry])
    assert list(evicted) == [chunks // 2]
    assert len(examined) <= 1
