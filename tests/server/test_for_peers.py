"""The listener for other nodes sends the right bytes to fast and slow clients, and ends connections correctly.

Clients are blocking sockets with Python's TLS, as in other nodes. One test needs a message that Python cannot send, and
uses `openssl s_client`.
"""

import asyncio
import contextlib
import datetime as dt
import os
import random
import select
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Self

import pytest

from app.cache.open_file import OpenFile, Slice
from app.cli.authority import new_authority
from app.concurrency.buffers import BUFFER_BYTES as PIECE_BYTES
from app.concurrency.response_outcome import ClientLeft
from app.content.source import SourceKind
from app.server import for_peers, limits
from app.server.certificates import Certificates
from app.server.for_peers import serve_peers
from app.server.listener import Listener
from app.server.messages import CLIENT_NAMES
from app.server.sockets import Endpoint, bind
from app.settings import Address
from tests.server.responding import Serve, begin
from tests.server.serving import send_file
from tests.support.certificates import written
from tests.support.needs import installed
from tests.support.seeds import sized
from tests.support.waiting import until

DATA = os.urandom(5 * PIECE_BYTES + 4321)
SECONDS_MAX = 30


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("files") / "data"
    path.write_bytes(DATA)
    fd = os.open(path, os.O_RDONLY)
    yield fd
    os.close(fd)


def sending(fd: int) -> Callable[..., Any]:
    """An application that sends 20 bytes of the file from offset 10 for `/10/20`, and 300 times for `/10/20/300`."""

    async def app(scope, _receive, send):
        offset, count, *more = map(int, scope["path"][1:].split("/"))
        times = more[0] if more else 1
        await begin(send, count * times)
        for _ in range(times):
            await send_file(send, fd, offset, count)
        await send({"type": "http.response.body", "body": b""})

    return app


def listening(own: Certificates, app: Any, *, drain_seconds: float = 1) -> AbstractAsyncContextManager[Listener]:
    """A listener with small send buffers, so that most pieces are sent in parts."""
    bound = bind(Endpoint("test", Address("127.0.0.1", 0)))
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    return serve_peers("test", bound, app, tls=own, drain_seconds=drain_seconds)


class Client:
    """A blocking client."""

    def __init__(self, tls: Serve, listener: Listener) -> None:
        plain = socket.create_connection((listener.address.host, listener.address.port), SECONDS_MAX)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.connection = tls.client.wrap_socket(plain)
        self._read = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    def request(self, path: str, more: str = "") -> None:
        self.connection.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n{more}\r\n".encode())

    def read(self, count: int) -> bytes:
        """Read `count` bytes, or fewer if the connection ends."""
        while len(self._read) < count and (data := self.connection.recv(256 << 10)):
            self._read += data
        data, self._read = self._read[:count], self._read[count:]
        return data

    def read_head(self) -> bytes:
        while b"\r\n\r\n" not in self._read:
            data = self.connection.recv(256 << 10)
            assert data, "the connection ended within a head"
            self._read += data
        head, _, self._read = self._read.partition(b"\r\n\r\n")
        return head


async def blocking(work: Callable[[], Any]) -> Any:
    async with asyncio.timeout(SECONDS_MAX):
        return await asyncio.to_thread(work)


async def as_client(tls: Serve, app: Any, work: Callable[[Client], Any]) -> Any:
    """Open a listener, and run `work` in a thread, with a client of it."""
    async with listening(tls.own, app) as listener:
        with await blocking(lambda: Client(tls, listener)) as client:
            return await blocking(lambda: work(client))


# Responses


@pytest.mark.parametrize("count", [1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES, len(DATA) - 7])
async def test_responses_of_any_size_are_sent_whole(tls, file, count):
    def read_responses(client: Client) -> None:
        for offset in 0, 7:
            client.request(f"/{offset}/{count}")
            assert client.read_head().startswith(b"HTTP/1.1 200 ")
            assert client.read(count) == DATA[offset : offset + count]

    await as_client(tls, sending(file), read_responses)


async def test_slow_client_gets_all_bytes(tls, file):
    def read_responses(client: Client) -> None:
        client.request(f"/0/{len(DATA)}")
        client.read_head()
        for offset in range(0, len(DATA), 100_000):
            part = DATA[offset : offset + 100_000]
            assert client.read(len(part)) == part
            time.sleep(0.002)

    await as_client(tls, sending(file), read_responses)


