"""Requests on the event loop, through httpx: tokens, manifests, sizes, uncached files, and responses of model hubs.

The transport below httpx gets its connections from the `Dialler`, so the guard checks all of them. The transport shares
its connection pool with the file transfers, so the download of a file's first chunk can reuse the connection on which
the file's size was requested. The dialler sets up proxies and TLS. httpcore is used only to send one HTTP/1.1 request
at a time on such a connection, and to parse its response. A body that goes to the cache is left to a thread, which
takes over the connection (`BegunResponse`).
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import override

import httpcore
import httpx

from app.concurrency.slots import FairSlots
from app.content.requester import Requester
from app.errors import UpstreamDown, UpstreamUnavailable, without_frames
from app.http1 import HANG_UPS, Connection, Headers, NotHttp, Pool
from app.http1.connection import NOT_YET
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.transport.dialler import Dialler, Route, reason

ROUTE = "peerd.route"
"""The key in an httpx request's `extensions` for its `Route`."""

REQUESTER = "peerd.requester"
"""The key in an httpx request's `extensions` for its `Requester`."""

ON_CONNECTED = "peerd.on_connected"
"""The key in an httpx request's `extensions` for a function to call once connected. The value may be None."""

NEEDS_ALERT = "peerd.needs_alert"
"""The key in an httpx request's `extensions` for the argument `needs_alert` of `ControlClient.stream`."""

HEADERS = "peerd.headers"
"""The key in an httpx response's `extensions` for its headers.

Passing the headers there hides them from httpx's client, which would otherwise store cookies, and reject some values of
`Location` that browsers accept.
"""

BEGUN = "peerd.begun"
"""The key in an httpx response's `extensions` for its `BegunResponse`."""

CONNECTIONS_MAX = 512
"""The maximum number of concurrent requests on the event loop. Further requests wait.

The limit keeps clients from using up the node's sockets and memory. It applies twice: once to pods' requests under
`/v2` and `/blobs`, and once to all other requests. In each group, one server gets at most `CONNECTIONS_MAX / 2`
requests.
"""

_BUFFER_BYTES = 256 << 10
"""The data of a long body is joined into buffers of about this many bytes before httpcore gets it.

TLS delivers data in records of 16 KiB, and passing each record through httpcore would be slow.
"""


@dataclass(frozen=True, slots=True)
class BegunResponse:
    """A connection within a response. `received` has what was read of it: the headers, and perhaps some of the body."""

    route: Route
    connection: Connection
    received: bytes = field(repr=False)


class GuardedTransport(httpx.AsyncBaseTransport):
    """An httpx transport that sends each request on a connection for its `ROUTE`, which the guard has checked.

    Raises the errors of `Dialler.dial`, and UpstreamUnavailable if all connections stay in use.
    """

    def __init__(self, dialler: Dialler, pool: Pool, *, response_timeout_seconds: float) -> None:
        self._dialler = dialler
        self._pool = pool
        self._seconds = response_timeout_seconds
        self._slots = {requester: FairSlots(CONNECTIONS_MAX) for requester in Requester}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send `request`, and return its response as soon as the headers have arrived."""
        route: Route = request.extensions[ROUTE]
        url = httpcore.URL(scheme="http", host=route.origin.host, port=route.origin.port, target="/")
        sent = httpcore.Request(
            request.method, url, headers=request.headers.raw, content=request.content, extensions=request.extensions
        )
        async with AsyncExitStack() as stack:
            # A probe for an outage must not wait behind the requests that hang, or the server would seem to be down.
            is_probe = request.extensions[ON_CONNECTED] is not None
            slots, party = self._slots[request.extensions[REQUESTER]], (route.origin, route.referrer, is_probe)
            busy = partial(UpstreamUnavailable, f"all connections of this node to {route.origin} are in use")
            # Give up early, or the caller's own timeout would blame the wait on a silent server.
            await stack.enter_async_context(slots.slot(party, seconds=self._seconds / 2, too_late=busy))
            if (idle := self._pool.take(route)) is not None:
                # Upstream may close an idle connection at any time, and then probably has closed all of them.
                with suppress(OSError):
                    return await self._send(sent, idle, stack)
            return await self._send(sent, await self._dialler.dial(route, tunnel_seconds=self._seconds), stack)

    async def _send(self, request: httpcore.Request, connection: Connection, held: AsyncExitStack) -> httpx.Response:
        """Send `request` on `connection`, and return the response, which takes over `held` and the connection."""
        route: Route = request.extensions[ROUTE]
        stream = _HttpcoreStream(connection, request.extensions[NEEDS_ALERT])
        protocol = httpcore.AsyncHTTP11Connection(request.url.origin, stream)

        def mark_if_reusable() -> None:
            if protocol.is_idle():
                connection.is_reusable = True

        async with AsyncExitStack() as stack:
            stack.enter_context(self._pool.using(route, lambda: connection, handle=connection))
            stack.callback(mark_if_reusable)
            if on_connected := request.extensions[ON_CONNECTED]:
                on_connected()
            with _converting_errors():
                response = await protocol.handle_async_request(request)
            stack.push_async_callback(response.aclose)
            held.push_async_exit(stack.pop_all())
        stream.has_headers = True
        extensions = {HEADERS: Headers(response.headers), BEGUN: BegunResponse(route, connection, stream.beginning)}
        return httpx.Response(response.status, stream=_HttpxBody(response, held.pop_all()), extensions=extensions)


@contextmanager
def _converting_errors() -> Iterator[None]:
    """Convert httpcore's protocol errors to NotHttp. Their messages are dropped, because they quote headers."""
    try:
        yield
    except httpcore.RemoteProtocolError:
        raise NotHttp("the response is incomplete, or not HTTP/1.1") from None
    except httpcore.LocalProtocolError:
        raise NotHttp("a header of the request has an invalid character") from None


