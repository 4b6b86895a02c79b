"""Many small files: what they count for, and how they are evicted."""

import asyncio
import os
from pathlib import Path

import pytest

from app.cache.capacity import CHUNKS_MIN, ENTRIES_UNCOUNTED, ENTRY_BYTES, DiskSpace
from app.cache.entry import Entry
from app.cache.evictor import STEP_ENTRIES
from app.cache.layout import Layout, Meta
from app.cache.small_content import store
from app.cache.usage import Usage
from app.content.key import ContentKey
from tests.content.core import CHUNK, FakeSource, InRuns, RunningCore, pattern, running_core

MIB, GIB = 1 << 20, 1 << 30
COUNT = 5 * STEP_ENTRIES


def add_files(core: RunningCore, count: int = COUNT) -> list[Entry]:
    entries = []
    for number in range(count):
        core.clock.now += 1
        entries.append(store(core.cache, Meta(ContentKey(f"url:{number}"), CHUNK, CHUNK), bytes(CHUNK)))
    return entries


async def test_quota_limits_what_the_files_take_on_disk(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], quota=MIB) as core:
        entries = add_files(core)
        await core.cache.watch.restore_reserve()
        left = list(core.cache)
        paths = [path for entry in left for path in (entry.folder, *entry.folder.iterdir())]
        assert sum(min(path.stat().st_blocks * 512, 4096) for path in paths) <= MIB + ENTRIES_UNCOUNTED * ENTRY_BYTES
        assert left == entries[-len(left) :]
        assert 0.9 * MIB < core.cache.usage.disk_bytes <= MIB
        assert core.cache.used_bytes == len(left) * CHUNK


async def test_requests_evict_one_step_and_open_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_core(tmp_path, [], quota=GIB) as core:
        add_files(core)
        monkeypatch.setattr(Entry, "file", lambda _entry: pytest.fail("eviction opened a file"))
        core.cache.evictor.quota = 0
        for _ in range(10):
            core.cache.make_room(MIB)
        assert len(core.cache) == COUNT - STEP_ENTRIES
        await core.cache.watch.restore_reserve()
        assert len(core.cache) == 0
        assert len(os.listdir(core.cache.layout.trash)) < STEP_ENTRIES


@pytest.mark.parametrize("in_runs", [False, True])
async def test_download_waits_for_their_deletion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_runs: bool
) -> None:
    """One chunk needs the room of eight files, which is eight steps."""
    monkeypatch.setattr("app.cache.evictor.STEP_ENTRIES", 1)
    source = FakeSource(data := pattern(8 * CHUNK))
    async with running_core(tmp_path, [InRuns(source) if in_runs else source], quota=256 * CHUNK) as core:
        cache = core.cache
        for number, size in enumerate([CHUNK // 8] * 56 + [249 * CHUNK]):
            core.clock.now += 1
            store(cache, Meta(ContentKey(f"url:{number}"), size, CHUNK), bytes(size))
        commit = cache.commit
        sizes = []

        def measuring(entry: Entry, index: int, checksum: bytes) -> None:
            commit(entry, index, checksum)
            sizes.append(cache.used_bytes)

        monkeypatch.setattr(cache, "commit", measuring)
        await core.cached(data)
        assert max(sizes) <= cache.quota


async def test_disk_gets_back_only_what_it_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_core(tmp_path, [], quota=GIB) as core:
        add_files(core)
        disk = DiskSpace(GIB, -10 * (ENTRY_BYTES + CHUNK))
        monkeypatch.setattr(Layout, "disk", lambda _layout: disk)
        await core.cache.watch.restore_reserve()
        assert COUNT - 15 <= len(core.cache) <= COUNT - 10


async def test_number_of_entries_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.disk_watch.ENTRIES_MAX", 10)
    async with running_core(tmp_path, [], quota=GIB) as core:
        kept, read, *others = add_files(core)
        core.cache.keep(frozenset({kept.meta.content_id}))
        read.readers += 1
        await core.cache.watch.restore_reserve()
        assert list(core.cache) == [kept, read, *others[-9:]]


async def test_kept_files_leave_transfers_their_room(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], quota=MIB) as core:
        core.cache.keep(frozenset(f"url:{number}" for number in range(COUNT)))
        add_files(core)
        await core.cache.watch.restore_reserve()
        assert len(core.cache) == COUNT
        assert core.cache.limit == core.cache.usage.disk_bytes + CHUNKS_MIN * CHUNK


async def test_latest_entries_without_chunks_stay_for_their_clients(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], quota=CHUNK) as core:
        entries = [core.cache.create(Meta(ContentKey(f"url:{number}"), 1, CHUNK)) for number in range(COUNT)]
        await core.cache.watch.restore_reserve()
        core.cache.make_room(MIB)
        assert list(core.cache) == entries[-ENTRIES_UNCOUNTED:]


async def test_keep_looks_only_at_what_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_core(tmp_path, [], quota=GIB) as core:
        entries, examined, is_kept = add_files(core, 10), set(), Usage.is_kept
        monkeypatch.setattr(Usage, "is_kept", lambda usage, entry: examined.add(entry) or is_kept(usage, entry))
        core.cache.keep(frozenset({"url:3"}))
        assert (core.cache.kept_bytes, examined) == (CHUNK, {entries[3]})


async def test_requests_run_while_entries_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.chunk_cache._ENTRIES_PER_TURN", 2)
    async with running_core(tmp_path, [], quota=GIB) as core:
        add_files(core, 4)
        request = asyncio.Event()
        asyncio.get_running_loop().call_soon(request.set)
        assert [request.is_set() async for _ in core.cache] == [False, False, True, True]


async def test_entries_that_change_between_steps_are_spared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.evictor.OLDEST_COUNT", 3 * STEP_ENTRIES)
    async with running_core(tmp_path, [], quota=GIB) as core:
        entries = add_files(core)
        read, kept = entries[10:12]
        for count in (COUNT - 5, 20):
            monkeypatch.setattr("app.cache.disk_watch.ENTRIES_MAX", count)
            await core.cache.watch.restore_reserve()
            read.touch(0, 1, core.clock.now + 1)
            core.cache.keep(frozenset({kept.meta.content_id}))
        assert list(core.cache) == [read, kept, *entries[-19:]]