@pytest.mark.parametrize("seed", range(sized(1, soak=3)))
async def test_parallel_clients_get_their_own_bytes(tls, file, seed):
    """Some clients disconnect early."""
    whole: list[bool] = []

    def read_responses(rng: random.Random) -> None:
        with Client(tls, listener) as client:
            for _ in range(rng.randrange(1, 6)):
                offset = rng.randrange(len(DATA))
                count = rng.randrange(1, min(len(DATA) - offset, rng.choice([1000, 70_000, 3 * PIECE_BYTES])) + 1)
                client.request(f"/{offset}/{count}")
                if rng.random() < 0.1:
                    return
                client.read_head()
                read_bytes = rng.randrange(count) if rng.random() < 0.2 else count
                assert client.read(read_bytes) == DATA[offset : offset + read_bytes]
                whole.append(read_bytes == count)
                if read_bytes < count:
                    return

    with ThreadPoolExecutor(24) as clients:
        async with listening(tls.own, sending(file)) as listener, asyncio.timeout(SECONDS_MAX * 2):
            loop = asyncio.get_running_loop()
            rngs = [random.Random(1000 * seed + number) for number in range(100)]
            await asyncio.gather(*(loop.run_in_executor(clients, read_responses, rng) for rng in rngs))
    assert set(whole) == {True, False}


@pytest.mark.system
async def test_client_can_request_new_keys_during_a_response(file, tmp_path):
    """KeyUpdate (RFC 8446, section 4.6.3), which Python's clients cannot send: `K` is a command of s_client."""
    openssl = installed("openssl", "openssl")
    files = written(tmp_path / "both", new_authority(days=10, now=dt.datetime.now(dt.UTC)), "node-a")

    def read_until_key_update(client: subprocess.Popen[bytes]) -> bytes:
        """Read slowly: s_client only handles `K` while its output is full or the server is silent."""
        received_data = messages = b""
        while b"KEYUPDATE\n" not in messages:
            readable, _, _ = select.select([client.stderr], [], [], 0.02)
            if readable:
                messages += os.read(client.stderr.fileno(), 4096)
            elif select.select([client.stdout], [], [], 0)[0]:
                received_data += os.read(client.stdout.fileno(), 4096)
        return received_data

    def read_responses() -> bytes:
        command = [openssl, "s_client", "-connect", str(listener.address), "-cert", files.cert, "-key", files.key]
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [*command, "-quiet", "-no_ign_eof"], stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0
        ) as it:
            bodies = b""
            for last in b"", b"", b"Connection: close\r\n":
                it.stdin.write(b"GET /0/%d HTTP/1.1\r\nHost: x\r\n%b\r\n" % (len(DATA), last))
                response = it.stdout.read(4096)
                it.stdin.write(b"K\n")
                response += read_until_key_update(it)
                while len(body := response.partition(b"\r\n\r\n")[2]) < len(DATA):
                    response += it.stdout.read(1 << 20)
                bodies += body
            return bodies

    async with listening(Certificates(files), sending(file)) as listener:
        assert await blocking(read_responses) == 3 * DATA


async def test_scope_has_client_names(tls):
    scopes = []

    async def app(scope, _receive, send):
        scopes.append(scope)
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    def read_responses(client: Client) -> None:
        client.request("/")
        client.read_head()

    await as_client(tls, app, read_responses)
    [scope] = scopes
    assert scope["scheme"] == "https"
    assert scope[CLIENT_NAMES] == {"node-b.peerd"}


# The end of connections


async def test_shutdown_waits_only_for_responses_in_flight(tls, file):
    def read_rest() -> None:
        with client, idle:
            assert client.read(len(DATA)) == DATA
            assert client.read(1) == b""

    async with asyncio.timeout(SECONDS_MAX / 2):
        async with listening(tls.own, sending(file), drain_seconds=SECONDS_MAX) as listener:
            idle, client = [await blocking(lambda: Client(tls, listener)) for _ in range(2)]
            for one, count in (idle, 0), (client, len(DATA)):
                one.request(f"/0/{count}")
                await blocking(one.read_head)
            listener.close()
            reading = asyncio.create_task(blocking(read_rest))
        await reading


def open_sockets() -> set[str]:
    files = list(Path("/proc/self/fd").iterdir())
    return {str(file.readlink()) for file in files if file.is_symlink() and "socket:" in str(file.readlink())}


async def test_all_sockets_are_closed_after_the_drain_time(tls, file):
    before = open_sockets()
    async with listening(tls.own, sending(file)) as listener:
        clients = [await blocking(lambda: Client(tls, listener)) for _ in range(10)]
        for client in clients:
            client.request(f"/0/{PIECE_BYTES}/100")
            await blocking(client.read_head)
    for client in clients:
        client.connection.close()
    assert open_sockets() <= before


async def test_idle_connections_occupy_no_thread_and_no_task(tls, file):
    async with listening(tls.own, sending(file)) as listener:
        tasks = asyncio.all_tasks()
        with contextlib.ExitStack() as stack:
            for _ in range(20):
                client = stack.enter_context(await blocking(lambda: Client(tls, listener)))
                client.request("/0/10")
                await blocking(client.read_head)
                await until(lambda: all(one.is_idle for one in listener.connections))
            assert sum(thread.name.startswith("sending") for thread in threading.enumerate()) < 5
            assert asyncio.all_tasks() <= tasks