@dataclass
class _HttpxBody(httpx.AsyncByteStream):
    response: httpcore.Response
    held: AsyncExitStack

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _converting_errors():
            async for data in self.response.aiter_stream():
                yield data

    async def aclose(self) -> None:
        await self.held.aclose()


@dataclass
class _HttpcoreStream(httpcore.AsyncNetworkStream):
    """Adapts a `Connection` for httpcore.

    httpcore has the same error for a missing response and for an invalid response. This class tells them apart. If the
    server hangs up before the first byte, `read` raises a connection error. If the connection breaks later, `read`
    raises NotHttp.

    `beginning` collects the received bytes until `has_headers` is set.
    """

    connection: Connection
    needs_alert: bool
    received_bytes: int = 0
    beginning: bytes = b""
    has_headers: bool = False
    postponed: OSError | None = None

    @override
    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self.connection.send(buffer)

    @override
    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        try:
            data = await self.connection.on_loop(lambda: self._receive(max_bytes))
        except HANG_UPS as error:
            if self.received_bytes:
                raise NotHttp("the connection broke within the response") from error
            raise
        if not data and not self.received_bytes:
            raise ConnectionResetError("closed before a response")
        self.received_bytes += len(data)
        if not self.has_headers:
            self.beginning += data
        return data

    def _receive(self, max_bytes: int) -> bytes:
        """Return the next bytes of the response.

        Within a long body, join what has already arrived up to `_BUFFER_BYTES`, because each read by httpcore has a
        high fixed cost.
        """
        if self.postponed is not None:
            raise self.postponed
        buffers = [self.connection.receive(max_bytes, needs_alert=self.needs_alert)]
        count = len(buffers[0])
        try:
            while buffers[-1] and count < _BUFFER_BYTES <= self.received_bytes:
                buffers.append(self.connection.receive(max_bytes, needs_alert=self.needs_alert))
                count += len(buffers[-1])
        except NOT_YET:
            pass
        except OSError as error:  # A reset is reported only once, and must not look like the end of the body.
            self.postponed = without_frames(error)
        return b"".join(buffers)

    async def aclose(self) -> None:
        """Do nothing, because the pool closes or reuses the connection."""


# A server that ignores `Range` sends the whole file. An unneeded body is read up to these limits, so that its
# connection can be reused.
_UNNEEDED_BODY_SECONDS_MAX = 1.0
_UNNEEDED_BODY_BYTES_MAX = 64 * 1024


@dataclass(frozen=True, slots=True)
class StreamedUpstreamResponse:
    """A response whose body is still to be read.

    Attributes:
        status: the status of the final response, not of an interim (1xx) response.
        headers: the response's headers, whose names are case-insensitive.
        body: yields the body's bytes, without decoding any `Content-Encoding`. Raises UpstreamUnavailable if the body
            ends too early or stalls.
        begun: lets `ByteConnections.finish` read the body instead.
    """

    status: int
    headers: Mapping[str, str] = field(repr=False)
    body: AsyncIterator[bytes] = field(repr=False)
    begun: BegunResponse

    @property
    def stated_size(self) -> int:
        """The value of `Content-Length`; 0 if it is missing or invalid."""
        length = self.headers.get("Content-Length", "")
        return int(length) if length.isascii() and length.isdigit() else 0

    async def drain(self) -> bytes | None:
        """Read and return a short body, so that its connection can be reused.

        Returns None if the body is long, slow or incomplete.
        """
        try:
            async with asyncio.timeout(_UNNEEDED_BODY_SECONDS_MAX):
                return await _short_body("GET", self, _UNNEEDED_BODY_BYTES_MAX)
        except TimeoutError, UpstreamUnavailable:
            return None


