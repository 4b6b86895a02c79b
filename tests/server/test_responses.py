"""Responses of an ASGI application: any sequence of messages sends the right bytes, from memory and from files."""

import asyncio
import contextlib
import datetime as dt
import gc
import os
import socket
import struct
import threading
import time
import weakref

import pytest
import uvloop
from starlette.requests import Request

from app.cli.authority import new_authority
from app.ending import ClientLeft, ClientStalled
from app.server.certificates import Certificates
from app.server.messages import BodyBrokenOff
from tests.server.serving import for_clients, for_peers, send_file, until
from tests.support.certificates import written


class Serve:
    """Opens listeners with `opening`, and sends requests to them. With an `authority`, they use mutual TLS."""

    def __init__(self, opening=for_clients, authority=None, folder=None):
        self._opening = opening
        self.own = self.client = None
        if authority is not None:
            self.own = Certificates(written(folder / "own", authority, "node-a"))
            self.client = Certificates(written(folder / "client", authority, "node-b")).client()
            self.client.check_hostname = False

    @contextlib.asynccontextmanager
    async def __call__(self, app):
        async with self._opening(app, *([self.own] if self.own else [])) as listener:
            yield listener.address.host, listener.address.port

    async def connect(self, address):
        return await asyncio.open_connection(*address, ssl=self.client, server_hostname="" if self.client else None)

    async def exchange(self, address, request: bytes) -> bytes:
        def exchange() -> bytes:
            plain = socket.create_connection(address, 30)
            with plain if self.client is None else self.client.wrap_socket(plain) as client:
                client.sendall(request)
                return b"".join(iter(lambda: client.recv(1 << 20), b""))

        return await asyncio.to_thread(exchange)


@pytest.fixture
def served(request, tmp_path):
    kind = getattr(request, "param", "clients")
    authority = new_authority(days=10, now=dt.datetime.now(dt.UTC)) if kind == "peers with TLS" else None
    return Serve(for_clients if kind == "clients" else for_peers, authority, tmp_path)


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("app.server.for_clients.CHECK_SECONDS", 0.1)


on_all_listeners = pytest.mark.parametrize("served", ["clients", "peers", "peers with TLS"], indirect=True)
CLOSE = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "data"
    path.write_bytes(os.urandom(9 << 20))
    fd = os.open(path, os.O_RDONLY)
    yield fd, path.read_bytes()
    os.close(fd)


