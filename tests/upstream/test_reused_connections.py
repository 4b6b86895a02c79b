"""Which connections to upstream are reused, and which must not be."""

import asyncio
import contextlib
import random
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from app.errors import PeerdError
from app.http1 import Connection
from app.upstream.source import UpstreamSource
from tests.upstream.conversation import Asked, Wire, part, response, upstream
from tests.upstream.reading import content, etag, fetch, file

DATA = random.Random(1).randbytes(20_017)
SIZE = len(DATA)


async def honest(asked: Asked, wire: Wire) -> None:
    await wire.send(part(DATA, asked, ETag='"e"'))


async def test_connection_is_reused(source: UpstreamSource) -> None:
    async with upstream(honest) as store:
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        for start in range(5):
            await fetch(source, what, start, start + 1000)
        await fetch(source, what, 0, SIZE)
        assert store.connections == 1


async def test_closed_idle_connection_is_replaced(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        if len(store.asked) == 2:
            wire.close()
        else:
            await wire.send(part(DATA, asked, ETag='"e"'))

    async with upstream(script) as store:
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        assert await fetch(source, what, 0, 9) == DATA[:9]
        assert await fetch(source, what, 9, 20) == DATA[9:20]
        assert store.connections == 2


@pytest.mark.parametrize("closes", [True, False])
async def test_unrequested_response_is_ignored(source: UpstreamSource, closes: bool) -> None:
    """A server may send 408 on an idle connection (RFC 9110, section 15.5.9)."""

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(part(DATA, asked, ETag='"e"'))
        if len(store.asked) == 1:
            await asyncio.sleep(0.1)
            await wire.send(response(408, connection="close"))
            if closes:
                wire.close()

    async with upstream(script) as store:
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        assert await fetch(source, what, 0, 9) == DATA[:9]
        await asyncio.sleep(0.3)
        assert await fetch(source, what, 9, 20) == DATA[9:20]
        assert store.connections == 2


@pytest.mark.parametrize(
    "head",
    [
        "404 Not Found\r\nContent-Length: 0\r\nContent-Length: 20000",
        "404 Not Found\r\nContent-Length: 0\r\nTransfer-Encoding: chunked",
        "404 Not Found\r\nContent-Length: \xb2",
        "101 Switching Protocols\r\nContent-Length: 0",
    ],
)
async def test_connection_with_ambiguous_response_is_not_reused(source: UpstreamSource, head: str) -> None:
    """Data after such a response could be mistaken for the next response."""

    async def script(asked: Asked, wire: Wire) -> None:
        if len(store.asked) > 1:
            await wire.send(part(DATA, asked, ETag='"e"'))
            return
        await wire.send(f"HTTP/1.1 {head}\r\n\r\n".encode("latin-1"))
        await asyncio.sleep(0.1)
        with contextlib.suppress(ConnectionError):
            await wire.send(response(206, b"evil", Content_Range=f"bytes 0-3/{SIZE}", ETag='"e"'))

    async with upstream(script) as store:
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        with pytest.raises(PeerdError):
            await fetch(source, what, 0, 4)
        await asyncio.sleep(0.2)
        assert await fetch(source, what, 0, 4) == DATA[:4]
        assert store.connections > 1


async def test_connection_of_a_failed_transfer_is_not_reused(
    source: UpstreamSource, executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At a limit of threads, `submit` raises an error after it has queued the function, which another thread runs."""
    files, queued, submit = {"/a": DATA, "/b": DATA[::-1]}, [], executor.submit

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(part(files[asked.target], asked, ETag='"e"'))

    def queue_and_fail(transfer: Callable, connection: Connection) -> None:
        queued.append(connection)
        raise RuntimeError("can't start new thread")

    def submit_after_queued(transfer: Callable, connection: Connection) -> Future:
        """The queued transfer sends its request just before the next one."""
        queued[0].send(b"GET /a HTTP/1.1\r\nHost: h\r\nRange: bytes=0-8\r\n\r\n")
        return submit(transfer, connection)

    async with upstream(script) as store:
        first, second = (content(file(f"{store.url}{path}"), SIZE, etag('"e"')) for path in files)
        await fetch(source, first, 0, 9)
        monkeypatch.setattr(executor, "submit", queue_and_fail)
        with pytest.raises(RuntimeError):
            await fetch(source, first, 0, 9)
        monkeypatch.setattr(executor, "submit", submit_after_queued)
        assert await fetch(source, second, 0, 9) == files["/b"][:9]
