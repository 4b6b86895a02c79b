"""A process starts with the cache of a former one."""

import mmap
import os
from pathlib import Path

import pytest

from app.content.byte_range import ByteRange
from tests.content.core import FakeSource, pattern, running_core

CHUNK = 16 * mmap.PAGESIZE


async def test_clock_that_was_set_back_does_not_protect_old_files(tmp_path: Path) -> None:
    """A node without a battery-backed clock starts in the past."""
    old, new = pattern(4 * CHUNK), pattern(4 * CHUNK, seed=1)
    async with running_core(tmp_path, [FakeSource(old)], chunk_size=CHUNK) as core:
        _, entry = await core.cached(old)
        os.utime(f"{entry.folder}/data", times=(2e9, 2e9))
    async with running_core(tmp_path, [FakeSource(new)], chunk_size=CHUNK) as core:
        core.clock.now += 1
        new_content, _ = await core.cached(new, name="new")
        core.cache.make_room(core.cache.content_limit - len(new) - CHUNK // 2)
        assert [entry.meta.key for entry in core.cache] == [new_content.key]


@pytest.mark.usefixtures("no_holes")
async def test_incomplete_file_becomes_complete_without_holes(tmp_path: Path) -> None:
    """No chunk can be added to the former file, because a part of any missing one may have been sent."""
    data = pattern(8 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        await core.read(content, entry, ByteRange(4 * CHUNK, 5 * CHUNK))
        await core.settled()
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        for _ in range(2):
            _, entry = await core.cached(data)
        assert entry.whole