def app_sending(pieces, length):
    async def app(scope, receive, send):
        headers = [(b"content-length", b"%d" % length), (b"connection", b"close")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for piece in pieces:
            if isinstance(piece, bytes):
                await send({"type": "http.response.body", "body": piece, "more_body": True})
            else:
                fd, offset, count = piece
                await send_file(send, fd, offset, count)
        await send({"type": "http.response.body", "body": b""})

    return app


@on_all_listeners
async def test_file_larger_than_all_buffers_is_sent_whole(served, file):
    fd, data = file
    async with served(app_sending([(fd, 0, len(data))], len(data))) as address:
        response = await served.exchange(address, CLOSE)
    head, _, body = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    assert body == data


@on_all_listeners
async def test_pieces_from_files_and_memory_keep_their_order(served, file):
    fd, data = file
    big = os.urandom(3 << 20)
    pieces = [b"--part\r\n", (fd, 100, 5000), big, (fd, 0, 1 << 20), b"", (fd, 7 << 20, 2 << 20), b"--end"]
    expected = b"".join(p if isinstance(p, bytes) else data[p[1] : p[1] + p[2]] for p in pieces)
    async with served(app_sending(pieces, len(expected))) as address:
        response = await served.exchange(address, CLOSE)
    assert response.partition(b"\r\n\r\n")[2] == expected


async def test_body_without_length_is_chunked(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        for offset, count in (0, 5000), (5000, 0), (5000, len(data) - 5000):
            await send_file(send, fd, offset, count)
            await send({"type": "http.response.body", "body": b"|", "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    async with served(app) as address:
        response = await served.exchange(address, CLOSE)
    head, _, rest = response.partition(b"\r\n\r\n")
    assert b"transfer-encoding: chunked" in head.lower()
    body = []
    while rest:
        size, _, rest = rest.partition(b"\r\n")
        body.append(rest[: int(size, 16)])
        assert rest[int(size, 16) :].startswith(b"\r\n")
        rest = rest[int(size, 16) + 2 :]
    assert b"".join(body) == data[:5000] + b"||" + data[5000:] + b"|"


async def test_http_1_0_body_without_length_ends_with_the_connection(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-of-file", b"yes")]})
        await send({"type": "http.response.body", "body": b"|", "more_body": True})
        for offset, count in (0, 5000), (5000, len(data) - 5000):
            await send_file(send, fd, offset, count)
        await send({"type": "http.response.body", "body": b"|"})

    async with served(app) as address:
        response = await served.exchange(address, b"GET / HTTP/1.0\r\n\r\n")
    head, _, body = response.partition(b"\r\n\r\n")
    assert b"transfer-encoding" not in head.lower()
    assert b"\r\nx-of-file: yes\r\nconnection: close" in head
    assert body == b"|" + data + b"|"


async def test_aborted_http_1_0_body_without_length_ends_with_a_reset(file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send_file(send, fd, 0, 5000)
        await received.wait()
        raise BodyBrokenOff("upstream has gone")

    received = asyncio.Event()
    async with asyncio.timeout(20), Serve()(app) as address:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(5000)
        received.set()
        (end,) = await asyncio.gather(reader.read(), return_exceptions=True)
        writer.close()
    assert body == data[:5000]
    assert isinstance(end, ConnectionResetError)


@on_all_listeners
async def test_response_to_head_has_no_body(served, file):
    fd, _ = file
    async with served(app_sending([(fd, 0, 1 << 20)], 1 << 20)) as address:
        response = await served.exchange(address, CLOSE.replace(b"GET", b"HEAD"))
    assert b"content-length: 1048576" in response
    assert response.endswith(b"\r\n\r\n")


@pytest.mark.parametrize("count", [5000, 9 << 20])
@on_all_listeners
async def test_file_outside_the_page_cache_is_sent(served, file, count):
    fd, data = file
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    async with served(app_sending([(fd, 0, count)], count)) as address:
        response = await served.exchange(address, CLOSE)
    assert response.partition(b"\r\n\r\n")[2] == data[:count]


@on_all_listeners
async def test_too_short_file_closes_the_connection(served, file):
    fd, data = file
    async with served(app_sending([(fd, 1 << 20, len(data))], len(data))) as address:
        response = await served.exchange(address, CLOSE)
    assert response.partition(b"\r\n\r\n")[2] == data[1 << 20 :]


@on_all_listeners
async def test_stalled_client_is_disconnected(served, file, monkeypatch):
    fd, data = file
    monkeypatch.setattr("app.server.for_clients.STALLED_SECONDS", 0.5)
    monkeypatch.setattr("app.server.for_peers.TAKE_SECONDS", 0.5)
    ended: list[type[BaseException]] = []

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % (1 << 40))]})
        try:
            while True:
                await send_file(send, fd, 0, len(data))
        except Exception as error:
            ended.append(type(error))
            raise

    async with served(app) as address, asyncio.timeout(30):
        reader, writer = await served.connect(address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readexactly(1000)
        reader._transport.pause_reading()
        while not ended:
            await asyncio.sleep(0.01)
        writer.transport.abort()
    assert ended == [ClientStalled]


async def test_client_that_reads_slowly_is_not_stalled(served, file, monkeypatch):
    """It takes longer than the time limit until the buffers have space again."""
    fd, data = file
    monkeypatch.setattr("app.server.for_clients.STALLED_SECONDS", 1.0)
    ended: list[BaseException] = []

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(data))]})
        try:
            await send_file(send, fd, 0, len(data))
        except Exception as error:
            ended.append(error)
            raise

    def read_slowly(address) -> None:
        with contextlib.ExitStack() as stack:
            client = stack.enter_context(socket.create_connection(address, 20))
            if served.client is not None:
                client = stack.enter_context(served.client.wrap_socket(client))
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            for _ in range(50):
                client.recv(16 << 10)
                time.sleep(0.1)
            assert not ended

    async with served(app) as address, asyncio.timeout(30):
        await asyncio.to_thread(read_slowly, address)


async def test_slow_client_receives_a_whole_body_from_memory(served, monkeypatch):
    monkeypatch.setattr("app.server.for_clients.STALLED_SECONDS", 1.5)
    body = os.urandom(16 << 20)

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body", "body": body})

    async with served(app) as address, asyncio.timeout(60):
        reader, writer = await served.connect(address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        received = 0
        while piece := await reader.read(1 << 20):
            received += len(piece)
            await asyncio.sleep(len(piece) / (4 << 20))
        writer.close()
    assert received > len(body)


async def test_pipelined_requests_are_answered_in_order(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"1000")]})
        await send_file(send, fd, int(scope["path"][1:]), 1000)
        await send({"type": "http.response.body", "body": b""})

    async with served(app) as address:
        pipelined = b"GET /5 HTTP/1.1\r\nHost: x\r\n\r\nGET /77 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        response = await served.exchange(address, pipelined)
    first, second = response.split(b"HTTP/1.1 200 OK")[1:]
    assert first.endswith(data[5:1005])
    assert second.endswith(data[77:1077])


