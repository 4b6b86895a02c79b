"""Encrypted connections send the right bytes to fast and slow clients, and end correctly at any time.

Clients are blocking sockets with Python's TLS, as in other nodes. One test needs a message that Python cannot send, and uses `openssl s_client`.
"""

import asyncio
import contextlib
import datetime as dt
import gc
import os
import random
import select
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pytest

from app.cli.authority import new_authority
from app.concurrency.buffers import BUFFER_BYTES as PIECE_BYTES
from app.server import handshakes, tls_transport
from app.server.certificates import Certificates
from app.server.listener import Listener, bind, open_listener
from app.server.messages import CLIENT_NAMES, ZEROCOPY, BodyBrokenOff
from app.server.tls_transport import TlsTransport
from app.settings import Address
from tests.support.certificates import written

DATA = os.urandom(5 * PIECE_BYTES + 4321)
SECONDS_MAX = 30


@dataclass(frozen=True)
class TlsSetup:
    """The listener's certificates, and the TLS context of a client with a certificate."""

    server: Certificates
    client: ssl.SSLContext


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    folder, authority = tmp_path_factory.mktemp("certificates"), new_authority(days=10, now=dt.datetime.now(dt.UTC))
    client = Certificates(written(folder / "client", authority, "node-b")).client()
    client.check_hostname = False
    client.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF  # Python's default.
    return TlsSetup(Certificates(written(folder / "server", authority, "node-a")), client)


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("files") / "data"
    path.write_bytes(DATA)
    fd = os.open(path, os.O_RDONLY)
    yield fd
    os.close(fd)


