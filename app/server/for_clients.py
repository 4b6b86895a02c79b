"""The listeners for clients: uvicorn, with the limits on time and memory that uvicorn lacks.

`_ClientConnection` extends uvicorn's protocol class only through the callbacks of asyncio and httptools. It passes one
request at a time to uvicorn, because uvicorn queues pipelined requests without a limit, and reports a disconnect only
to the last of them.

A response ends when its client disconnects. If the application is sending, it gets ClientLeft. If it is waiting for
something else, its task is cancelled, unless the request changes the node's state, as a purge does
(`restricted.is_operation`).
"""

import asyncio
import logging
import math
import re
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Any, cast
from urllib.parse import quote

import uvicorn
from starlette.requests import ClientDisconnect
from starlette.responses import PlainTextResponse
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from app.concurrency.response_outcome import ClientLeft, ClientStalled
from app.concurrency.timeouts import sleep_until_set
from app.server import limits
from app.server.exchange import Exchange, Wire
from app.server.listener import Listener
from app.server.messages import App, BodyBrokenOff, Message, Receive, RequestRefused, Send
from app.server.restricted import is_operation
from app.server.tls_transport import TlsTransport

log = logging.getLogger(__name__)

STALLED_SECONDS = 60.0
"""A client is disconnected if it receives no bytes for this time while a response waits to be sent. Otherwise it could
hold a connection and its memory forever. A client that reads only a few KB/s may be disconnected too, because its
kernel accepts more data only after much of its receive buffer has become free."""

CHECK_SECONDS = 1.0
"""How often the time limits of a connection are checked. A timer for each request would cost more."""

FULL_BUFFERS, UNSENT_BYTES_MAX = 16, 128 << 10
"""The kernel buffers up to 4 MiB for each client that does not read, and that counts as the node's memory. So if a
listener has more than FULL_BUFFERS responses in progress, the kernel's buffer for each further response is limited to
UNSENT_BYTES_MAX. The limit is not set on all connections, because a small buffer needs more system calls."""

LEFT_SECONDS = 0.1
"""How long a response's task may continue after its connection has closed, before it is cancelled. This lets the
application finish normally if a client disconnects as soon as it has the last byte."""

_TCP_NOTSENT_LOWAT = 25
"""From linux/tcp.h. Some builds of Python lack this name."""

_TCP_CLOSE, _TCP_CLOSE_WAIT = 7, 8
"""Values of `tcpi_state`, the first byte of `struct tcp_info`."""

_BYTES_ACKED = 120
"""Offset of `tcpi_bytes_acked` in `struct tcp_info` (linux/tcp.h, since Linux 4.1)."""

_UPGRADE = re.compile(rb"\r\nupgrade:[^\r\n]*(?=\r\n)", re.IGNORECASE)
# An empty host is valid, as the target URI may have no authority. Zone identifiers of IPv6 come escaped or not.
_HOST = re.compile(rb"(?:\[[0-9A-Fa-f:.]+(?:%[\w.~%-]+)?\]|[\w.~!$&'()*+,;=%-]*)(?::[0-9]*)?[ \t]*")


@asynccontextmanager
async def serve_clients(
    name: str, bound: socket.socket, app: App, *, drain_seconds: float, tls: Callable[[], ssl.SSLContext] | None = None
) -> AsyncIterator[Listener]:
    """Serve `app` on the socket `bound`. At the end of the block, responses have `drain_seconds` to finish.

    `tls` returns the TLS context for a new connection. Without it, the listener serves plain HTTP.
    """
    listener = Listener(name, bound, limits.CONNECTIONS_MAX, drain_seconds=drain_seconds)

    async def respond(scope: Message, receive: Receive, send: Send) -> None:
        await scope["state"].pop("connection").respond(app, scope, receive, send)

    config = uvicorn.Config(
        respond,
        http=cast("type[asyncio.Protocol]", partial(_ClientConnection, listener, tls)),
        ws="none",
        lifespan="off",
        backlog=listener.most,  # uvloop accepts one connection per iteration, so a burst waits in the kernel.
        timeout_keep_alive=limits.KEEP_ALIVE_SECONDS,
        proxy_headers=False,
        server_header=False,
        access_log=False,
        log_config=None,
        log_level="error",  # Any client could fill the log with warnings about invalid requests.
    )
    server = _UvicornServer(config)
    async with listener.running(server.serve([bound]), stop=server.stop):
        yield listener


