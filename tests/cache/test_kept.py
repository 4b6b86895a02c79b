"""The cache never gives up kept content by itself (`ChunkCache.keep`)."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from app.cache.capacity import CHUNKS_MIN, DiskSpace
from app.cache.chunk_cache import TRUST_SECONDS, UNREADABLE_SECONDS, ChunkCache
from app.cache.entry import Entry
from app.cache.evictor import IDLE_SECONDS
from app.cache.layout import Layout, Meta
from app.cache.ownership import CacheRefused
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.settings.values import Reserve
from tests.content.core import CHUNK, FakeSource, RunningCore, pattern, running_core

DATA = pattern(40 * CHUNK)
DIGEST = Digest.of(DATA)
KEPT = frozenset({str(DIGEST)})


async def fetch_kept(core: RunningCore) -> Entry:
    core.cache.keep(KEPT)
    _, entry = await core.cached(DATA, digest=DIGEST)
    assert (entry.whole, core.cache.kept_bytes) == (True, len(DATA))
    return entry


@pytest.mark.parametrize("chunks", [20, 44, 100])
async def test_transfers_have_their_room_on_top_of_kept_content(tmp_path: Path, chunks: int) -> None:
    other = pattern(200 * CHUNK, 1)
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream], quota=chunks * CHUNK) as core:
        kept = await fetch_kept(core)
        upstream.data = other
        await core.cached(other)
        capacity = max(CHUNKS_MIN, chunks - 40)
        assert core.cache.limit == len(DATA) + capacity * CHUNK >= core.cache.used_bytes
        assert core.cache.chunks_ahead(1000) == capacity // 4
        assert len(upstream.fetched) == 240
        core.cache.make_room(1 << 30)
        assert (kept.whole, core.cache.used_bytes) == (True, len(DATA))


@pytest.mark.parametrize("disk", [DiskSpace(1 << 30, 0), DiskSpace(1 << 30, 1 << 30, 100, 0)], ids=["bytes", "inodes"])
async def test_full_disk_takes_only_released_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk: DiskSpace
) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)], min_free=Reserve(percent=20)) as core:
        await fetch_kept(core)
        monkeypatch.setattr(Layout, "disk", lambda _layout: disk)
        core.clock.now += IDLE_SECONDS
        await core.cache.watch.restore_reserve()
        assert core.cache.used_bytes == len(DATA)
        core.cache.keep(frozenset())
        await core.cache.watch.restore_reserve()
        assert core.cache.used_bytes == core.cache.kept_bytes == 0


async def test_kept_empty_file_outlasts_other_empty_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.chunk_cache.EMPTY_MAX", 2)
    async with running_core(tmp_path, []) as core:
        kept = store(core.cache, Meta(ContentKey("url:kept"), 0, CHUNK), b"")
        core.cache.keep(frozenset({kept.meta.content_id}))
        for number in range(10):
            core.cache.create(Meta(ContentKey(f"url:{number}"), 1, CHUNK))
        assert [entry.meta.key.text for entry in core.cache] == ["url:kept", "url:8", "url:9"]


async def test_damaged_chunk_is_repaired_without_its_neighbours(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, _ = core.content(DATA, digest=DIGEST)
        entry = await fetch_kept(core)
        entry.file().write(b"rot", 5 * CHUNK)
        core.clock.now += TRUST_SECONDS
        upstream.fetched.clear()
        assert await core.read(content, entry) == DATA
        await core.settled()
        assert [chunk for chunk, _ in upstream.fetched] == [5]
        assert (entry.whole, core.cache.kept_bytes) == (True, len(DATA))


async def test_kept_bytes_follow_the_set_and_a_purge(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        entry = await fetch_kept(core)
        core.cache.keep(frozenset({"other"}))
        assert core.cache.kept_bytes == 0
        core.cache.keep(KEPT)
        assert core.cache.kept_bytes == len(DATA)
        core.cache.forget(entry)
        core.cache.keep(frozenset())
        assert core.cache.kept_bytes == core.cache.used_bytes == 0


@asynccontextmanager
async def restarted(root: Path, chunk_size: int = CHUNK, kept: frozenset[str] = KEPT) -> AsyncIterator[ChunkCache]:
    async with (
        Threads() as threads,
        ChunkCache(root, quota=1 << 20, chunk_size=chunk_size, threads=threads, kept=kept).open() as cache,
    ):
        yield cache


def fail(*_: object, **__: object) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


async def test_other_chunk_size_is_refused_while_content_is_kept(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        await fetch_kept(core)
        store(core.cache, Meta(ContentKey("url:other"), 1, CHUNK), b"x")
    with pytest.raises(CacheRefused, match=f"start with --chunk-size {CHUNK}"):
        async with restarted(tmp_path, 2 * CHUNK):
            pass
    async with restarted(tmp_path) as cache:
        assert cache.used_bytes == len(DATA) + 1
    async with restarted(tmp_path, 2 * CHUNK, frozenset()) as cache:
        assert len(cache) == 0


@pytest.mark.parametrize("failing", ["read_whole", "read_records", "Entry.move"])
async def test_error_during_a_start_deletes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        entry = await fetch_kept(core)
        entry.move(core.cache.layout.content(ContentKey("url:before promotion")))
    with monkeypatch.context() as patch:
        patch.setattr(f"app.cache.entry.{failing}", fail)
        async with restarted(tmp_path):
            pass
    async with restarted(tmp_path) as cache:
        assert cache.kept_bytes == len(DATA)


async def test_unreadable_chunk_is_dropped_only_if_the_error_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        entry = await fetch_kept(core)
        for lasts in (False, True):
            core.clock.now += TRUST_SECONDS
            with monkeypatch.context() as patch:
                patch.setattr(os, "preadv", fail)
                with pytest.raises(OSError, match="Input/output"):
                    await core.cache.check(entry, 0)
                if not lasts:
                    patch.undo()
                core.clock.now += UNREADABLE_SECONDS
                assert await core.cache.check(entry, 0) is not lasts
        assert entry.present == 39


async def test_file_that_cannot_be_looked_up_is_not_deleted(tmp_path: Path) -> None:
    async with running_core(tmp_path, []) as core:
        entry = store(core.cache, Meta(ContentKey("url:kept"), 1, CHUNK), b"x")
        data = Path(f"{entry.folder}/data")
        data.unlink()
        assert entry.is_deleted()
        data.symlink_to(data)  # ELOOP stands for any other error.
        assert not entry.is_deleted()


@pytest.mark.usefixtures("no_holes")
async def test_damaged_chunk_does_not_delete_the_rest_without_holes(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, _ = core.content(DATA, digest=DIGEST)
        entry = await fetch_kept(core)
        entry.file().write(bytes(8 * CHUNK), 0)
        core.clock.now += TRUST_SECONDS
        with core.reader.reading(content, entry):
            assert not any([await core.cache.check(entry, index) for index in range(8)])
        assert core.cache.kept_bytes == 32 * CHUNK
