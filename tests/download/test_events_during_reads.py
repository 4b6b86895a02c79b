"""Disk errors, purges, eviction, an emptied folder and a restart while clients read: each receives the right bytes."""

import asyncio
import errno
import mmap
import os
import random
import shutil
import socket
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from app.cache.chunk_cache import TRUST_SECONDS
from app.cache.layout import Meta
from app.cache.open_file import OpenFile
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.source import Content, SourceKind, Stat
from tests.content.core import UPSTREAM, Behaviour, FakeSource, RunningCore, dies, good, pattern, running_core
from tests.content.faults import rotten
from tests.support.seeds import SEED, sized

pytestmark = pytest.mark.search

ROUNDS = sized(5, soak=200)
CHUNK = 4 * mmap.PAGESIZE
SIZE = 6 * CHUNK + 1
"""Small enough that a socket accepts all of it while its client does not read."""

CLIENTS, EVENTS = 4, 8


class Disk:
    """A disk on which nothing can be written while `error` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.error = 0
        pwrite, fallocate, open_file = os.pwrite, OpenFile._fallocate, os.open

        def try_pwrite(fd: int, data: bytes, offset: int) -> int:
            self._fail_unless_in_memory(fd)
            return pwrite(fd, data, offset)

        def try_fallocate(file: OpenFile, mode: int, offset: int, length: int) -> None:
            self._fail_unless_in_memory(file.fileno())
            fallocate(file, mode, offset, length)

        def try_open(path: Any, flags: int, mode: int = 0o777, **options: Any) -> int:
            if self.error == errno.EROFS and flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
                raise OSError(self.error, "the disk is read-only")
            return open_file(path, flags, mode, **options)

        monkeypatch.setattr(os, "pwrite", try_pwrite)
        monkeypatch.setattr(OpenFile, "_fallocate", try_fallocate)
        monkeypatch.setattr(os, "open", try_open)

    def _fail_unless_in_memory(self, fd: int) -> None:
        error = self.error
        if error and "memfd" not in os.readlink(f"/proc/self/fd/{fd}"):
            raise OSError(error, "the disk fails")


async def disturb(core: RunningCore, disk: Disk, rng: random.Random) -> None:
    """Let something happen to the cache."""
    match rng.choice(("disk", "disk works", "purge", "evict", "empty the folder", "recheck")):
        case "disk":
            disk.error = rng.choice((errno.ENOSPC, errno.EROFS, errno.EIO))
        case "disk works":
            disk.error = 0
        case "purge":
            for entry in core.cache:
                core.cache.forget(entry)
        case "evict":
            core.cache.make_room(core.cache.quota)
        case "empty the folder":
            shutil.rmtree(core.cache.layout.root / "v2", ignore_errors=True)
        case "recheck":
            core.clock.now += TRUST_SECONDS
    await asyncio.sleep(rng.random() * 0.003)


async def send(core: RunningCore, connection: socket.socket, data: bytes, wanted: ByteRange) -> None:
    """Send a range as the server does: each slice is copied to the socket before the next is requested."""
    content = Content(ContentKey("url:test"), None, len(data), Stat(len(data), None), UPSTREAM)
    meta = Meta(content.key, len(data), CHUNK, source="test")
    try:
        entry = core.cache.create(meta)
    except OSError:
        entry = core.cache.scratch(meta)
    with connection, core.reader.reading(content, entry) as reading:
        async with aclosing(reading.slices(wanted)) as slices:
            async for part in slices:
                await asyncio.sleep(0.001)
                assert connection.send(part.read()) == part.count


async def read_during_events(folder: Path, disk: Disk, rng: random.Random) -> None:
    """Run two processes one after the other. Clients read their sockets only after both have ended."""
    data = pattern(SIZE, rng.randrange(1 << 30))
    received: list[tuple[socket.socket, bytes]] = []
    for _ in range(2):
        disk.error = 0
        peer = FakeSource(data, [Behaviour(rotten)], kind=SourceKind.PEER)
        upstream = FakeSource(data, [Behaviour(dies, right=rng.randrange(CHUNK)), Behaviour(good)])
        quota = rng.choice((2, 100)) * CHUNK
        async with (
            running_core(folder, [peer, upstream], quota=quota, chunk_size=CHUNK) as core,
            asyncio.TaskGroup() as tasks,
        ):
            for _ in range(CLIENTS):
                start = rng.choice((0, rng.randrange(SIZE)))
                wanted = ByteRange(start, rng.choice((SIZE, rng.randrange(start, SIZE) + 1)))
                client, connection = connected()
                received.append((client, data[wanted.start : wanted.stop]))
                tasks.create_task(send(core, connection, data, wanted))
                for _ in range(EVENTS // CLIENTS):
                    await disturb(core, disk, rng)
    for client, expected in received:
        with client:
            assert client.recv(len(expected), socket.MSG_WAITALL) == expected


def connected() -> tuple[socket.socket, socket.socket]:
    """Both ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        return client, server.accept()[0]


async def test_clients_receive_the_right_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, disk = random.Random(SEED), Disk(monkeypatch)
    for number in range(ROUNDS):
        async with asyncio.timeout(20):
            await read_during_events(tmp_path / str(number), disk, rng)
