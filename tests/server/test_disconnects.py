"""Clients that leave or stop reading end their response, and cause no error."""

import asyncio
import os
import socket
import struct
import time
from contextlib import ExitStack

import pytest
import uvloop
from starlette.requests import Request

from app.concurrency.response_outcome import ClientLeft, ClientStalled, ResponseOutcome
from app.server.for_clients import LEFT_SECONDS, STALLED_SECONDS
from tests.server.responding import REQUEST, Serve, app_sending, begin, on_all_listeners
from tests.server.serving import send_file
from tests.support.waiting import until


@on_all_listeners
async def test_stalled_client_is_disconnected(served, file):
    fd, data = file
    ended: list[type[BaseException]] = []

    async def app(scope, receive, send):
        await begin(send, 1 << 40)
        try:
            while True:
                await send_file(send, fd, 0, len(data))
        except Exception as error:
            ended.append(type(error))
            raise

    async with served.asked(app, seconds=3 * STALLED_SECONDS) as (reader, writer):
        await reader.readexactly(1000)
        reader._transport.pause_reading()
        await asyncio.sleep(2 * STALLED_SECONDS)
        writer.transport.abort()
    assert ended == [ClientStalled]


async def test_client_that_reads_slowly_is_not_stalled(served, file):
    """It takes longer than the time limit until the buffers have space again."""
    fd, data = file
    ended: list[BaseException] = []

    async def app(scope, receive, send):
        await begin(send, len(data))
        try:
            await send_file(send, fd, 0, len(data))
        except Exception as error:
            ended.append(error)
            raise

    def read_slowly(address) -> None:
        with socket.create_connection(address, 20) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            for _ in range(50):
                client.recv(16 << 10)
                time.sleep(STALLED_SECONDS / 10)
            assert not ended

    async with served(app) as address:
        await asyncio.to_thread(read_slowly, address)


async def test_slow_client_receives_a_whole_body_from_memory(served):
    body = os.urandom(16 << 20)

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body", "body": body})

    async with served.asked(app, seconds=10 * STALLED_SECONDS) as (reader, _):
        received = 0
        while piece := await reader.read(1 << 20):
            received += len(piece)
            await asyncio.sleep(3 * STALLED_SECONDS * len(piece) / len(body))
    assert received > len(body)


@on_all_listeners
async def test_disconnected_client_ends_the_response(served, file):
    fd, data = file
    ended = asyncio.Event()

    async def app(scope, receive, send):
        try:
            await begin(send, 1 << 40)
            while True:
                await send_file(send, fd, 0, len(data))
        finally:
            ended.set()

    async with served.asked(app) as (reader, writer):
        await reader.readexactly(1 << 20)
        writer.transport.abort()
        await asyncio.wait_for(ended.wait(), 30)


@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(REQUEST, id="keep-alive"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", id="last request, as from urllib"),
        pytest.param(REQUEST * 2, id="pipelined"),
    ],
)
async def test_waiting_response_ends_when_its_client_leaves(request_):
    events: list[object] = []

    async def app(scope, receive, send):
        events.append("waits")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            events.append(ResponseOutcome.by(error))
            raise

    async with Serve().asked(app, request_) as (_, writer):
        await until(lambda: events)
        writer.close()
        await until(lambda: events == ["waits", ResponseOutcome.CLOSED])


async def test_busy_listener_lets_the_kernel_buffer_little_for_a_stalled_client(monkeypatch):
    monkeypatch.setattr("app.server.for_clients.FULL_BUFFERS", 0)
    ended = asyncio.Event()
    sent = 0

    async def app(scope, receive, send):
        nonlocal sent
        await begin(send, 1 << 30)
        try:
            while sent < 1 << 30:
                await send({"type": "http.response.body", "body": bytes(1 << 16), "more_body": True})
                sent += 1 << 16
        finally:
            ended.set()

    async with Serve()(app) as address:
        with socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            client.connect(address)
            client.sendall(REQUEST)
            await ended.wait()
    assert sent < 1 << 20


async def test_purge_is_completed_although_its_client_leaves():
    events: list[str] = []

    async def app(scope, receive, send):
        events.append("begun")
        while (await receive())["type"] != "http.disconnect":
            pass
        await asyncio.sleep(3 * LEFT_SECONDS)
        events.append("complete")

    async with Serve().asked(app, b"DELETE /api/v1/contents/a HTTP/1.1\r\nHost: x\r\n\r\n") as (_, writer):
        await until(lambda: events)
        writer.close()
        await until(lambda: "complete" in events)


