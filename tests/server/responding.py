"""Applications and clients for the tests of single requests."""

import asyncio
import contextlib
import socket

import pytest

from app.server.certificates import Certificates
from tests.server.serving import for_clients, send_file
from tests.support.certificates import written

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
CLOSE = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


class Serve:
    """Opens listeners with `opening`, and sends requests to them. With an `authority`, they use mutual TLS."""

    def __init__(self, opening=for_clients, authority=None, folder=None):
        self._opening = opening
        self.own = self.client = None
        if authority is not None:
            self.own = Certificates(written(folder / "own", authority, "node-a"))
            self.client = client_of(written(folder / "client", authority, "node-b"))

    @contextlib.asynccontextmanager
    async def __call__(self, app):
        async with self._opening(app, *([self.own] if self.own else [])) as listener:
            yield listener.address.host, listener.address.port

    @contextlib.asynccontextmanager
    async def asked(self, app, request=REQUEST, seconds=30):
        """Open a listener, and send it a request. Yields the client's reader and writer."""
        async with asyncio.timeout(seconds), self(app) as address:
            name = "" if self.client else None
            reader, writer = await asyncio.open_connection(*address, ssl=self.client, server_hostname=name)
            with contextlib.closing(writer):
                writer.write(request)
                yield reader, writer

    async def response_of(self, app, request=CLOSE) -> bytes:
        async with self(app) as address:
            return await self.exchange(address, request)

    async def exchange(self, address, request: bytes) -> bytes:
        def exchange() -> bytes:
            plain = socket.create_connection(address, 30)
            with plain if self.client is None else self.client.wrap_socket(plain) as client:
                client.sendall(request)
                return b"".join(iter(lambda: client.recv(1 << 20), b""))

        return await asyncio.to_thread(exchange)


on_all_listeners = pytest.mark.parametrize("served", ["clients", "peers", "peers with TLS"], indirect=True)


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


async def begin(send, length, status=200):
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-length", b"%d" % length)]})


async def respond(send, body=b"", status=200):
    await begin(send, len(body), status)
    await send({"type": "http.response.body", "body": body})


async def five_bytes(_scope, _receive, send):
    await respond(send, b"bytes")


def client_of(files):
    context = Certificates(files).client()
    context.check_hostname = False
    return context