async def test_stalled_nodes_do_not_delay_others(tls, file):
    def read_responses() -> None:
        with contextlib.ExitStack() as stack:
            for _ in range(20):
                client = stack.enter_context(Client(tls, listener))
                client.request(f"/0/{PIECE_BYTES}/100")
                client.read_head()
            other = stack.enter_context(Client(tls, listener))
            other.request(f"/0/{len(DATA)}")
            other.read_head()
            assert other.read(len(DATA)) == DATA
            assert len(listener.connections) == 21

    async with listening(tls.own, sending(file)) as listener:
        await blocking(read_responses)


def test_slice_is_not_finished_while_it_fills_the_socket(file, monkeypatch):
    """Its upload slot would go to another peer. A Unix socket counts as full from a quarter of its buffer on."""
    monkeypatch.setattr(for_peers, "TAKE_SECONDS", 0.01)
    wire, peer = socket.socketpair()
    with wire, peer:
        wire.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)  # The kernel doubles this.
        wire.setblocking(False)
        with pytest.raises(TimeoutError, match="stays full"):
            for_peers._send_file(wire, b"", Slice(OpenFile(os.dup(file)), 0, 48 << 10, SourceKind.CACHE))


async def test_nothing_is_sent_after_a_slice_was_cancelled(tls, tmp_path):
    """The application lets the file change then."""
    (tmp_path / "data").write_bytes(DATA)
    changed = asyncio.Event()

    async def app(_scope, _receive, send):
        await begin(send, len(DATA))
        with (tmp_path / "data").open("r+b", buffering=0) as data:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    await send_file(send, data.fileno(), 0, len(DATA))
            data.write(bytes(len(DATA)))
        changed.set()

    async with listening(tls.own, app) as listener:
        with await blocking(lambda: Client(tls, listener)) as client:
            client.request("/")
            await blocking(client.read_head)
            await changed.wait()
            body = await blocking(lambda: client.read(len(DATA)))
    assert len(body) < len(DATA)
    assert DATA.startswith(body)


async def test_socket_stays_open_for_a_slice_that_was_queued_despite_an_error(tls, file, monkeypatch):
    """At a limit of threads, `submit` fails although another thread may be sending."""
    wires, submit = [], ThreadPoolExecutor.submit

    def queue_and_fail(threads, function, *arguments):
        if function is not for_peers._send_file:
            return submit(threads, function, *arguments)
        wires.append(arguments[0])
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(ThreadPoolExecutor, "submit", queue_and_fail)
    async with listening(tls.own, sending(file)) as listener:
        with await blocking(lambda: Client(tls, listener)) as client:
            client.request("/0/10")
            assert await blocking(lambda: client.read(1)) == b""
    with wires[0] as wire:
        assert wire.fileno() >= 0


async def test_nothing_is_sent_to_a_node_that_left_while_it_waited(tls, file):
    has_left, endings = asyncio.Event(), []

    async def app(scope, receive, send):
        await has_left.wait()
        (ending,) = await asyncio.gather(sending(file)(scope, receive, send), return_exceptions=True)
        endings.append(type(ending))

    async with listening(tls.own, app) as listener:
        with await blocking(lambda: Client(tls, listener)) as client:
            client.request("/0/10")
        has_left.set()
        await until(lambda: endings)
    assert endings == [ClientLeft]


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        pytest.param(b"nonsense\r\n\r\n", 400, id="not HTTP"),
        pytest.param(b"GET / HTTP/1.1\r\nA: " + b"a" * limits.HEADER_BYTES_MAX, 431, id="a large head"),
        pytest.param(b"POST / HTTP/1.1\r\nContent-Length: 9999999\r\n\r\n" + bytes(8 << 20), 413, id="a large body"),
    ],
)
async def test_request_that_no_node_sends_is_refused(tls, file, sent, status):
    def exchange(client: Client) -> bytes:
        client.connection.sendall(sent)
        return client.read_head()

    assert (await as_client(tls, sending(file), exchange)).startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.parametrize(
    ("limit", "sent"),
    [
        pytest.param("REQUEST_SECONDS", b"", id="nothing"),
        pytest.param("REQUEST_SECONDS", b"GET / HT", id="a part of a request"),
        pytest.param("KEEP_ALIVE_SECONDS", b"GET /0/1 HTTP/1.1\r\n\r\n", id="no second request"),
    ],
)
async def test_silent_node_is_disconnected(tls, file, monkeypatch, limit, sent):
    monkeypatch.setattr(limits, limit, 0.2)

    def read_to_the_end() -> None:
        with Client(tls, listener) as client:
            client.connection.sendall(sent)
            client.read(1 << 20)

    async with listening(tls.own, sending(file)) as listener, asyncio.timeout(SECONDS_MAX / 2):
        await blocking(read_to_the_end)


async def test_connection_is_closed_after_the_first_of_pipelined_requests(tls, file):
    def exchange(client: Client) -> bytes:
        client.connection.sendall(b"GET /0/10 HTTP/1.1\r\n\r\n" * 2)
        client.read_head()
        return client.read(1000)

    assert await as_client(tls, sending(file), exchange) == DATA[:10]
