"""The space of dropped chunks is freed and written again, but bytes that a client is reading do not change."""

import errno
import mmap
import os
from pathlib import Path

import pytest

from app.cache.entry import Entry
from app.cache.layout import Meta
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from tests.content.core import Behaviour, FakeSource, dies, good, pattern, running_core

MIB = 1 << 20
PAGE = mmap.PAGESIZE


def whole_entry(folder: Path) -> Entry:
    """Return an entry with four cached chunks of 1 MiB."""
    entry = Entry.create(Meta(ContentKey("url:x"), 4 * MIB, MIB), folder)
    file = entry.file()
    os.pwrite(file.fileno(), b"x" * 4 * MIB, 0)
    for index in range(4):
        entry.commit(index, bytes(32), 1.0)
    return entry


def test_dropped_chunk_is_writable_only_when_nobody_reads_it(tmp_path: Path) -> None:
    entry = whole_entry(tmp_path / "x")
    with entry.pinned(2, 3):
        entry.drop(range(2, 3))
        entry.drop(range(3, 4))
        entry.allow_overwriting(2)
        assert (entry.is_writable(2), entry.is_writable(3)) == (False, True)
        assert os.pread(entry.file().fileno(), 3 * MIB, 0) == b"x" * 3 * MIB, "a response is about to send these bytes"
    entry.allow_overwriting(2)
    assert entry.is_writable(2)
    assert os.stat(tmp_path / "x" / "data").st_blocks * 512 == 3 * MIB


def test_page_of_two_chunks_is_freed_with_the_second(tmp_path: Path) -> None:
    size = 3 * PAGE // 2
    entry = Entry.create(Meta(ContentKey("url:x"), 6 * size, size), tmp_path / "x")
    entry.file().write(b"x" * 6 * size, 0)
    for index in range(6):
        entry.commit(index, bytes(32), 1.0)
    for index in (0, 1, 5, 4):
        entry.drop(range(index, index + 1))
    assert os.pread(entry.file().fileno(), 2 * size, 2 * size) == b"x" * 2 * size
    assert os.stat(tmp_path / "x" / "data").st_blocks * 512 == 2 * size


async def test_failed_fetch_resumes_at_the_same_byte(tmp_path: Path) -> None:
    data = pattern(4000)
    source = FakeSource(data)
    async with running_core(tmp_path, [source], chunk_size=2000) as core:
        content, entry = core.content(data)
        await core.read(content, entry, ByteRange(2000, 4000))
        source.behaviours = [Behaviour(dies, right=600)]
        assert await core.read(content, entry, ByteRange(0, 300)) == data[:300]
        await core.settled()
        source.behaviours = [Behaviour(good)]
        source.fetched.clear()
        assert await core.read(content, entry, ByteRange(0, 2000)) == data[:2000]
        assert source.fetched == [(0, ByteRange(600, 2000))]


async def test_chunk_passes_through_memory_if_no_file_can_be_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    data = pattern(4000)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=2000) as core:
        content, entry = core.content(data)
        with monkeypatch.context() as patch:
            patch.setattr(Entry, "file", fail)
            assert await core.read(content, entry) == data
        await core.assert_nothing_is_left_behind()


@pytest.mark.parametrize("chunk_size", [4 * PAGE, 3 * PAGE, 5000], ids=["even", "odd", "no whole pages"])
async def test_partly_evicted_file_becomes_complete_again(tmp_path: Path, chunk_size: int) -> None:
    data = pattern(64 * PAGE)
    source = FakeSource(data)
    async with running_core(tmp_path, [source], quota=2 * len(data), chunk_size=chunk_size) as core:
        await core.cached(data)
        core.cache.make_room(len(data) * 3 // 2)
        content, entry = core.content(data)
        assert not entry.whole
        assert await core.read(content, entry) == data
        await core.settled()
        assert entry.whole
        assert core.counts.not_kept == 0


async def test_chunk_that_was_dropped_during_a_read_is_cached_again(tmp_path: Path) -> None:
    data = pattern(64 * PAGE)
    source = FakeSource(data)
    async with running_core(tmp_path, [source], chunk_size=5000) as core:
        content, entry = await core.cached(data)
        with entry.pinned(20, 21):
            core.cache.drop(entry, range(20, 21))
        source.fetched.clear()
        assert await core.read(content, entry) == data
        await core.settled()
        assert entry.whole
        assert [index for index, _ in source.fetched] == [20]


def test_new_entry_does_not_overwrite_an_undeleted_folder(tmp_path: Path) -> None:
    """Clients may still be reading the old file."""
    folder = tmp_path / "x"
    old_file = whole_entry(folder).file()
    new_file = Entry.create(Meta(ContentKey("url:x"), 100, 100), folder).file()
    os.pwrite(new_file.fileno(), b"y" * 100, 0)
    assert os.pread(old_file.fileno(), 100, 0) == b"x" * 100


async def test_verified_file_in_an_unmovable_folder_is_not_overwritten(tmp_path: Path) -> None:
    data, other = pattern(4000), pattern(4000, seed=1)
    digest = Digest.of(data)
    source = FakeSource(data)
    async with running_core(tmp_path, [source], chunk_size=2000) as core:
        obstacle = core.cache.layout.content(ContentKey.of_digest(digest))
        obstacle.mkdir(parents=True)
        (obstacle / "file").touch()
        content, entry = core.content(data, digest=digest)
        assert await core.read(content, entry) == data
        assert entry.verified
        source.data = other
        second_content, second_entry = core.content(data, digest=digest)
        assert second_entry is not entry
        await core.read(second_content, second_entry, ByteRange(0, 2000))
        assert await core.read(content, entry) == data