@on_all_listeners
async def test_aborted_body_ends_without_a_reset(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(data))]})
        await send_file(send, fd, 0, 1 << 20)
        raise BodyBrokenOff("no source has the rest")

    async with served(app) as address:
        response = await served.exchange(
            address, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
        )  # A reset would raise an error here.
    assert response.partition(b"\r\n\r\n")[2] == data[: 1 << 20]


@on_all_listeners
async def test_disconnected_client_ends_the_response(served, file):
    fd, data = file
    ended = asyncio.Event()

    async def app(scope, receive, send):
        try:
            await send(
                {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % (1 << 40))]}
            )
            while True:
                await send_file(send, fd, 0, len(data))
        finally:
            ended.set()

    async with served(app) as address:
        reader, writer = await served.connect(address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readexactly(1 << 20)
        writer.transport.abort()
        await asyncio.wait_for(ended.wait(), 30)


async def test_disconnect_during_a_request_is_not_an_error(served, caplog):
    left = asyncio.Event()

    async def app(scope, receive, send):
        try:
            await Request(scope, receive).body()
        finally:
            left.set()

    async with served(app) as address:
        _, writer = await served.connect(address)
        writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf")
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

    async with served(app) as address, asyncio.timeout(20):
        reader, writer = await served.connect(address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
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
            while not errors:
                await asyncio.sleep(0.01)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(break_connection())
    assert errors == [ClientLeft]


async def test_reset_after_the_whole_body_is_not_an_error(caplog):
    endings: list[str] = []

    async def app(scope, receive, send):
        await receive()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]})
        await send({"type": "http.response.body", "body": b"piece", "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        await send({"type": "http.response.body", "body": b""})
        endings.append("complete")

    async with asyncio.timeout(20), Serve()(app) as address:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await reader.readuntil(b"piece")).startswith(b"HTTP/1.1 200 ")
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
        while not endings:
            await asyncio.sleep(0.01)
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
        length = (b"content-length", b"%d" % len(data))
        await send({"type": "http.response.start", "status": 200, "headers": [length]})
        await send_file(send, fd, 0, len(data))
        await send({"type": "http.response.body", "body": b""})

    async with Serve()(app) as address, asyncio.timeout(20):
        reader, writer = await asyncio.open_connection(*address)
        writer.write(request_)
        writer.write_eof()
        received = await reader.read()
        writer.close()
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

    async with asyncio.timeout(20), Serve()(app) as address:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        await reader.readuntil(b"piece")
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
        await left.wait()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_body_longer_than_its_content_length_is_not_sent(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"10")]})
        await send_file(send, fd, 0, 11)

    async with served(app) as address:
        assert data[:11] not in await served.exchange(address, CLOSE)


async def test_completed_response_releases_its_objects():
    """The connection stays open, and the garbage collector does not run."""

    class Used:
        pass

    kept = []

    async def app(scope, receive, send):
        used = Used()
        kept.append(weakref.ref(used))
        scope["used"] = used
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    gc.collect()
    gc.disable()
    try:
        async with Serve()(app) as address, asyncio.timeout(20):
            reader, writer = await asyncio.open_connection(*address)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            while not kept or kept[0]() is not None:
                await asyncio.sleep(0.01)
            writer.close()
    finally:
        gc.enable()


