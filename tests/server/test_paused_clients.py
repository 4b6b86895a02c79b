"""A client that pauses anywhere in a response receives the right bytes, whatever happens to the cache meanwhile."""

import asyncio
import os
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from app.cache.chunk_cache import TRUST_SECONDS
from app.cache.entry import Entry
from app.cache.layout import CHECKSUM_SIZE, Meta
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.source import Candidate, Content, Demand, Sink, SourceKind, Stat
from app.download.uncached import UncachedResponse
from app.server.listener import Listener
from app.server.messages import send_slice
from tests.content.core import UPSTREAM, Behaviour, FakeSource, RunningCore, Sources, in_pieces, pattern, running_core
from tests.content.faults import send_corrupt
from tests.server.responding import begin
from tests.server.serving import for_clients
from tests.support.disks import disk
from tests.support.seeds import SEED, sized

pytestmark = pytest.mark.system

ROUNDS = sized(2, soak=20)
"""Pauses per combination of file system, read-ahead and chunk size."""

QUOTA = 16 << 20
FILES = {"/read": pattern(7_000_000, 1), "/other": pattern(20 << 20, 2)}
"""The paused client reads `/read`. Caching `/other`, which is larger than the cache, evicts it."""

SECONDS_MAX = 60
PIECE_BYTES = 256 << 10