async def test_client_that_has_only_stopped_sending_gets_an_intact_late_response():
    was_probed = asyncio.Event()

    async def app(scope, receive, send):
        await was_probed.wait()
        await begin(send, 4)
        await send({"type": "http.response.body", "body": b"Hero"})

    async with Serve().asked(app, b"GET / HTTP/1.0\r\n\r\n") as (reader, writer):
        writer.write_eof()
        received = await reader.readexactly(1)
        was_probed.set()
        received += await reader.read()
    assert received.startswith(b"HTTP/1.1 200 ")
    assert received.endswith(b"\r\n\r\nHero")


async def test_full_listener_disconnects_the_client_with_the_most_connections(monkeypatch):
    monkeypatch.setattr("app.server.limits.CONNECTIONS_MAX", 4)
    clients: list[str] = []

    async def app(scope, receive, send):
        clients.append(scope["client"][0])
        try:
            await asyncio.Event().wait()
        finally:
            clients.remove(scope["client"][0])

    async with Serve()(app) as address:
        with ExitStack() as stack:
            for count, source in enumerate(["127.0.0.2"] * 4 + ["127.0.0.3"]):
                await until(lambda count=count: len(clients) == count)
                stack.enter_context(socket.create_connection(address, source_address=(source, 0))).sendall(REQUEST)
            await until(lambda: clients == ["127.0.0.2"] * 3 + ["127.0.0.3"])


async def test_disconnect_during_a_request_is_not_an_error(served, caplog):
    left = asyncio.Event()

    async def app(scope, receive, send):
        try:
            await Request(scope, receive).body()
        finally:
            left.set()

    request = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf"
    async with served.asked(app, request) as (_, writer):
        await writer.drain()
        await asyncio.sleep(0.1)
        writer.close()
        await asyncio.wait_for(left.wait(), 30)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_application_may_end_its_response_when_the_client_leaves(served, caplog):
    """Starlette's StreamingResponse does."""
    ended = asyncio.Event()

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"event", "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        ended.set()

    async with served.asked(app) as (reader, writer):
        await reader.readuntil(b"event")
        writer.close()
        await ended.wait()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_nothing_is_written_to_a_broken_connection():
    """uvloop closes a transport as soon as a write fails, and raises RuntimeError for the next write."""
    errors: list[type[BaseException]] = []

    async def break_connection() -> None:
        async def app(scope, receive, send):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            try:
                await send({"type": "http.response.start", "status": 200, "headers": []})
                for _ in range(3):
                    await send({"type": "http.response.body", "body": b"piece", "more_body": True})
            except Exception as error:
                errors.append(type(error))
                raise

        async with Serve()(app) as address, asyncio.timeout(20):
            client = socket.create_connection(address)
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await until(lambda: errors)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(break_connection())
    assert errors == [ClientLeft]


async def test_reset_after_the_whole_body_is_not_an_error(caplog):
    endings: list[str] = []

    async def app(scope, receive, send):
        await receive()
        await begin(send, 5)
        await send({"type": "http.response.body", "body": b"piece", "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        await send({"type": "http.response.body", "body": b""})
        endings.append("complete")

    async with Serve().asked(app) as (reader, writer):
        assert (await reader.readuntil(b"piece")).startswith(b"HTTP/1.1 200 ")
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
        await until(lambda: endings)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(b"GET / HTTP/1.0\r\n\r\n", id="HTTP/1.0"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", id="Connection: close"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 2 + b"GET / HTTP/1.0\r\n\r\n", id="pipelined"),
    ],
)
async def test_client_that_stops_sending_gets_all_responses(file, request_):
    fd, data = file

    async def app(scope, receive, send):
        await asyncio.sleep(0.1)
        await begin(send, len(data))
        await send_file(send, fd, 0, len(data))
        await send({"type": "http.response.body", "body": b""})

    async with Serve().asked(app, request_) as (reader, writer):
        writer.write_eof()
        received = await reader.read()
    assert received.count(data) == request_.count(b"GET")


async def test_disconnect_during_a_body_without_length_is_not_an_error(caplog):
    left = asyncio.Event()

    async def app(scope, receive, send):
        await receive()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"piece", "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        left.set()
        await send({"type": "http.response.body", "body": b""})

    async with Serve().asked(app, b"GET / HTTP/1.0\r\n\r\n") as (reader, writer):
        await reader.readuntil(b"piece")
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
        await left.wait()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_disconnect_with_pipelined_requests_is_not_an_error(served, file, caplog):
    fd, data = file
    async with served.asked(app_sending([(fd, 0, len(data))] * 9, 9 * len(data)), REQUEST * 3) as (reader, writer):
        await reader.readexactly(1000)
        writer.transport.abort()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
