"""A process starts with the cache of a former one, whose clients may still have to read their sockets."""

import asyncio
import mmap
import os
import socket
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from app.cache.open_file import Slice
from app.cache.ownership import POLL_SECONDS
from app.content.byte_range import ByteRange
from app.content.source import SourceKind
from app.errors import Unobtainable
from tests.content.core import Behaviour, FakeSource, RunningCore, dies, pattern, running_core
from tests.content.faults import send_corrupt

CHUNK = 16 * mmap.PAGESIZE

Sockets = tuple[socket.socket, socket.socket]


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


@pytest.fixture
def sockets() -> Iterator[Sockets]:
    """Both ends of a TCP connection: the client's and the server's."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as connection,
    ):
        yield client, connection


def send_as_0_1(core: RunningCore, connection: socket.socket, part: Slice) -> None:
    """Do what peerd 0.1.x did: send references to the file's pages, and leave a cache without access records."""
    assert os.sendfile(connection.fileno(), part.file.fileno(), part.offset, part.count) == part.count
    core.cache.layout.records.rmdir()


async def test_eviction_does_not_change_bytes_in_a_socket_of_0_1(tmp_path: Path, sockets: Sockets) -> None:
    client, connection = sockets
    data = pattern(4 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        _, entry = await core.cached(data)
        file = entry.file()
        send_as_0_1(core, connection, Slice(file, 3 * CHUNK, CHUNK, SourceKind.CACHE))
    async with running_core(tmp_path, [], chunk_size=CHUNK) as core:
        await asyncio.sleep(2 * POLL_SECONDS)  # The cache sees that the former process has ended.
        content, entry = core.content(data)
        assert await core.read(content, entry) == data
        core.cache.make_room(core.cache.content_limit - 2 * CHUNK)
        assert core.cache.used_bytes <= 2 * CHUNK
        assert os.pread(file.fileno(), len(data), 0) == data, "whether a hole reaches the socket depends on the kernel"
        assert client.recv(CHUNK, socket.MSG_WAITALL) == data[3 * CHUNK :]


async def test_fetch_does_not_change_bytes_in_a_socket_of_0_1(tmp_path: Path, sockets: Sockets) -> None:
    client, connection = sockets
    data = pattern(4 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream], chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        await core.read(content, entry, ByteRange(CHUNK, 2 * CHUNK))
        await core.settled()
        upstream.behaviours = [Behaviour(dies, right=CHUNK // 2)]
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices(ByteRange(0, CHUNK))) as slices:
                part = await anext(slices)
                send_as_0_1(core, connection, part)
    sources = [FakeSource(data, [Behaviour(send_corrupt)], kind=SourceKind.PEER)]
    async with running_core(tmp_path, sources, chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        assert entry.present == 1
        with pytest.raises(Unobtainable):
            await core.read(content, entry)
        assert part.read() == data[: part.count]
        assert client.recv(part.count, socket.MSG_WAITALL) == data[: part.count]
        sources.append(FakeSource(data))
        _, entry = await core.cached(data)
        assert entry.whole


@pytest.mark.parametrize(("quota_chunks", "is_completed"), [(80, True), (20, False)])
async def test_incomplete_file_of_0_1_grows_within_the_quota(
    tmp_path: Path, quota_chunks: int, is_completed: bool
) -> None:
    data, quota = pattern(60 * CHUNK), quota_chunks * CHUNK
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        await core.read(*core.content(data), ByteRange(0, CHUNK))
        await core.settled()
        core.cache.layout.records.rmdir()
    async with running_core(tmp_path, [FakeSource(data)], quota=quota, chunk_size=CHUNK) as core:
        content, entry = core.content(data)
        file = entry.file()
        assert await core.read(content, entry) == data
        await core.settled()
        assert entry.whole is is_completed
        assert os.fstat(file.fileno()).st_blocks * 512 <= quota + core.cache.chunks_ahead(quota_chunks) * CHUNK


async def test_only_the_first_start_after_0_1_evicts_whole_files(tmp_path: Path) -> None:
    data = pattern(4 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        await core.cached(data)
        core.cache.layout.records.rmdir()
    async with running_core(tmp_path, [], chunk_size=CHUNK):
        pass
    async with running_core(tmp_path, [], chunk_size=CHUNK) as core:
        core.cache.make_room(core.cache.content_limit - 2 * CHUNK)
        assert 0 < core.cache.used_bytes <= 2 * CHUNK
