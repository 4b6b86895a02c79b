"""Uncacheable files, which pass from upstream to a single client."""

import asyncio
import errno
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from app.cache.open_file import MemoryFile, OpenFile
from app.content.byte_range import ByteRange
from app.fetching import uncached
from app.fetching.uncached import UncachedResponse
from tests.content.core import pattern
from tests.support.waiting import until

MIB = 1 << 20
WINDOW_BYTES = 8 * MIB


async def test_upstream_continues_after_each_megabyte_that_a_slow_client_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Servers close connections that take nothing for long: nginx after a minute."""
    monkeypatch.setattr(uncached, "WINDOW_BYTES", WINDOW_BYTES)
    size = WINDOW_BYTES + 4 * MIB
    response = UncachedResponse(ByteRange(0, size), folder=tmp_path, room=size)

    def send() -> None:
        for _ in range(size // MIB):
            response.write(bytes(MIB))

    async def fetch(_response: UncachedResponse) -> None:
        await asyncio.to_thread(send)

    async def received(count: int) -> None:
        await until(lambda: response.progress() >= count)

    driving = asyncio.create_task(response.drive(fetch))
    with closing(response):
        await received(WINDOW_BYTES)
        async with aclosing(response.slices(ByteRange(0, size))) as slices:
            for taken in range(4):
                assert (await anext(slices)).count == MIB
                await received(WINDOW_BYTES + taken * MIB)
            assert sum([part.count async for part in slices]) == size - 4 * MIB
    await driving


async def test_response_continues_in_memory_when_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, write = pattern(3 * MIB), OpenFile.write

    def no_space(file: OpenFile, piece: bytes, offset: int) -> None:
        if offset > MIB and not isinstance(file, MemoryFile):
            raise OSError(errno.ENOSPC, "No space left on device")
        write(file, piece, offset)

    async def fetch(response: UncachedResponse) -> None:
        for start in range(0, len(data), 700_000):
            response.write(data[start : start + 700_000])

    monkeypatch.setattr(OpenFile, "write", no_space)
    response = UncachedResponse(ByteRange(0, len(data)), folder=tmp_path, room=len(data))
    await response.drive(fetch)
    assert b"".join([part.read() async for part in response.slices(None)]) == data