class _UvicornServer(uvicorn.Server):
    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        """Make `serve` close the socket and return."""
        self.should_exit = True
        self._stopped.set()

    async def main_loop(self) -> None:
        """Update the `Date` header every second until `stop`. uvicorn's own loop wakes ten times as often."""
        while not await self.on_tick(0):
            await sleep_until_set(self._stopped, 1.0)

    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        """Install no signal handlers, because the node has work to do on a signal before its listeners close."""
        return nullcontext()


class _ClientConnection(HttpToolsProtocol):
    """The connection of a client. It implements `listener.AcceptedConnection`."""

    def __init__(self, listener: Listener, tls: Callable[[], ssl.SSLContext] | None, **arguments: Any) -> None:
        self._state: dict[str, Any] = {"connection": self}  # Each request gets a copy in its scope.
        arguments["app_state"] = self._state
        super().__init__(**arguments)
        self._listener = listener
        self._tls_context = tls
        self._clock = asyncio.get_running_loop()
        self._unparsed = bytearray()
        self._is_in_headers = True
        self._is_in_request = self._is_refused = False
        self._unanswered = 0
        self._header_bytes = self._body_bytes = 0  # The memory of the last request.
        self._framing_bytes = 0  # Bytes parsed since the parser last passed on complete headers or body data.
        self._expected_since = self._progress_at = self._clock.time()  # Infinite if no request is expected.
        self._acknowledged = 0
        self._exchange: Exchange | None = None
        self._cancellable: asyncio.Task[None] | None = None
        self._writable = asyncio.Event()
        self._lost = asyncio.Event()
        self._is_aborted = False
        self._is_buffer_limited = False

    # Called by the event loop

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._tls = TlsTransport(transport, self._tls_context()) if self._tls_context else None
        self._wire = Wire(cast("asyncio.Transport", self._tls or transport))
        super().connection_made(cast("asyncio.Transport", self._wire))
        transport.set_write_buffer_limits(0)  # A response waits until the socket has taken all that was written.
        self._writable.set()
        self._next_check = self._clock.call_later(CHECK_SECONDS, self._check)
        if not self._listener.admits(self, self.client[0] if self.client else None):
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._next_check.cancel()
        self._state.clear()
        self._listener.closed(self)
        self._writable.set()
        self._lost.set()
        if self._unanswered:
            self._clock.call_later(LEFT_SECONDS, self._cancel)

    def _cancel(self) -> None:
        if self._exchange is not None and self._exchange.is_copying:
            return  # The response first counts what its thread has sent, and then gets ClientLeft.
        if self._cancellable is not None:
            self._cancellable.cancel(self._departure())

    def pause_writing(self) -> None:
        super().pause_writing()
        self._writable.clear()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._writable.set()

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return whether to leave the connection open after the client has stopped sending.

        It stays open if a response is pending and the client may still read it. That is assumed if the client's last
        request had `Connection: close` or used HTTP/1.0, or if that request has not been examined yet.
        """
        may_read = bool(self._unparsed) or self._exchange is None or self._exchange.is_last
        return may_read and self._unanswered > 0 and not self._is_in_request

    def data_received(self, data: bytes | memoryview) -> None:
        if not self._is_refused:
            self._parse(self._tls.decrypt(data) if self._tls else data)

    def _parse(self, data: bytes | memoryview) -> None:
        """Pass as much of the received bytes to uvicorn as it may have now, and keep the rest."""
        self._unparsed += data
        try:
            while self._unparsed and (self._is_in_request or not self._unanswered) and not self._wire.is_closing():
                super().data_received(self._take_to_empty_line())
            trailer_bytes = 0 if self._is_in_headers else self._framing_bytes
            self._listener.holds(self, len(self._unparsed) + self._header_bytes + self._body_bytes + trailer_bytes)
        except RequestRefused as refusal:
            self._refuse(refusal)
        if self._unparsed and not self._wire.is_closing():
            self._wire.pause_reading()

    def _take_to_empty_line(self) -> bytes:
        """Remove and return the unparsed bytes up to the next empty line, which may be the end of the headers.

        Raises RequestRefused if the headers or trailers are too large, or the listener has no memory left for them.
        """
        bytes_left = limits.HEADER_BYTES_MAX - self._framing_bytes
        if bytes_left <= 0:  # RFC 6585, section 5
            raise RequestRefused(
                431, f"a request's head and its trailers have at most {limits.HEADER_BYTES_MAX} bytes each"
            )
        end = self._unparsed.find(b"\r\n\r\n", 0, bytes_left)
        stop = bytes_left if end < 0 else end + 4
        data = bytes(self._unparsed[:stop])
        del self._unparsed[:stop]
        self._framing_bytes += len(data)
        if not self._is_in_request:
            self._expected_since = min(self._expected_since, self._clock.time())
            self._header_bytes = 0
            data = _acceptable(data)
        if self._is_in_headers:
            self._header_bytes += len(data) + data.count(b"\n") * limits.HEADER_OBJECTS_BYTES
            self._listener.holds(self, self._header_bytes)
        return data

    def _refuse(self, refusal: RequestRefused) -> None:
        """Respond with an error and stop sending, or just close the connection if another response is in progress."""
        self._is_refused = True
        self._unparsed.clear()
        if self._unanswered:  # The client would take the error for a part of the response in progress.
            self._wire.close()
        elif not self._wire.is_closing():
            # Closing while the client sends would reset the connection, and it could lose the response.
            self._wire.write(refusal.response)
            self._wire.write_eof()
            self._expected_since = min(self._expected_since, self._clock.time())

    def _check(self) -> None:
        """Close the connection if its client has stalled, has left, or takes too long to send a request."""
        self._next_check = self._clock.call_later(CHECK_SECONDS, self._check)
        now = self._clock.time()
        before = self._acknowledged
        if self._exchange is not None or self._wire.get_write_buffer_size():
            with suppress(OSError):
                info = self._wire.get_extra_info("socket").getsockopt(socket.SOL_TCP, socket.TCP_INFO, _BYTES_ACKED + 8)
                # A full socket accepts more data only when a third of its buffer is free. So measure the progress by
                # the bytes that the client has acknowledged.
                self._acknowledged = int.from_bytes(info[_BYTES_ACKED:], sys.byteorder)
                self._check_presence(info[0])
        if self._acknowledged != before or not self._wire.get_write_buffer_size():
            self._progress_at = now
        if now - self._progress_at > STALLED_SECONDS:
            self.abort()
        elif now - self._expected_since > limits.REQUEST_SECONDS:
            self._wire.close()

    def _check_presence(self, state: int) -> None:
        """Detect that the client has disconnected, at a time when the event loop is not reading from its socket.

        `state` is the connection's TCP state. CLOSE_WAIT can mean that the client has disconnected, or only that it has
        stopped sending. To tell these apart, the first byte of the response is sent early. If the client has
        disconnected, its kernel responds with a reset.
        """
        if state == _TCP_CLOSE:
            self._wire.abort()
        elif state == _TCP_CLOSE_WAIT and self._exchange is not None and not self._exchange.has_begun:
            self._wire.send_first_byte()

    # Called by httptools

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._is_in_request = True
        self._expected_since = min(self._expected_since, self._clock.time())

    def on_url(self, url: bytes) -> None:
        super().on_url(url)
        self._header_bytes += 2 * len(url)  # The scope has copies.

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._is_in_headers:  # Trailers must not become headers (RFC 9110, section 6.5.1).
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        super().on_headers_complete()
        self._is_in_headers = False
        self._framing_bytes = 0
        self._unanswered += 1

    def on_body(self, body: bytes) -> None:
        super().on_body(body)
        self._framing_bytes = 0
        if self._exchange is None or not self._exchange.is_discarding:
            self._body_bytes += len(body)

    def on_message_complete(self) -> None:
        super().on_message_complete()
        self._is_in_request = False
        self._is_in_headers = True
        self._framing_bytes = 0
        self._expected_since = math.inf

    # Responses

    async def respond(self, app: App, scope: Message, receive: Receive, send: Send) -> None:
        """Let the application respond, and continue with the next request."""
        task = cast("asyncio.Task[None]", asyncio.current_task())
        self._listener.responses.add(task)
        if len(self._listener.responses) > FULL_BUFFERS:
            self._limit_buffer()
        has_body = self._is_in_request or self._body_bytes > 0
        exchange = Exchange(self._wire, self._ready, self._listener, scope, receive, send, has_body=has_body)
        self._exchange = exchange
        self._cancellable = None if is_operation(scope) else task
        if not _has_valid_host(scope):
            app = PlainTextResponse("a request needs one Host header, with a host and an optional port\n", 400)
        try:
            try:
                await app(scope.copy(), exchange.receive, exchange.send)  # uvicorn keeps its scope until the next one.
            except (ClientLeft, ClientDisconnect, BodyBrokenOff) as reason:
                log.debug("connection closed before the body's end: %s", reason)
                self._wire.close()
            # uvicorn logs an incomplete response as an error, unless it already knows that the connection is lost.
            if self._wire.is_closing():
                await self._lost.wait()
        except asyncio.CancelledError:
            log.debug("response aborted: its client has left, or the node ends")
        finally:
            self._listener.responses.discard(task)
            self._exchange = self._cancellable = None
        self._unanswered -= 1
        if self._unparsed or self._body_bytes:
            self._body_bytes = 0
            if not self._wire.is_closing():
                self._wire.resume_reading()
            self.data_received(b"")

    def _limit_buffer(self) -> None:
        """Limit the unsent bytes that the kernel buffers for this connection to UNSENT_BYTES_MAX, to save memory."""
        if not (self._is_buffer_limited or self._wire.is_closing()):
            self._is_buffer_limited = True
            with suppress(OSError):
                self._wire.get_extra_info("socket").setsockopt(socket.SOL_TCP, _TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)

    async def _ready(self) -> None:
        """Wait until the socket has taken all that was written. Raises ClientLeft if the connection is closed."""
        if not self._writable.is_set():
            await self._writable.wait()
        if self._is_aborted or self._wire.is_closing():
            raise self._departure()

    def _departure(self) -> ClientLeft:
        """Return the error that tells the application why its connection has closed."""
        if self._is_aborted:
            return ClientStalled("the client took no byte for too long, the listener is full, or the drain has ended")
        return ClientLeft("the connection is closed")

    # Called by the listener, and by uvicorn

    @property
    def is_idle(self) -> bool:
        if self._unanswered or self._wire.is_closing() or self._wire.get_write_buffer_size():
            return False
        return not 0 <= self._clock.time() - self._expected_since < limits.FIRST_REQUEST_SECONDS

    def shutdown(self) -> None:
        """Let uvicorn close this connection after its response, if a response is in progress.

        A connection without a response stays open, because its first request may still arrive. The listener closes it
        later.
        """
        if self._unanswered:
            super().shutdown()

    def abort(self) -> None:
        self._is_aborted = True
        self._wire.abort()


def _acceptable(head: bytes) -> bytes:
    """Return the first bytes of a request, with two changes that llhttp, the parser in httptools, needs.

    The `Upgrade` header is removed. Java's client and `curl --http2` offer another protocol with it. A server may
    ignore that offer (RFC 9110, section 7.8), but llhttp would treat the request's body as data of the offered
    protocol.

    Non-ASCII bytes in the request line are escaped. BusyBox's wget sends them unescaped, which nginx and Go accept.
    """
    if not head.isascii():
        line, separator, rest = head.partition(b"\n")
        head = quote(line, safe=bytes(range(128))).encode() + separator + rest
    return _UPGRADE.sub(b"", head) if b"upgrade:" in head.lower() else head


def _has_valid_host(scope: Message) -> bool:
    """Return whether a `Host` header has a valid value. uvicorn checks their number (RFC 9112, section 3.2)."""
    return all(_HOST.fullmatch(value) for name, value in scope["headers"] if name == b"host")
