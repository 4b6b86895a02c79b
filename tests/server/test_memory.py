"""The requests of all connections of a listener share a limited amount of memory."""

import asyncio
import socket
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress

import pytest
from starlette.responses import PlainTextResponse

from app.server import limits
from app.server.for_clients import serve_clients
from app.server.listener import RECEIVE_BUFFER_BYTES, Listener
from app.server.sockets import Endpoint, bind
from app.settings import Address
from tests.server.responding import begin, respond
from tests.server.serving import for_clients, for_peers, send_file
from tests.support.waiting import until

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
    monkeypatch.setattr(limits, "SHARED_BYTES_MAX", SHARED_BYTES)


@pytest.fixture
async def listener(may_respond: asyncio.Event) -> AsyncIterator[Listener]:
    async def app(scope, receive, send):
        if scope["path"] == "/slow":
            await may_respond.wait()
        while scope["path"] == "/read" and (await receive())["type"] != "http.disconnect":
            pass
        await respond(send)

    async with for_clients(app, drain_seconds=0) as opened:
        yield opened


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
        pytest.param((SLOW + b"\r\n") * 2000, id="pipelined requests"),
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
    await until(lambda: listener.shared_bytes > 50_000)
    monkeypatch.setattr(limits, "SHARED_BYTES_MAX", 100_000)
    for request, expected in ((GET + LARGE, 503), (GET + LARGE + b"\r\n\r\n", 503), (GET + b"\r\n", 200)):
        reader, _ = await connect(request)
        assert await status(reader) == expected
    assert sum("--test-addr is full" in message for message in caplog.messages) == 1

    holder.close()
    may_respond.set()
    await until(lambda: listener.shared_bytes == 0)


async def test_answered_requests_and_bodies_that_nobody_reads_take_no_memory(listener, connect) -> None:
    reader, writer = await connect(b"")
    for _ in range(5):
        writer.write(GET + LARGE + b"\r\n\r\n")
        assert await status(reader) == 200
    writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (10 * SHARED_BYTES))
    assert await status(reader) == 200
    writer.write(bytes(10 * SHARED_BYTES) + GET + b"\r\n")
    assert await status(reader) == 200
    assert listener.shared_bytes == 0


async def test_connection_whose_body_takes_too_much_is_closed(listener, connect) -> None:
    reader, _ = await connect(b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n" + LARGE * 5)
    assert await status(reader) is None
    await until(lambda: listener.shared_bytes == 0)


async def test_requests_of_other_nodes_share_limited_memory(monkeypatch) -> None:
    monkeypatch.setattr(limits, "SHARED_BYTES_MAX", 100_000)
    async with for_peers(PlainTextResponse()) as listener:
        ends = [await asyncio.open_connection(listener.address.host, listener.address.port) for _ in range(2)]
        ends[0][1].write(GET + LARGE)
        await until(lambda: listener.shared_bytes > 50_000)
        ends[1][1].write(GET + LARGE)
        assert await status(ends[1][0]) == 503
        for _, writer in ends:
            writer.close()
        await until(lambda: listener.shared_bytes == 0)


async def test_stalled_clients_keep_little_of_a_file_in_memory(tmp_path) -> None:
    count, size = limits.connections_max(200), 64 << 20
    sending = 0
    all_have_begun = asyncio.Barrier(count)

    async def app(_scope, _receive, send):
        nonlocal sending
        await begin(send, size)
        await all_have_begun.wait()
        sending += 1
        await send_file(send, file.fileno(), 0, size)

    bound = bind(Endpoint("test", Address("127.0.0.1", 0)))
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 << 10)
    with (tmp_path / "data").open("w+b") as file, ExitStack() as stack:
        file.truncate(size)
        file.read(1 << 20)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        async with serve_clients("test", bound, app, drain_seconds=0):
            for _ in range(count):
                stack.enter_context(socket.create_connection(bound.getsockname())).sendall(GET + b"\r\n")
            await until(lambda: sending == count)
            await asyncio.sleep(0.2)
            assert tracemalloc.get_traced_memory()[1] < 32 << 20


async def test_receive_buffer_is_fixed() -> None:
    bound = bind(Endpoint("test", Address("127.0.0.1", 0)))
    with socket.socket() as fixed:
        fixed.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 3 * RECEIVE_BUFFER_BYTES)
        async with serve_clients("test", bound, PlainTextResponse(), drain_seconds=0):
            sizes = {one.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) for one in (bound, fixed)}
    assert len(sizes) == 1
