"""The listener for clients with TLS, which containerd uses."""

import asyncio
import socket
import ssl
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from app.containerd.mirrors.certificate import MirrorCertificate, certificate_in, key_file, new_key
from app.server import limits
from app.server.for_clients import serve_clients
from app.server.sockets import Endpoint, bind
from app.server.tls_transport import TlsTransport
from app.settings import Address
from tests.server.responding import CLOSE, REQUEST, app_sending, begin, five_bytes, respond
from tests.support.waiting import until

HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with the listener's key."""
    folder = tmp_path_factory.mktemp("hosts")
    key_file(folder, HOST).write_text(new_key(HOST))
    return folder


def serving(app, folder):
    bound = bind(Endpoint("test", Address(HOST, 0)))
    return serve_clients("test", bound, app, drain_seconds=60, tls=MirrorCertificate(folder, HOST).context)


def trusting(folder) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=certificate_in(key_file(folder, HOST)))


def connected(listener, context: ssl.SSLContext, request: bytes) -> ssl.SSLSocket:
    client = context.wrap_socket(socket.create_connection((HOST, listener.address.port), 30), server_hostname=HOST)
    client.sendall(request)
    return client


def received(client: socket.socket) -> bytes:
    with client:
        return b"".join(iter(lambda: client.recv(1 << 20), b""))


async def exchange(listener, context: ssl.SSLContext, request: bytes = CLOSE) -> bytes:
    return await asyncio.to_thread(lambda: received(connected(listener, context, request)))


async def test_large_file_arrives_whole(folder, file):
    fd, data = file
    async with serving(app_sending([b"first", (fd, 0, len(data))], 5 + len(data)), folder) as listener:
        response = await exchange(listener, trusting(folder))
    assert response.partition(b"\r\n\r\n")[2] == b"first" + data


async def test_pipelined_requests_have_the_scheme_https(folder):
    async def app(scope, _receive, send):
        await respond(send, scope["scheme"].encode())

    async with serving(app, folder) as listener:
        response = await exchange(listener, trusting(folder), 2 * REQUEST + CLOSE)
    assert response.count(b"\r\n\r\nhttps") == 3


async def test_draining_listener_sends_the_end_of_a_response(folder):
    body = bytes(16 << 20)  # More than the kernel buffers.
    is_written = asyncio.Event()

    async def app(_scope, _receive, send):
        await begin(send, len(body))
        await send({"type": "http.response.body", "body": body, "more_body": True})
        is_written.set()
        await send({"type": "http.response.body"})

    async with serving(app, folder) as listener:
        client = await asyncio.to_thread(connected, listener, trusting(folder), REQUEST)
        await is_written.wait()
        assert not any(connection.is_idle for connection in listener.connections)
        reading = asyncio.create_task(asyncio.to_thread(received, client))
    assert (await reading).endswith(b"\r\n\r\n" + body)


async def test_client_without_tls_or_trust_is_disconnected_without_an_error(folder, caplog):
    async with serving(five_bytes, folder) as listener:
        with pytest.raises(ssl.SSLCertVerificationError):
            await exchange(listener, ssl.create_default_context(cadata=new_key(HOST).partition("END PRIVATE")[2]))
        plain = socket.create_connection((HOST, listener.address.port), 30)
        plain.sendall(CLOSE)
        assert b"HTTP" not in await asyncio.to_thread(received, plain)
        await until(lambda: not listener.connections)
    assert not [record for record in caplog.records if record.levelname in {"WARNING", "ERROR"}]


async def test_client_that_begins_no_handshake_is_disconnected(folder, monkeypatch):
    monkeypatch.setattr(limits, "REQUEST_SECONDS", 0.1)
    async with serving(five_bytes, folder) as listener:
        reader, writer = await asyncio.open_connection(HOST, listener.address.port)
        with closing(writer):
            assert await reader.read() == b""


async def test_key_is_used_once_it_exists_and_after_it_is_deleted(folder, tmp_path):
    async with serving(five_bytes, tmp_path) as listener:
        with pytest.raises(ssl.SSLError):
            await exchange(listener, trusting(folder))
        key_file(tmp_path, HOST).write_text(key_file(folder, HOST).read_text())
        assert (await exchange(listener, trusting(folder))).endswith(b"bytes")
        key_file(tmp_path, HOST).unlink()
        assert (await exchange(listener, trusting(folder))).endswith(b"bytes")


class TestMemory:
    """OpenSSL's buffers, which the listener's limits do not count."""

    @staticmethod
    def connect(folder) -> tuple[TlsTransport, ssl.SSLObject, ssl.MemoryBIO]:
        """Returns the server, the client, and what the client has sent since the handshake."""
        to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
        wire = SimpleNamespace(write=to_client.write, writelines=lambda _parts: None)
        server = TlsTransport(wire, MirrorCertificate(folder, HOST).context())
        client = trusting(folder).wrap_bio(to_client, to_server, server_hostname=HOST)
        for _ in range(2):
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
            server.decrypt(to_server.read())
        return server, client, to_server

    def test_bytes_after_the_clients_alert_are_dropped(self, folder):
        server, client, sent = self.connect(folder)
        client.write(b"request")
        with suppress(ssl.SSLWantReadError):
            client.unwrap()
        assert server.decrypt(sent.read()) == b"request"
        assert server.decrypt(bytes(1 << 20)) == b""
        assert server._incoming.pending == 0

    def test_large_body_is_encrypted_in_pieces(self, folder):
        server, _, _ = self.connect(folder)
        pieces: list[bytes] = []
        server._transport.writelines = pieces.extend
        server.write(bytes(4 << 20))
        assert sum(map(len, pieces)) > 4 << 20
        assert max(map(len, pieces)) < 100_000
