"""Limits for the duration and number of TLS handshakes, and log messages about failed ones."""

import asyncio
import errno
import os
import socket
import ssl
import threading

import pytest

from app.server.for_peers import HANDSHAKE_SECONDS, HANDSHAKE_THREADS
from app.swarm.policy import delays
from tests.security.certificates import client_context
from tests.server.responding import REQUEST, five_bytes
from tests.server.serving import for_peers
from tests.support.waiting import hold_until, until

SECONDS_MAX = 2 * HANDSHAKE_SECONDS


@pytest.fixture
async def listener(tls):
    async with for_peers(five_bytes, tls.own, drain_seconds=SECONDS_MAX) as opened:
        yield opened


async def is_served(connect, context):
    reader, _ = await connect(REQUEST, ssl=context, server_hostname="")
    async with asyncio.timeout(SECONDS_MAX):
        response = await reader.readuntil(b"bytes")
    return response.startswith(b"HTTP/1.1 200 ")


async def response_to_plaintext(connect, sent):
    """Everything that the server sends to a client without TLS, until it closes the connection."""
    reader, _ = await connect(sent)
    try:
        async with asyncio.timeout(SECONDS_MAX):
            return await reader.read()
    except ConnectionResetError:
        return b""


def logged_reasons(caplog):
    return [
        text.partition("peer listener: ")[2] for record in caplog.records if "rejected" in (text := record.getMessage())
    ]


HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
"""The beginning of a ClientHello (RFC 8446, section 4.1.2), in a record of 512 bytes."""


@pytest.mark.parametrize("sent", [b"", HELLO], ids=["nothing", "a part of a ClientHello"])
async def test_incomplete_handshake_times_out(connect, tls, sent):
    assert await response_to_plaintext(connect, sent) == b""
    assert await is_served(connect, tls.client)


async def test_starved_peer_may_finish_its_handshake_late(connect, tls):
    """The listener must not give up before the peer would."""
    reader, writer = await connect()
    await asyncio.sleep(delays.SECONDS_MAX)
    await writer.start_tls(tls.client, server_hostname="")
    writer.write(REQUEST)
    assert (await reader.readuntil(b"bytes")).startswith(b"HTTP/1.1 200 ")


async def test_too_many_handshakes_abort_the_oldest(connect, tls, monkeypatch):
    monkeypatch.setattr("app.server.for_peers.HANDSHAKES_MAX", 3)
    idle = [await connect() for _ in range(4)]
    async with asyncio.timeout(SECONDS_MAX):
        assert await idle[0][0].read() == b""
    assert await is_served(connect, tls.client)
    async with asyncio.timeout(SECONDS_MAX):
        assert await idle[1][0].read() == b""
    assert not idle[3][0].at_eof()


async def test_stalled_handshakes_occupy_no_thread(connect, tls):
    for _ in range(2 * HANDSHAKE_THREADS):
        await connect(HELLO)
    async with asyncio.timeout(HANDSHAKE_SECONDS / 2):
        assert await is_served(connect, tls.client)


async def test_known_peer_is_served_while_a_handshake_is_computed(connect, tls, monkeypatch):
    reader, writer = await connect(REQUEST, ssl=tls.client, server_hostname="")
    await reader.readuntil(b"bytes")
    computing, may_end = threading.Event(), threading.Event()

    def compute(*_):
        computing.set()
        hold_until(may_end)
        computing.clear()

    monkeypatch.setattr(tls.own.server(), "sni_callback", compute)
    newcomer = asyncio.create_task(is_served(connect, tls.client))
    await until(computing.is_set)
    writer.write(REQUEST)
    assert (await reader.readuntil(b"bytes")).startswith(b"HTTP/1.1 200 ")
    assert computing.is_set()
    may_end.set()
    assert await newcomer


async def test_plain_http_is_refused_and_logged(connect, tls, caplog):
    response = await response_to_plaintext(connect, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"HTTP" not in response
    assert logged_reasons(caplog) == ["http request"]
    assert await is_served(connect, tls.client)


async def test_too_many_open_files_are_logged(listener, connect, tls, monkeypatch, caplog):
    def no_more(_fd):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", no_more)
        with socket.create_connection((listener.address.host, listener.address.port)):
            await until(lambda: logged_reasons(caplog))
    assert logged_reasons(caplog) == ["[Errno 24] Too many open files"]
    assert await is_served(connect, tls.client)


async def test_missing_client_certificate_is_logged(connect, caplog):
    context = client_context(None)
    with pytest.raises((ssl.SSLError, ConnectionResetError, asyncio.IncompleteReadError)):
        await is_served(connect, context)
    # The handshake's thread sends the alert to the client before the event loop learns of the failure.
    await until(lambda: logged_reasons(caplog))
    assert logged_reasons(caplog) == ["peer did not return a certificate"]


@pytest.mark.parametrize("sent", [b"", HELLO], ids=["nothing", "a part of a ClientHello"])
async def test_port_check_is_not_logged(connect, tls, caplog, sent):
    _, writer = await connect(sent)
    writer.close()
    assert await is_served(connect, tls.client)
    assert logged_reasons(caplog) == []


async def test_handshake_in_progress_does_not_delay_shutdown(tls):
    async with asyncio.timeout(SECONDS_MAX / 2):
        async with for_peers(five_bytes, tls.own, drain_seconds=SECONDS_MAX) as opened:
            reader, writer = await asyncio.open_connection(opened.address.host, opened.address.port)
            await until(lambda: opened.connections)
        assert await reader.read() == b""
        writer.close()