def send_pieces(_behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    for start in range(span.start, span.stop, PIECE_BYTES):
        sink.write(memoryview(data)[start : min(start + PIECE_BYTES, span.stop)])


class TwoSources(Sources):
    """For each file: a peer that sends corrupt data, while `is_peer_corrupt` is set, and then upstream."""

    def __init__(self) -> None:
        super().__init__([])
        self.is_peer_corrupt = False
        self._of = {
            name: Sources(
                [
                    FakeSource(data, [Behaviour(send_corrupt)], kind=SourceKind.PEER),
                    FakeSource(data, [Behaviour(send_pieces)] * 2),
                ]
            )
            for name, data in FILES.items()
        }

    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        for candidate in self._of[content.key.text].candidates(content, chunk, demand):
            if candidate.trusted or self.is_peer_corrupt:
                yield candidate


class Application:
    """Serves the files, and changes the cache while a client pauses."""

    def __init__(self, core: RunningCore, sources: TwoSources, rng: random.Random) -> None:
        self._core = core
        self._sources = sources
        self._rng = rng

    def open(self, name: str) -> tuple[Content, Entry]:
        key, size = ContentKey(name), len(FILES[name])
        entry = self._core.cache.create(Meta(key, size, self._core.chunk_size, source="test"))
        return Content(key, None, size, Stat(size, None), UPSTREAM), entry

    async def __call__(self, scope: Any, _receive: Any, send: Any) -> None:
        """The ASGI application: `/kept` is read from the cache, `/passed` from upstream without caching it."""
        size = len(FILES["/read"])
        await begin(send, size)
        async with self._reading(scope["path"]) as slices:
            async for part in slices:
                await send_slice(part, send)
        await send({"type": "http.response.body", "body": b"", "more_body": False})

    @asynccontextmanager
    async def _reading(self, path: str) -> AsyncIterator[Any]:
        if path == "/kept":
            with self._core.reader.reading(*self.open("/read")) as reading:
                async with aclosing(reading.slices()) as slices:
                    yield slices
            return
        async with aclosing(in_pieces(FILES["/read"], 1 << 16)) as pieces:
            response = UncachedResponse(
                pieces, 0, folder=self._core.cache.layout.scratch, borrow=AsyncMock(return_value=False)
            )
            async with aclosing(response.slices(None)) as slices:
                yield slices

    async def read(self, name: str) -> None:
        assert await self._core.read(*self.open(name)) == FILES[name]

    async def drop_from_memory(self) -> None:
        """Drop the file from the page cache. The kernel then loads it in units as large as the read-ahead."""
        self._sources.is_peer_corrupt = False
        await self.read("/read")
        await self._core.settled()
        file = self.open("/read")[1].file()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._core.clock.now += TRUST_SECONDS

    async def evict(self) -> None:
        await self.read("/other")

    async def purge(self) -> None:
        self._core.cache.forget(self.open("/read")[1])
        await self.read("/read")

    async def corrupt_checksums(self) -> None:
        """Change the checksums of some chunks, so that they are fetched again."""
        entry = self.open("/read")[1]
        self._core.clock.now += TRUST_SECONDS
        for index in self._rng.sample(range(entry.meta.chunks), 3):
            entry.table.put(index, bytes(CHECKSUM_SIZE), is_cached=entry.has(index))
        await self.read("/read")

    async def disturb(self, *chosen: Callable[[], Awaitable[None]]) -> Sequence[str]:
        """Run the `chosen` changes, or random ones. Returns their names."""
        self._sources.is_peer_corrupt = True
        done = chosen or self._rng.choices(
            (self.evict, self.purge, self.corrupt_checksums), (3, 1, 2), k=self._rng.choice((1, 1, 2))
        )
        for one in done:
            await one()
        return [one.__name__ for one in done]


async def wrong_pages_after_pause(
    listener: Listener, target: str, pause_at: int, rng: random.Random, disturb: Any
) -> str:
    """Read a response with one pause. Returns a description if any of its pages are wrong."""
    data, loop = FILES["/read"], asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        await loop.sock_connect(client, (listener.address.host, listener.address.port))
        connection = rng.choice(("close", "keep-alive"))
        await loop.sock_sendall(
            client, f"GET {target} HTTP/1.1\r\nHost: x\r\nConnection: {connection}\r\n\r\n".encode()
        )
        received, disturbances = bytearray(await loop.sock_recv(client, 100)), None
        while (head := received.find(b"\r\n\r\n") + 4) < 4 or len(received) - head < len(data):
            if disturbances is None and len(received) >= pause_at:
                disturbances = await disturb()
            more = await loop.sock_recv(client, 1 << 18)
            assert more, f"aborted after {len(received)} bytes"
            received += more
    body = received[head:]
    wrong = sum(body[at : at + 4096] != data[at : at + 4096] for at in range(0, len(data), 4096))
    return f"{target} paused at {pause_at}, {disturbances}: {wrong} wrong pages" if wrong else ""


@pytest.mark.parametrize(
    ("file_system", "read_ahead_kib"), [("ext4", 8192), ("xfs", 8192), ("xfs", 128), *sized([], soak=[("ext4", 128)])]
)
async def test_bytes_in_a_socket_never_change(tmp_path: Path, file_system: str, read_ahead_kib: int) -> None:
    rng = random.Random(SEED)
    with disk(tmp_path, file_system, read_ahead_kib=read_ahead_kib) as root:
        for chunk_size in (64 << 10, 1 << 20, 300_000):
            sources = TwoSources()
            async with running_core(root / str(chunk_size), sources, quota=QUOTA, chunk_size=chunk_size) as core:
                application = Application(core, sources, rng)
                async with for_clients(application, drain_seconds=1) as listener:
                    size = len(FILES["/read"])
                    for number in range(ROUNDS):
                        await application.drop_from_memory()
                        target = rng.choice(("/kept", "/kept", "/kept", "/passed"))
                        pause_at, disturb = rng.choice((0, rng.randrange(size))), application.disturb
                        if (
                            number == 0
                        ):  # The most likely case: the rest is already in the socket when the cache evicts it.
                            target, pause_at, disturb = "/kept", size - (3 << 20), partial(disturb, application.evict)
                        async with asyncio.timeout(SECONDS_MAX):
                            assert not await wrong_pages_after_pause(listener, target, pause_at, rng, disturb)
                await core.assert_nothing_is_left_behind()
