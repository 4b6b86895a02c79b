"""ext4 makes a disk read-only after an error: what is cached is still served, and the rest passes through memory."""

import errno
import os
from pathlib import Path

import pytest

from app.cache.chunk_cache import TRUST_SECONDS
from app.content.byte_range import ByteRange
from tests.content.core import CHUNK, FakeSource, pattern, running_core


async def test_cached_chunks_of_a_read_only_disk_are_served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_file = os.open

    def open_read_only(path: str, flags: int, mode: int = 0o777) -> int:
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            raise OSError(errno.EROFS, "Read-only file system")
        return open_file(path, flags, mode)

    data = pattern(5 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(data)
        assert await core.read(content, entry, ByteRange(0, 3 * CHUNK)) == data[: 3 * CHUNK]
        await core.settled()
        assert entry.present == 3
        monkeypatch.setattr(os, "open", open_read_only)
        for _ in range(2):
            assert await core.read(content, entry) == data
            core.clock.now += TRUST_SECONDS
        assert {chunk for chunk, _ in upstream.fetched[3:]} == {3, 4}
