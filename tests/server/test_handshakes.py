"""Limits for the duration and number of TLS handshakes, and log messages about failed ones."""

import asyncio
import datetime as dt
import errno
import os
import socket
import ssl

import pytest

from app.cli.authority import new_authority
from app.server.certificates import Certificates
from tests.server.serving import for_peers, until
from tests.support.certificates import written

SECONDS_MAX = 20


async def app(_scope, _receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]})
    await send({"type": "http.response.body", "body": b"bytes"})


@pytest.fixture
def authority():
    return new_authority(days=10, now=dt.datetime.now(dt.UTC))


@pytest.fixture
async def address(tmp_path, authority):
    certificates = Certificates(written(tmp_path / "server", authority, "node-a"))
    async with for_peers(app, certificates, drain_seconds=SECONDS_MAX) as opened:
        yield opened.address


@pytest.fixture
def client_tls(tmp_path, authority):
    context = Certificates(written(tmp_path / "client", authority, "node-b")).client()
    context.check_hostname = False
    return context


async def is_served(address, context):
    reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context, server_hostname="")
    writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    async with asyncio.timeout(SECONDS_MAX):
        response = await reader.readuntil(b"bytes")
    writer.close()
    return response.startswith(b"HTTP/1.1 200 ")


async def response_to_plaintext(address, *pieces):
    """Everything that the server sends to a client without TLS, until it closes the connection."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.writelines(pieces)
    try:
        async with asyncio.timeout(SECONDS_MAX):
            return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


def logged_reasons(caplog):
    return [
        text.partition("peer listener: ")[2] for record in caplog.records if "rejected" in (text := record.getMessage())
    ]


HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
"""The beginning of a ClientHello (RFC 8446, section 4.1.2), in a record of 512 bytes."""


@pytest.mark.parametrize("sent", [b"", HELLO], ids=["nothing", "a part of a ClientHello"])
async def test_incomplete_handshake_times_out(address, client_tls, monkeypatch, sent):
    monkeypatch.setattr("app.server.for_peers.HANDSHAKE_SECONDS", 0.2)
    assert await response_to_plaintext(address, sent) == b""
    assert await is_served(address, client_tls)


async def test_too_many_handshakes_abort_the_oldest(address, client_tls, monkeypatch):
    monkeypatch.setattr("app.server.for_peers.HANDSHAKES_MAX", 3)
    idle = [await asyncio.open_connection(address.host, address.port) for _ in range(4)]
    async with asyncio.timeout(SECONDS_MAX):
        assert await idle[0][0].read() == b""
    assert await is_served(address, client_tls)
    async with asyncio.timeout(SECONDS_MAX):
        assert await idle[1][0].read() == b""
    assert not idle[3][0].at_eof()
    for _, writer in idle:
        writer.close()


async def test_plain_http_is_refused_and_logged(address, client_tls, caplog):
    response = await response_to_plaintext(address, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"HTTP" not in response
    assert logged_reasons(caplog) == ["http request"]
    assert await is_served(address, client_tls)


async def test_too_many_open_files_are_logged(address, client_tls, monkeypatch, caplog):
    def no_more(_fd):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", no_more)
        with socket.create_connection((address.host, address.port)):
            await until(lambda: logged_reasons(caplog))
    assert logged_reasons(caplog) == ["[Errno 24] Too many open files"]
    assert await is_served(address, client_tls)


async def test_missing_client_certificate_is_logged(address, caplog):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with pytest.raises((ssl.SSLError, ConnectionResetError, asyncio.IncompleteReadError)):
        await is_served(address, context)
    assert logged_reasons(caplog) == ["peer did not return a certificate"]


@pytest.mark.parametrize("sent", [b"", HELLO], ids=["nothing", "a part of a ClientHello"])
async def test_port_check_is_not_logged(address, client_tls, caplog, sent):
    _, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(sent)
    writer.close()
    assert await is_served(address, client_tls)
    assert logged_reasons(caplog) == []


async def test_handshake_in_progress_does_not_delay_shutdown(tmp_path, authority):
    certificates = Certificates(written(tmp_path / "server", authority, "node-a"))
    async with asyncio.timeout(SECONDS_MAX / 2):
        async with for_peers(app, certificates, drain_seconds=SECONDS_MAX) as opened:
            reader, writer = await asyncio.open_connection(opened.address.host, opened.address.port)
            await until(lambda: opened.connections)
        assert await reader.read() == b""
        writer.close()
