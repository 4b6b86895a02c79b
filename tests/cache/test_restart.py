"""A process starts with the cache of a former one, whose clients may still have to read their sockets."""

import mmap
import os
import socket
from contextlib import aclosing
from pathlib import Path

import pytest

from app.content.byte_range import ByteRange
from app.content.source import SourceKind
from app.errors import Unobtainable
from tests.content.core import Behaviour, FakeSource, dies, pattern, running_core
from tests.content.faults import send_corrupt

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
        core.cache.make_room(core.cache.quota - core.cache.used_bytes * 3 // 4)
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


async def test_next_process_does_not_change_bytes_in_a_socket(tmp_path: Path) -> None:
    data = pattern(4 * CHUNK)
    upstream = FakeSource(data)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        async with running_core(tmp_path, [upstream], chunk_size=CHUNK) as core:
            content, entry = core.content(data)
            await core.read(content, entry, ByteRange(CHUNK, 2 * CHUNK))
            await core.settled()
            upstream.behaviours = [Behaviour(dies, right=CHUNK // 2)]
            with core.reader.reading(content, entry) as reading:
                async with aclosing(reading.slices(ByteRange(0, CHUNK))) as slices:
                    part = await anext(slices)
                    with server.accept()[0] as connection:
                        os.sendfile(connection.fileno(), part.file.fileno(), part.offset, part.count)
        sources = [FakeSource(data, [Behaviour(send_corrupt)], kind=SourceKind.PEER)]
        async with running_core(tmp_path, sources, chunk_size=CHUNK) as core:
            content, entry = core.content(data)
            assert entry.present == 1
            with pytest.raises(Unobtainable):
                await core.read(content, entry)
            assert client.recv(part.count, socket.MSG_WAITALL) == data[: part.count]
            sources.append(FakeSource(data))
            assert await core.read(content, entry) == data
            await core.settled()
            assert entry.whole