class ControlClient:
    """Sends single requests on the event loop, without following redirects or retrying.

    The timeout for a response is long, because a registry that is a pull-through cache may have to fetch the content
    first.
    """

    def __init__(self, dialler: Dialler, client: httpx.AsyncClient, *, response_timeout_seconds: float) -> None:
        self._dialler = dialler
        self._client = client
        self._response_timeout_seconds = response_timeout_seconds

    async def send(
        self,
        method: str,
        hop: Hop,
        *,
        headers: Mapping[str, str],
        body_bytes_max: int,
        content: bytes | None = None,
        on_connected: Callable[[], None] | None = None,
    ) -> UpstreamResponse:
        """Send a request, and return the response with its body. One timeout covers the whole response.

        If the body has more than `body_bytes_max` bytes, it is returned as None, and its connection is closed. The
        other arguments and the errors are those of `stream`.
        """
        deadline = asyncio.get_running_loop().time() + self._response_timeout_seconds
        async with self.stream(method, hop, headers=headers, content=content, on_connected=on_connected) as response:
            try:
                async with asyncio.timeout_at(deadline):
                    body = await _short_body(method, response, body_bytes_max)
            except TimeoutError as error:
                raise UpstreamUnavailable(_too_late(hop, self._response_timeout_seconds)) from error
            return UpstreamResponse(response.status, response.headers, body)

    async def peek(self, hop: Hop, headers: Mapping[str, str]) -> UpstreamResponse:
        """Send a `GET` for its status and headers, and return the response. The body is None unless it is short."""
        async with self.stream("GET", hop, headers=headers) as response:
            return UpstreamResponse(response.status, response.headers, await response.drain())

    @asynccontextmanager
    async def stream(
        self,
        method: str,
        hop: Hop,
        *,
        headers: Mapping[str, str],
        content: bytes | None = None,
        on_connected: Callable[[], None] | None = None,
        headers_seconds: float | None = None,
        needs_alert: bool = False,
    ) -> AsyncIterator[StreamedUpstreamResponse]:
        """Send a request to `hop`, and yield the response. If the body stays unread, its connection is closed.

        The response timeout applies to the wait for the headers, unless `headers_seconds` is given instead. It also
        applies to each read of the body. `on_connected` is called once the connection to the server is open, including
        any proxy tunnel. With `needs_alert`, a body that ends with its TLS connection is complete only after a closure
        alert (RFC 9112, section 9.8). Use it if nothing else would show that the body was cut.

        Raises:
            UpstreamForbidden: the name resolves to a forbidden address.
            UpstreamDown: there was no address, no connection, or no response in time.
            UpstreamUnavailable: TLS failed, the proxy refused, or the response is not HTTP.
        """
        route = await self._dialler.route(hop.url)
        target, fields = route.request(hop, headers)
        if content is not None:
            fields["Content-Length"] = str(len(content))
        request = httpx.Request(
            method,
            str(route.origin),  # Without the target, which httpx would normalize and log.
            headers=httpx.Headers(fields, encoding="latin-1"),  # As they came from the client.
            content=content,
            extensions={
                "target": target.encode("ascii"),
                ROUTE: route,
                REQUESTER: hop.url.requester,
                ON_CONNECTED: on_connected,
                NEEDS_ALERT: needs_alert,
            },
        )
        async with AsyncExitStack() as stack:
            seconds = headers_seconds or self._response_timeout_seconds
            limit = asyncio.timeout(seconds)
            try:
                async with limit:
                    response = await self._client.send(request, stream=True)
                stack.push_async_callback(response.aclose)
                route.check_status(response.status_code)
            except OSError as error:
                raise UpstreamDown(_too_late(hop, seconds)) if limit.expired() else route.failed(error) from error
            body = await stack.enter_async_context(aclosing(self._pieces(response, route)))
            extensions = response.extensions
            yield StreamedUpstreamResponse(response.status_code, extensions[HEADERS], body, extensions[BEGUN])

    async def _pieces(self, response: httpx.Response, route: Route) -> AsyncGenerator[bytes]:
        raw_body = response.aiter_raw()
        while True:
            try:
                async with asyncio.timeout(self._response_timeout_seconds):
                    data = await anext(raw_body, None)
            except OSError as error:
                raise UpstreamUnavailable(f"{route.origin} did not finish its response: {reason(error)}") from error
            if data is None:
                return
            yield data


def _too_late(hop: Hop, seconds: float) -> str:
    return f"{hop.url.origin} sent no complete response within {seconds:g} s"


async def _short_body(method: str, answer: StreamedUpstreamResponse, bytes_max: int) -> bytes | None:
    """Read and return the body, without decoding it. Returns None if it is longer than `bytes_max`."""
    if method != "HEAD" and answer.stated_size > bytes_max:
        return None
    body = bytearray()
    async for data in answer.body:
        body += data
        if len(body) > bytes_max:
            return None
    return bytes(body)
