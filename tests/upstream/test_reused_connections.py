"""Which connections to upstream are reused, and which must not be."""

import asyncio
import contextlib
import gc
import random
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from app.content.byte_range import ByteRange
from app.errors import PeerdError, TooManyConnections
from app.upstream.hosts import Probed
from app.upstream.source import UpstreamSource
from tests.support.origin import always, then_close
from tests.support.waiting import until
from tests.upstream.conversation import Asked, Wire, in_turn, part, response, serving, upstream
from tests.upstream.reading import content, etag, fetch, file

DATA = random.Random(1).randbytes(20_017)
SIZE = len(DATA)
honest = serving(DATA, ETag='"e"')


async def test_connection_is_reused(source: UpstreamSource) -> None:
    async with upstream(honest) as store:
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        for start in range(5):
            await fetch(source, what, start, start + 1000)
        await fetch(source, what, 0, SIZE)
        assert store.connections == 1


@pytest.mark.parametrize("size", [10, 3 << 20], ids=["arrives with the headers", "arrives later"])
@pytest.mark.parametrize(("unread", "connections"), [(0, 1), (1, 2)], ids=["all", "beginning"])
async def test_connection_of_an_opened_response_is_reused_after_its_end(
    source: UpstreamSource, size: int, unread: int, connections: int
) -> None:
    data = random.Random(2).randbytes(size)
    async with upstream(serving(data, ETag='"e"')) as store:
        for _request in range(2):
            received = bytearray()
            _, body = await source.respond(file(f"{store.url}/x"), {"Range": f"bytes=0-{size - 1}"})
            await body.copy_to(received.extend, size - unread)
            await body.close()
            assert received == data[: size - unread]
        assert store.connections == connections


async def test_closed_idle_connection_is_replaced(source: UpstreamSource) -> None:
    async with upstream(in_turn(honest, then_close(b""), honest)) as store:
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
        await wire.send(f"HTTP/1.1 {head}\r\n\r\n".encode("latin-1"))
        await asyncio.sleep(0.1)
        with contextlib.suppress(ConnectionError):
            await wire.send(response(206, b"evil", Content_Range=f"bytes 0-3/{SIZE}", ETag='"e"'))

    async with upstream(in_turn(script, honest)) as store:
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

    def queue_and_fail(work: Callable) -> None:
        queued.append(work)
        raise RuntimeError("can't start new thread")

    def submit_after_queued(work: Callable) -> Future:
        """The queued transfer runs just before the next one."""
        with pytest.raises(ConnectionAbortedError):
            queued.pop()()
        return submit(work)

    async with upstream(script) as store:
        first, second = (content(file(f"{store.url}{path}"), SIZE, etag('"e"')) for path in files)
        await fetch(source, first, 0, 9)
        monkeypatch.setattr(executor, "submit", queue_and_fail)
        with pytest.raises(RuntimeError):
            await fetch(source, first, 0, 9)
        monkeypatch.setattr(executor, "submit", submit_after_queued)
        assert await fetch(source, second, 0, 9) == files["/b"][:9]


async def test_dead_connections_are_no_outage(source: UpstreamSource) -> None:
    """After a restart of a load balancer, all kept connections are dead, and each new one works."""
    together, old = asyncio.Barrier(8), set[asyncio.StreamWriter]()

    async def script(asked: Asked, wire: Wire) -> None:
        if wire.writer in old:
            wire.reset()
            return
        if asked.target.startswith("/early"):
            old.add(wire.writer)
            await together.wait()
        await honest(asked, wire)

    async with upstream(script) as store:
        await asyncio.gather(*(source.stat(file(f"{store.url}/early-{number}")) for number in range(8)))
        assert await source.probe(file(f"{store.url}/x"), 20) is Probed.UP
        assert (await source.stat(file(f"{store.url}/x"))).size == SIZE


async def test_closed_connection_leaves_no_reference_to_the_sink(source, file_at) -> None:
    """A sink holds a file of the cache open, which would keep its disk space after a purge."""

    class Sink:
        def write(self, data: memoryview) -> None:
            """The bytes do not matter."""

    what, sink = content(await file_at(in_turn(honest, then_close(b""), honest)), SIZE, etag('"e"')), Sink()
    await fetch(source, what, 0, 9)
    held = weakref.ref(sink)
    gc.disable()
    try:
        await source.fetch(what, what.location, ByteRange(9, 20), sink.write)
        del sink
        await until(lambda: held() is None)
    finally:
        gc.enable()


@pytest.mark.parametrize("status", [429, 503])
async def test_refusal_during_another_response_is_about_connections(source: UpstreamSource, status: int) -> None:
    may_end = asyncio.Event()

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(part(DATA, asked, ETag='"e"')[:-1])
        await may_end.wait()
        await wire.send(DATA[8:9])

    async with upstream(in_turn(script, always(response(status)))) as store, asyncio.timeout(20):
        what = content(file(f"{store.url}/x"), SIZE, etag('"e"'))
        first = asyncio.create_task(fetch(source, what, 0, 9))
        await until(lambda: source._connections._receiving)
        with pytest.raises(TooManyConnections):
            await fetch(source, what, 9, 20)
        may_end.set()
        assert await first == DATA[:9]