@on_all_listeners
@pytest.mark.parametrize("header", [(b"x", b"a\r\nb: c"), (b"x: y\r\nb", b"c")])
async def test_header_with_a_line_break_is_not_sent(served, header):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [header, (b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    async with served(app) as address:
        assert b"b: c" not in await served.exchange(address, CLOSE)


async def test_slow_disk_does_not_delay_other_requests(served, file, monkeypatch):
    fd, data = file
    is_reading, may_read, pread = threading.Event(), threading.Event(), os.pread

    def only_on_disk(*_):
        raise BlockingIOError

    def slow_pread(*arguments):
        is_reading.set()
        assert may_read.wait(20)
        return pread(*arguments)

    async def app(scope, receive, send):
        await app_sending([b"b" if is_reading.is_set() else (fd, 0, 1)], 1)(scope, receive, send)

    monkeypatch.setattr(os, "preadv", only_on_disk)
    monkeypatch.setattr(os, "pread", slow_pread)
    async with served(app) as address:
        slow = asyncio.create_task(served.exchange(address, CLOSE))
        await until(is_reading.is_set)
        assert (await served.exchange(address, CLOSE)).endswith(b"b")
        may_read.set()
        assert (await slow).endswith(data[:1])


@on_all_listeners
async def test_unreadable_file_breaks_the_body_off(served, tmp_path, caplog):
    errors = []

    async def app(scope, receive, send):
        with (tmp_path / "data").open("wb") as unreadable, pytest.raises(BodyBrokenOff) as raised:
            await app_sending([(unreadable.fileno(), 0, 10)], 10)(scope, receive, send)
        errors.append(raised.value)
        raise raised.value

    async with served(app) as address:
        assert (await served.exchange(address, CLOSE)).partition(b"\r\n\r\n")[2] == b""
    assert errors
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_disconnect_with_pipelined_requests_is_not_an_error(served, file, caplog):
    fd, data = file
    async with served(app_sending([(fd, 0, len(data))] * 9, 9 * len(data))) as address:
        reader, writer = await served.connect(address)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 3)
        await reader.readexactly(1000)
        writer.transport.abort()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_client_that_expects_100_continue_gets_it(served):
    async def app(scope, receive, send):
        body = (await receive())["body"]
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"4")]})
        await send({"type": "http.response.body", "body": body})

    async with served(app) as address, asyncio.timeout(20):
        reader, writer = await served.connect(address)
        writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"body")
        assert (await reader.readuntil(b"body")).startswith(b"HTTP/1.1 200 ")
        writer.close()


async def test_large_body_is_read_as_the_application_takes_it(served):
    body = os.urandom(3 << 20)

    async def app(scope, receive, send):
        received, more = b"", True
        while more:
            message = await receive()
            assert len(message["body"]) < 1 << 20
            received, more = received + message["body"], message["more_body"]
            await asyncio.sleep(0)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body", "body": b"same" if received == body else b"others"})

    async with served(app) as address:
        head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body)
        assert b"same" in await served.exchange(address, head + body)


@pytest.mark.parametrize(
    ("head", "status"),
    [
        pytest.param(
            b"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 8000000\r\n\r\n", 405, id="body"
        ),
        pytest.param(b"POST / HTTP/1.0\r\nContent-Length: 8000000\r\n\r\n", 405, id="body in HTTP/1.0"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: x\r\nX-Long: ", 431, id="too large head"),
        pytest.param(
            b"POST / HTTP/1.0\r\nHost: a b\r\nContent-Length: 8000000\r\n\r\n", 400, id="body of an invalid request"
        ),
    ],
)
async def test_client_that_sends_its_whole_request_first_gets_the_response(served, head, status):
    """A reset while it sends would make it lose the response (RFC 9112, section 9.6)."""

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 405, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    def exchange(address) -> bytes:
        with contextlib.ExitStack() as stack:
            client = stack.enter_context(socket.create_connection(address, 20))
            if served.client is not None:
                client = stack.enter_context(served.client.wrap_socket(client))
            client.sendall(head)
            for _ in range(80):
                time.sleep(0.001)  # So that the response arrives in between.
                client.sendall(bytes(100_000).replace(b"\0", b"a"))
            return b"".join(iter(lambda: client.recv(65536), b""))

    async with served(app) as address, asyncio.timeout(30):
        response = await asyncio.to_thread(exchange, address)
    assert response.startswith(b"HTTP/1.1 %d " % status)


async def test_letters_beyond_ascii_in_a_target_are_escaped(served):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body", "body": scope["raw_path"] + b" " + scope["query_string"]})

    request = "GET /données%20é?a=ü HTTP/1.1\r\nHost: x\r\nUser-Agent: é\r\n\r\n".encode()
    async with served(app) as address:
        assert b"/donn%C3%A9es%20%C3%A9 a=%C3%BC" in await served.exchange(address, request)


@on_all_listeners
async def test_trailers_are_not_added_to_the_headers(served):
    async def app(scope, receive, send):
        await Request(scope, receive).body()
        names = b" ".join(name for name, _ in scope["headers"])
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body", "body": names + b";"})

    head = b"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with served(app) as address:
        response = await served.exchange(address, head + b"1\r\na\r\n0\r\nAuthorization: b\r\n\r\n")
    assert b"host connection transfer-encoding;" in response
