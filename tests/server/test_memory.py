"""The requests of all connections of a listener share a limited amount of memory."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import pytest
from starlette.responses import PlainTextResponse

from app.server import memory
from app.server.listener import RECEIVE_BUFFER_BYTES, Listener, bind, open_listener
from app.server.memory import OWN_BYTES, RequestMemory
from app.settings import Address

SECONDS_MAX = 20
SHARED_BYTES = 150_000
GET = b"GET / HTTP/1.1\r\nHost: x\r\n"
SLOW = b"GET /slow HTTP/1.1\r\nHost: x\r\n"
LARGE = b"A: " + b"a" * 60_000


@pytest.fixture
def may_respond() -> asyncio.Event:
    """Requests for /slow wait for it."""
    return asyncio.Event()


@pytest.fixture(autouse=True)
def little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "SHARED_BYTES_MAX", SHARED_BYTES)


@pytest.fixture
async def listener(may_respond: asyncio.Event) -> AsyncIterator[Listener]:
    async def app(scope, receive, send):
        if scope["path"] == "/slow":
            await may_respond.wait()
        while scope["path"] == "/read" and (await receive())["type"] != "http.disconnect":
            pass
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

    async with open_listener("--test-addr", bind("test", Address("127.0.0.1", 0)), app, drain_seconds=0) as opened:
        yield opened


@pytest.fixture
async def connect(listener: Listener) -> AsyncIterator[Callable]:
    """`await connect(data)` sends data on a new connection, which stays open until the end of the test."""
    writers = []

    async def connect(data: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(listener.address.host, listener.address.port)
        writers.append(writer)
        writer.write(data)
        return reader, writer

    yield connect
    for writer in writers:
        writer.transport.abort()


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(SECONDS_MAX):
        while not holds():
            await asyncio.sleep(0.01)


async def status(reader: asyncio.StreamReader) -> int | None:
    """The status of the next response; None if the connection is closed instead."""
    async with asyncio.timeout(SECONDS_MAX):
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            return int((await reader.readuntil(b"\r\n\r\n")).split()[1])
    return None


@pytest.mark.parametrize(
    "held",
    [
        pytest.param(GET + LARGE, id="an incomplete head"),
        pytest.param(GET + b"\r\n" + GET + LARGE, id="an incomplete head behind a request"),
        pytest.param(GET + b"A: b\r\n" * 450, id="many short headers"),
        pytest.param(SLOW + LARGE + b"\r\n\r\n", id="a request that waits for its response"),
        pytest.param((SLOW + b"\r\n") * 30, id="pipelined requests"),
        pytest.param(b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\n" + LARGE, id="a body"),
        pytest.param(
            b"POST /read HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n" + LARGE, id="a trailer"
        ),
    ],
)
async def test_only_small_requests_are_served_while_memory_is_taken(
    listener, connect, may_respond, monkeypatch, caplog, held: bytes
) -> None:
    _, holder = await connect(held)
    await until(lambda: listener.memory.shared_bytes > 50_000)
    monkeypatch.setattr(memory, "SHARED_BYTES_MAX", 100_000)
    for request, expected in ((GET + LARGE, 503), (GET + LARGE + b"\r\n\r\n", 503), (GET + b"\r\n", 200)):
        reader, _ = await connect(request)
        assert await status(reader) == expected
    assert sum("--test-addr is full" in message for message in caplog.messages) == 1

    holder.close()
    may_respond.set()
    await until(lambda: listener.memory.shared_bytes == 0)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param((SLOW + b"\r\n") * 1000, id="pipelined requests"),
        pytest.param(b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n" + LARGE * 5, id="a body"),
    ],
)
async def test_connection_that_takes_too_much_during_a_response_is_closed(listener, connect, data: bytes) -> None:
    reader, _ = await connect(data)
    assert await status(reader) is None
    await until(lambda: listener.memory.shared_bytes == 0)


async def test_answered_requests_and_bodies_that_nobody_reads_take_no_memory(listener, connect) -> None:
    reader, writer = await connect(b"")
    for _ in range(5):
        writer.write(GET + LARGE + b"\r\n\r\n")
        assert await status(reader) == 200
    writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (10 * SHARED_BYTES))
    assert await status(reader) == 200
    writer.write(bytes(10 * SHARED_BYTES) + GET + b"\r\n")
    assert await status(reader) == 200
    assert listener.memory.shared_bytes == 0


async def test_receive_buffer_is_fixed() -> None:
    bound = bind("test", Address("127.0.0.1", 0))
    with socket.socket() as fixed:
        fixed.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 3 * RECEIVE_BUFFER_BYTES)
        async with open_listener("test", bound, PlainTextResponse(), drain_seconds=0):
            sizes = {one.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) for one in (bound, fixed)}
    assert len(sizes) == 1


def test_connection_may_shrink_while_memory_is_exceeded() -> None:
    shared = RequestMemory("test")
    assert shared.admits(0, OWN_BYTES + SHARED_BYTES)
    assert not shared.admits(0, OWN_BYTES + 10)
    assert shared.admits(OWN_BYTES + SHARED_BYTES, OWN_BYTES + SHARED_BYTES - 1)
    assert shared.admits(0, OWN_BYTES)
