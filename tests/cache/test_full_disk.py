"""A disk that becomes full in the middle of a write: write(2) then returns fewer bytes, without an error."""

import resource
import signal
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from app.cache.capacity import DiskSpace
from app.cache.layout import Layout, Meta
from app.cache.small_content import store, store_aside
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Content, Stat
from app.download.uncached import UncachedResponse
from tests.content.core import CHUNK, FakeSource, in_pieces, pattern, read, running_core

DATA = pattern(2 * CHUNK)


@pytest.fixture
def nearly_full_disk() -> Iterator[None]:
    """No file can become longer than one and a half chunks (setrlimit(2), RLIMIT_FSIZE)."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    assert signal.getsignal(signal.SIGXFSZ) is signal.SIG_IGN, "Python ignores the signal, and gets EFBIG"
    resource.setrlimit(resource.RLIMIT_FSIZE, (CHUNK + CHUNK // 2, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.usefixtures("nearly_full_disk")
async def test_uncacheable_response_is_aborted_if_memory_refuses_it_too(tmp_path: Path) -> None:
    async with aclosing(in_pieces(DATA, len(DATA))) as pieces:
        response = UncachedResponse(pieces, 0, folder=tmp_path, borrow=AsyncMock(return_value=False))
        with pytest.raises(OSError, match="File too large"):
            await anext(response.slices(None))


@pytest.mark.usefixtures("nearly_full_disk")
async def test_document_is_not_cached(tmp_path: Path) -> None:
    digest = Digest.of(DATA)
    async with running_core(tmp_path, []) as core:
        with pytest.raises(OSError, match="File too large"):
            store(core.cache, Meta(ContentKey.of_digest(digest), len(DATA), CHUNK, digest, kind="manifest"), DATA)
        assert core.cache.get(ContentKey.of_digest(digest)) is None


async def test_blob_is_fetched_once_without_any_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root can still write to a full ext4 disk."""
    monkeypatch.setattr(Layout, "disk", lambda _layout: DiskSpace(1 << 40, 0))
    data = pattern(60 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(data, digest=Digest.of(data))
        with core.reader.reading(content, entry) as reading:
            assert await read(reading, slowly=True) == data
        assert len(upstream.fetched) == entry.meta.chunks


async def test_document_is_served_without_any_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other programs have filled the disk, and the cache is empty."""
    monkeypatch.setattr(Layout, "disk", lambda _layout: DiskSpace(1 << 40, 0))
    digest = Digest.of(DATA)
    async with running_core(tmp_path, []) as core:
        core.cache.make_room(CHUNK)
        meta = Meta(ContentKey.of_digest(digest), len(DATA), CHUNK, digest, kind="manifest")
        entry = store_aside(core.cache, meta, DATA)
        content = Content(meta.key, digest, len(DATA), Stat(len(DATA), None), None)
        assert await core.read(content, entry) == DATA


async def test_free_space_is_measured_for_each_chunk_only_if_it_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_core(tmp_path, []) as core:
        free = [1 << 40, 0]
        monkeypatch.setattr(Layout, "disk", lambda _layout: DiskSpace(1 << 40, free.pop()))
        core.cache.make_room(CHUNK)
        assert len(free) == 2
        core.clock.now += 1
        core.cache.make_room(CHUNK)
        assert core.cache.limit < core.cache.quota
        core.cache.make_room(CHUNK)
        assert core.cache.limit == core.cache.quota