def sending(fd: int) -> Callable[..., Any]:
    """An application that sends 20 bytes of the file from offset 10 for `/10/20`, and repeats them 300 times for `/10/20/300`."""

    async def app(scope, _receive, send):
        offset, count, *more = map(int, scope["path"][1:].split("/"))
        times = more[0] if more else 1
        headers = [(b"content-length", b"%d" % (count * times))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for _ in range(times):
            await send({"type": ZEROCOPY, "file": fd, "offset": offset, "count": count})
        await send({"type": "http.response.body", "body": b""})

    return app


def listening(tls: TlsSetup, app: Any, *, drain_seconds: float = 1) -> contextlib.AbstractAsyncContextManager[Listener]:
    """A listener with small send buffers, so that most pieces are sent in parts."""
    bound = bind("test", Address("127.0.0.1", 0))
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    return open_listener("test", bound, app, tls=tls.server, drain_seconds=drain_seconds)


class Client:
    """A blocking client. A connection that ends without `close_notify` raises ssl.SSLError."""

    def __init__(self, tls: TlsSetup, listener: Listener) -> None:
        plain = socket.create_connection((listener.address.host, listener.address.port), SECONDS_MAX)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.connection = tls.client.wrap_socket(plain, suppress_ragged_eofs=False)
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


# Responses


@pytest.mark.parametrize("count", [1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES, len(DATA) - 7])
async def test_responses_of_any_size_are_sent_whole(tls, file, count):
    def read_responses() -> None:
        with Client(tls, listener) as client:
            for offset in 0, 7:
                client.request(f"/{offset}/{count}")
                assert client.read_head().startswith(b"HTTP/1.1 200 ")
                assert client.read(count) == DATA[offset : offset + count]

    async with listening(tls, sending(file)) as listener:
        await blocking(read_responses)


async def test_slow_client_gets_all_bytes(tls, file):
    def read_responses() -> None:
        with Client(tls, listener) as client:
            client.request(f"/0/{len(DATA)}")
            client.read_head()
            for offset in range(0, len(DATA), 100_000):
                part = DATA[offset : offset + 100_000]
                assert client.read(len(part)) == part
                time.sleep(0.002)

    async with listening(tls, sending(file)) as listener:
        await blocking(read_responses)


async def test_request_during_a_response_is_answered_afterwards(tls, file):
    def read_responses() -> None:
        with Client(tls, listener) as client:
            client.request(f"/0/{len(DATA)}")
            client.read_head()
            start = client.read(PIECE_BYTES // 2)
            client.request("/1/1000")
            client.request("/2/1000", "Connection: close\r\n")
            assert start + client.read(len(DATA) - len(start)) == DATA
            for offset in 1, 2:
                client.read_head()
                assert client.read(1000) == DATA[offset : offset + 1000]
            assert client.read(1) == b"", "the server closes the connection"

    async with listening(tls, sending(file)) as listener:
        await blocking(read_responses)


async def test_head_longer_than_a_piece_is_sent(tls, file):
    long = b"a" * (2 * PIECE_BYTES)

    async def app(_scope, _receive, send):
        headers = [(b"content-length", b"%d" % len(DATA)), (b"long", long)]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": ZEROCOPY, "file": file, "offset": 0, "count": len(DATA)})
        await send({"type": "http.response.body", "body": b""})

    def read_responses() -> None:
        with Client(tls, listener) as client:
            client.request("/")
            assert long in client.read_head()
            assert client.read(len(DATA)) == DATA

    async with listening(tls, app) as listener:
        await blocking(read_responses)


async def test_stalled_clients_occupy_no_thread(tls, file):
    def read_responses() -> None:
        with contextlib.ExitStack() as stack:
            for _ in range(handshakes.ENCRYPTING_MAX + 1):
                client = stack.enter_context(Client(tls, listener))
                client.request(f"/0/{PIECE_BYTES}/100")
                client.read_head()
            other = stack.enter_context(Client(tls, listener))
            other.request(f"/0/{len(DATA)}")
            other.read_head()
            assert other.read(len(DATA)) == DATA

    async with listening(tls, sending(file)) as listener:
        await blocking(read_responses)


@pytest.mark.parametrize("seed", range(3))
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
        async with listening(tls, sending(file)) as listener, asyncio.timeout(SECONDS_MAX * 2):
            loop = asyncio.get_running_loop()
            rngs = [random.Random(1000 * seed + number) for number in range(100)]
            await asyncio.gather(*(loop.run_in_executor(clients, read_responses, rng) for rng in rngs))
    assert set(whole) == {True, False}


async def test_client_can_request_new_keys_during_a_response(file, tmp_path):
    """KeyUpdate (RFC 8446, section 4.6.3), which Python's clients cannot send: `K` is a command of s_client."""
    openssl = shutil.which("openssl")
    if openssl is None:
        pytest.skip("openssl is not installed")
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

    async with listening(TlsSetup(Certificates(files), ssl.create_default_context()), sending(file)) as listener:
        assert await blocking(read_responses) == 3 * DATA


async def test_scope_has_addresses_and_client_names(tls):
    scopes, ports = [], []

    async def app(scope, _receive, send):
        scopes.append(scope)
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    def read_responses() -> None:
        with Client(tls, listener) as client:
            ports.append(client.connection.getsockname())
            client.request("/")
            client.read_head()

    async with listening(tls, app) as listener:
        await blocking(read_responses)
    [scope] = scopes
    assert scope["scheme"] == "https"
    assert scope["client"] == ports[0]
    assert scope["server"] == (listener.address.host, listener.address.port)
    assert scope[CLIENT_NAMES] == {"node-b.peerd"}


# The end of connections


async def test_body_aborted_within_a_piece_ends_without_close_notify(tls, file):
    """This shows the client that data is missing, even without a Content-Length (RFC 8446, section 6.1)."""

    async def app(_scope, _receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        async with asyncio.timeout(0.5):
            while True:
                await send({"type": ZEROCOPY, "file": file, "offset": 0, "count": PIECE_BYTES})

    def read_responses() -> None:
        with Client(tls, listener) as client:
            client.request("/")
            client.read_head()
            aborted.wait(SECONDS_MAX)
            with pytest.raises(ssl.SSLError, match="UNEXPECTED_EOF"):
                client.read(1 << 40)

    aborted = threading.Event()

    async def aborting_app(scope, receive, send):
        try:
            await app(scope, receive, send)
        except TimeoutError as error:
            raise BodyBrokenOff("the client reads nothing") from error
        finally:
            aborted.set()

    async with listening(tls, aborting_app) as listener:
        await blocking(read_responses)


@pytest.mark.parametrize("seed", range(3))
async def test_file_of_an_aborted_response_can_be_closed_immediately(tls, tmp_path, seed):
    """Its descriptor may then belong to another file, whose bytes no client may receive."""
    (tmp_path / "own").write_bytes(DATA)
    (tmp_path / "secret").write_bytes(bytes(len(DATA)))
    rng = random.Random(seed)

    async def app(_scope, _receive, send):
        file = os.open(tmp_path / "own", os.O_RDONLY)
        try:
            headers = [(b"content-length", b"1%012d" % 0)]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            async with asyncio.timeout(rng.random() * 0.01):
                while True:
                    await send({"type": ZEROCOPY, "file": file, "offset": 0, "count": len(DATA)})
        except TimeoutError as error:
            raise BodyBrokenOff("it took too long") from error
        finally:
            secret = os.open(tmp_path / "secret", os.O_RDONLY)
            os.dup2(secret, file)
            os.close(secret)
            asyncio.get_running_loop().call_later(0.1, os.close, file)

    def read_responses() -> int:
        with Client(tls, listener) as client:
            client.request("/")
            client.read_head()
            count = 0
            with contextlib.suppress(ssl.SSLError):
                while data := client.read(1 << 14):
                    assert data == (DATA * 2)[count % len(DATA) :][: len(data)]
                    count += len(data)
            return count

    async with listening(tls, app) as listener:
        assert sum([await blocking(read_responses) for _ in range(30)])


async def test_disconnect_is_noticed_while_nothing_is_sent(tls):
    requested, disconnected = asyncio.Event(), asyncio.Event()

    async def app(_scope, receive, _send):
        await receive()
        requested.set()
        assert (await receive())["type"] == "http.disconnect"
        disconnected.set()

    async with listening(tls, app) as listener, asyncio.timeout(SECONDS_MAX):
        client = await blocking(lambda: Client(tls, listener))
        client.request("/")
        await requested.wait()
        client.connection.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            client.connection.unwrap()  # This sends `close_notify`. The client could still read.
        await disconnected.wait()
        client.connection.close()


async def test_shutdown_waits_only_for_responses_in_flight(tls, file):
    def read_rest() -> None:
        with client, idle:
            assert client.read(len(DATA)) == DATA
            assert client.read(1) == b""

    async with asyncio.timeout(SECONDS_MAX / 2):
        async with listening(tls, sending(file), drain_seconds=SECONDS_MAX) as listener:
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
    async with listening(tls, sending(file)) as listener:
        clients = [await blocking(lambda: Client(tls, listener)) for _ in range(10)]
        for client in clients:
            client.request(f"/0/{PIECE_BYTES}/100")
            await blocking(client.read_head)
    for client in clients:
        client.connection.close()
    assert open_sockets() <= before


# As an asyncio transport


class Recorder(asyncio.Protocol):
    """Records the calls of a transport."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.lost = asyncio.Event()

    def pause_writing(self) -> None:
        self.calls.append("pause")

    def resume_writing(self) -> None:
        self.calls.append("resume")

    def data_received(self, data: bytes) -> None:
        self.calls.append(data.decode())
        if data == b"bad":
            raise ValueError(data)

    def eof_received(self) -> None:
        self.calls.append("eof")

    def connection_lost(self, exc: Exception | None) -> None:
        self.calls.append(f"lost {type(exc).__name__}" if exc else "lost")
        self.lost.set()


@pytest.fixture
async def connected(tls):
    """A transport, its protocol, and the client's blocking socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        client_socket = socket.create_connection(listener.getsockname())
        server_socket, _ = listener.accept()
    with ThreadPoolExecutor(2) as threads:
        client = threads.submit(lambda: tls.client.wrap_socket(client_socket, suppress_ragged_eofs=False))
        connection = await blocking(lambda: tls.server.server().wrap_socket(server_socket, server_side=True))
        connection.setblocking(False)
        protocol = Recorder()
        with client.result() as other:
            transport = TlsTransport(connection, protocol, threads)
            yield transport, protocol, other
            transport.abort()
            await protocol.lost.wait()
    assert len([call for call in protocol.calls if call.startswith("lost")]) == 1


def received(other: ssl.SSLSocket, count: int) -> bytes:
    received_data = b""
    while len(received_data) < count and (data := other.recv(1 << 20)):
        received_data += data
    return received_data


async def test_full_buffer_pauses_the_protocol(connected):
    transport, protocol, other = connected
    transport.set_write_buffer_limits(100_000, 1000)
    written = b""
    while not protocol.calls:
        written += (piece := os.urandom(50_000))
        transport.write(piece)
    assert protocol.calls == ["pause"]
    assert transport.get_write_buffer_size() > 100_000
    assert await blocking(lambda: received(other, len(written))) == written
    assert protocol.calls == ["pause", "resume"]
    assert transport.get_write_buffer_size() == 0


async def test_close_sends_written_data_first(connected):
    transport, protocol, other = connected
    written = os.urandom(1 << 20)
    transport.write(written)
    transport.close()
    transport.write(b"too late")
    assert transport.is_closing()
    assert await blocking(lambda: received(other, 1 << 30)) == written
    assert "lost" not in protocol.calls, "the client may not have read everything yet"
    other.close()
    await protocol.lost.wait()
    transport.close()


async def test_close_times_out_if_the_client_does_not_close(connected, monkeypatch):
    monkeypatch.setattr(tls_transport, "CLOSE_SECONDS", 0.1)
    transport, protocol, _ = connected
    transport.write(bytes(1 << 20))
    transport.close()
    async with asyncio.timeout(SECONDS_MAX):
        await protocol.lost.wait()


async def test_paused_transport_passes_no_data_on(connected):
    transport, protocol, other = connected
    transport.pause_reading()
    assert not transport.is_reading()
    other.sendall(b"one")
    await asyncio.sleep(0.05)
    assert protocol.calls == []
    transport.resume_reading()
    other.sendall(b"two")
    async with asyncio.timeout(SECONDS_MAX):
        while len(protocol.calls) < 2:
            await asyncio.sleep(0.001)
    assert protocol.calls == ["one", "two"]


async def test_failing_protocol_is_reported_and_disconnected(connected):
    transport, protocol, other = connected
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context["exception"]))
    other.sendall(b"bad")
    await protocol.lost.wait()
    assert transport.is_closing()
    assert [type(error) for error in errors] == [ValueError]


async def test_closed_transport_leaves_no_reference_cycle(connected):
    transport, protocol, _ = connected
    transport.abort()
    await protocol.lost.wait()
    assert not [one for one in gc.get_referrers(protocol) if one is transport]


async def test_data_without_tls_closes_the_connection(connected):
    _, protocol, other = connected
    socket.socket.sendall(other, b"GET / HTTP/1.1\r\n\r\n")
    await protocol.lost.wait()
    assert protocol.calls == ["lost SSLError"]
