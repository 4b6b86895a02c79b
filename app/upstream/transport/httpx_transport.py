"""The transport below httpx. Its connections come from the `Dialler`, and so through the guard.

It shares its pool with the transfers, so a file's first chunk needs no handshake after the request for its size.
httpcore speaks HTTP/1.1 on a connection for one request; the dialler has set up proxies and TLS.
"""

import asyncio
from collections.abc import AsyncIterator, Hashable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass
from weakref import WeakValueDictionary

import httpcore
import httpx

from app.errors import UpstreamUnavailable
from app.http1 import HANG_UPS, Connection, Headers, NotHttp, Pool
from app.upstream.transport.dialler import Dialler, Route

ROUTE = "peerd.route"
"""The extension of a request with its `Route`."""

ON_CONNECTED = "peerd.on_connected"
"""The extension of a request with a function to call when there is a connection, or None."""

HEADERS = "peerd.headers"
"""The extension of a response with its headers. httpx's client must not see them: it would keep cookies, and it fails
on a `Location` that browsers accept even when it follows no redirects."""

_CONNECTIONS_MAX = 256
"""For routes with the same TLS settings and referrer."""


class GuardedTransport(httpx.AsyncBaseTransport):
    """Sends each request along its `ROUTE`. Raises as `Dialler.dial`, and UpstreamUnavailable."""

    def __init__(self, dialler: Dialler, pool: Pool, *, answer_timeout_seconds: float) -> None:
        self._dialler = dialler
        self._pool = pool
        self._seconds = answer_timeout_seconds
        self._places: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send `request`, and read the head of its response."""
        route: Route = request.extensions[ROUTE]
        url = httpcore.URL(scheme="http", host=route.origin.host, port=route.origin.port, target="/")
        sent = httpcore.Request(
            request.method, url, headers=request.headers.raw, content=request.content, extensions=request.extensions
        )
        async with AsyncExitStack() as stack:
            places = self._places.setdefault((route.tls, route.referrer), asyncio.Semaphore(_CONNECTIONS_MAX))
            try:
                async with asyncio.timeout(self._seconds / 2):  # Before this could be mistaken for a silent server.
                    await stack.enter_async_context(places)
            except TimeoutError:
                raise UpstreamUnavailable("all connections of this node to upstreams are in use") from None
            response = None
            if (idle := self._pool.take(route)) is not None:
                # Upstream may close an idle connection at any time, and then probably has closed all of them.
                with suppress(OSError):
                    response = await self._send(sent, idle, stack)
            if response is None:
                connection = await self._dialler.dial(route, tunnel_seconds=self._seconds)
                response = await self._send(sent, connection, stack)
            headers = Headers(response.headers)
            return httpx.Response(
                response.status, stream=_Body(response, stack.pop_all()), extensions={HEADERS: headers}
            )

    async def _send(self, request: httpcore.Request, connection: Connection, held: AsyncExitStack) -> httpcore.Response:
        """Use the connection until `held` is closed."""
        async with AsyncExitStack() as stack:
            stack.enter_context(self._pool.using(request.extensions[ROUTE], lambda: connection, asker=request))
            protocol = httpcore.AsyncHTTP11Connection(request.url.origin, _Stream(connection))
            stack.callback(lambda: setattr(connection, "is_reusable", protocol.is_idle()))
            if on_connected := request.extensions[ON_CONNECTED]:
                on_connected()
            with _converting_errors():
                response = await protocol.handle_async_request(request)
            stack.push_async_callback(response.aclose)
            held.push_async_exit(stack.pop_all())
            return response


@contextmanager
def _converting_errors() -> Iterator[None]:
    """The errors of httpcore are dropped, because their messages quote headers."""
    try:
        yield
    except httpcore.RemoteProtocolError:
        raise NotHttp("the response is incomplete, or not HTTP/1.1") from None
    except httpcore.LocalProtocolError:
        raise NotHttp("a header of the request has an invalid character") from None


@dataclass
class _Body(httpx.AsyncByteStream):
    response: httpcore.Response
    held: AsyncExitStack

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _converting_errors():
            async for piece in self.response.aiter_stream():
                yield piece

    async def aclose(self) -> None:
        await self.held.aclose()


@dataclass
class _Stream(httpcore.AsyncNetworkStream):
    """A connection for httpcore, which has one error for a missing response and for an invalid one.

    This tells them apart.
    """

    connection: Connection
    is_answering: bool = False

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002, ASYNC109
        self.connection.send(buffer)

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002, ASYNC109
        try:
            data = await self.connection.on_loop(lambda: self.connection.receive(max_bytes))
        except HANG_UPS as error:
            if self.is_answering:
                raise NotHttp("the connection broke within the response") from error
            raise
        if not data and not self.is_answering:
            raise ConnectionResetError("closed before a response")
        self.is_answering = True
        return data

    async def aclose(self) -> None:
        """The pool closes the connection."""
