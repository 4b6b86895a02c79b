"""One HTTP/1.1 connection: receives requests and sends their responses in the same order.

The application responds to requests, each in a task. If all bytes of a response are in the cache, it is sent from the
callback that received the request, without a task (`CachedResponse`).
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, cast

from app.ending import ClientLeft, ClientStalled, Ending
from app.server.discarding import Discarding
from app.server.exchange import Exchange
from app.server.interfaces import CachedResponse, ConnectionListener
from app.server.messages import CLIENT_NAMES, BodyBrokenOff
from app.server.parts import FilePart, PlainWriter, Writer, head_of
from app.server.rejections import names_in
from app.server.requests import (
    REPEATED_BYTES_MAX,
    REPEATED_HEADERS_MAX,
    Head,
    InvalidRequest,
    RepeatedRequest,
    RequestParser,
)
from app.server.tls_transport import TlsTransport
from app.server.tls_writer import TlsWriter

log = logging.getLogger(__name__)

KEEP_ALIVE_SECONDS = 75.0
"""How long an idle connection is kept, as in nginx. Peers and containerd close theirs earlier."""

REQUEST_SECONDS = 30.0
"""Limit for a request to arrive, from the start of the connection or from the first byte of a later request. Requests
to this node are short, even if their responses are long. Slower clients are disconnected without a response, because
containerd retries a 408 immediately at the same host."""

STALLED_SECONDS = 60.0
"""A client that takes no data for this time is disconnected. A kernel with a full receive buffer takes more only when a
part of it is free again, so a client that reads only a few KB/s may be disconnected too."""

FIRST_REQUEST_SECONDS = 1.0
"""A full listener may close a connection whose first request, or the rest of a later one, has not arrived in this time."""


class Connection(asyncio.Protocol):
    """See the module.

    Attributes:
        deadline: the event loop's time at which the listener calls `expire`.
        has_left: whether the connection is closed.
    """

    def __init__(self, listener: ConnectionListener) -> None:
        self.has_left = False
        self.deadline = math.inf
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._parser = RequestParser(self)
        self._receiving: Exchange | None = None
        self._waiting: deque[Exchange] = deque()
        self._task: asyncio.Task[None] | None = None
        self._current: Exchange | None = None
        self._sending: FilePart | None = None
        self._progress_at_last_check = 0
        self._has_stalled = False
        self._is_paused = False
        self._is_new = True
        self._repeated: RepeatedRequest | None = None
        self._answered_from_cache: Head | None = None
        self._requests_begun = 0
        self._held_bytes = 0
        self._transport: asyncio.Transport
        self._writer: Writer
        self._scope: dict[str, Any]

    # The connection, called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the first request, unless the listener is full."""
        self._transport = cast("asyncio.Transport", transport)
        self._scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "scheme": "http",
            "root_path": "",
        }
        with suppress(OSError):  # The client may have disconnected already.
            ends = transport.get_extra_info("socket")
            self._scope |= {"server": ends.getsockname()[:2], "client": ends.getpeername()[:2]}
        if isinstance(transport, TlsTransport):
            self._writer = TlsWriter(transport)
            self._scope |= {"scheme": "https", CLIENT_NAMES: names_in(transport.get_extra_info("peercert"))}
        else:
            try:
                self._writer = PlainWriter(transport)
            except OSError as error:  # Too many open files. The event loop would leave the connection open.
                log.warning("closed a new connection: %s", error)
                self._transport.set_protocol(asyncio.Protocol())
                self.abort()
                return
        self.deadline = self._loop.time() + REQUEST_SECONDS
        if not self._listener.opened(self):
            self.abort()

    def data_received(self, data: bytes) -> None:
        """Handle received data, which may be a part of a request or several requests."""
        # Only valid if the parser is between two requests.
        repeated, self._repeated = self._repeated, None
        headers = None if repeated is None or self._task is not None else repeated.headers_of(data)
        if repeated is not None and headers is not None and self._respond_from_cache(repeated.target, headers):
            self._repeated = repeated
            self._wait_for_request()
            return
        is_between, before = not self._parser.in_request, self._requests_begun
        try:
            self._parser.feed(data)
        except InvalidRequest as error:
            self._refuse(error)
            return
        finally:
            answered, self._answered_from_cache = self._answered_from_cache, None
        if not self._count_memory():
            self._refuse(_out_of_memory())
        # `data` was exactly one request, without a body.
        elif (
            answered is not None
            and is_between
            and self._requests_begun == before + 1
            and len(data) <= REPEATED_BYTES_MAX
            and len(answered.headers) <= REPEATED_HEADERS_MAX
        ):
            self._repeated = RepeatedRequest(data, answered.target, answered.headers)

    def _count_memory(self, new_bytes: int = 0) -> bool:
        """Tell the listener how much memory the requests of this connection take. Returns whether it has that much."""
        before = self._held_bytes
        self._held_bytes = new_bytes + self._parser.held_bytes + sum(one.held_bytes for one in self._waiting)
        if self._current is not None:
            self._held_bytes += self._current.held_bytes
        return self._listener.memory.admits(before, self._held_bytes)

    def _drop_requests(self) -> None:
        """Free the requests that will get no response. Nothing is parsed afterwards."""
        self._parser.close()
        self._receiving = None
        self._waiting.clear()
        self._count_memory()

    def eof_received(self) -> bool:
        """Return whether to keep the connection open after the client has stopped sending.

        The client still reads responses if it has marked its last request, for example with `Connection: close`.
        Otherwise it has probably disconnected. With TLS, the connection is closed in both cases.
        """
        last = self._waiting[-1] if self._waiting else self._current
        return last is not None and last.is_received and not last.head.keeps_alive

    def resume_writing(self) -> None:
        """Continue sending, because the buffer of the `TlsTransport` is empty."""
        cast("TlsWriter", self._writer).drained()

    def connection_lost(self, _error: Exception | None) -> None:
        """Clean up after the connection was closed, and end the response in progress."""
        self.has_left = True
        self.deadline = math.inf
        self._writer.close()
        if self._current is not None:
            self._current.client_left()
        self._drop_requests()
        self._listener.closed(self)

    # Requests, called by the parser

    def request_begins(self) -> None:
        """Start the time limit of a request, unless a response is in progress."""
        self._requests_begun += 1
        self._receiving = None
        if self._task is None:
            self.deadline = self._loop.time() + REQUEST_SECONDS

    def head_arrived(self, head: Head) -> None:
        """Respond, or queue the request if another response is in progress."""
        if self._transport.is_closing():
            return
        is_simple = self._task is None and head.method == b"GET" and head.keeps_alive
        if is_simple and self._respond_from_cache(head.target, head.headers):
            self._answered_from_cache = head
            return
        try:
            exchange = self._receiving = Exchange(self, head, self._scope)
        except ValueError as error:
            raise InvalidRequest(HTTPStatus.BAD_REQUEST, str(error)) from error
        if self.is_responding:
            self._waiting.append(exchange)
            self.pause_reading()
        elif self._count_memory(exchange.held_bytes):
            self._start(exchange)
        else:
            raise _out_of_memory()

    def body_arrived(self, data: bytes) -> None:
        """Pass on a part of a request's body."""
        if self._receiving is not None:
            self._receiving.body_arrived(data)

    def request_ends(self) -> None:
        """End the time limit of the request."""
        self._is_new = False
        if self._receiving is not None:
            self._receiving.request_ends()
        if self._task is None:
            self._wait_for_request()
        elif self._receiving is self._current and self._sending is None:
            self.deadline = math.inf

    def _refuse(self, error: InvalidRequest) -> None:
        """Respond to an invalid request, and close the connection.

        During another response, only close it: the client would take this response for a part of that one.
        """
        log.debug("invalid request: %s", error)
        if not self.is_responding:
            body = str(error).encode()
            headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
            with suppress(OSError):
                self._writer.push(FilePart(head_of(error.status, headers, keeps_alive=False) + body))
            self._close_after_request()
        else:
            self._drop_requests()
            self.close()

    # Responses

    @property
    def is_responding(self) -> bool:
        """Whether a response is in progress."""
        return self._task is not None

    def _respond_from_cache(self, target: bytes, headers: Sequence[tuple[bytes, bytes]]) -> bool:
        """Respond to a GET request if its bytes are cached. Returns False if the application must respond.

        Sends as much as the client takes now, and the rest in a task.
        """
        if self._listener.shortcut is None:
            return False
        try:
            response = self._listener.shortcut(target, headers)
        except Exception:
            log.exception("no cached response because of a defect; the application responds")
            return False
        if response is None:
            return False
        part = response.body
        part.head = head_of(response.status, response.headers, keeps_alive=not self._listener.is_closing)
        try:
            is_sent = self._writer.push(part)
        except (OSError, EOFError) as error:
            log.debug("connection closed before the body's end: %r", error)
            response.ended(Ending.CLOSED if isinstance(error, OSError) else Ending.BROKEN)
            self.close()
            return True
        if not is_sent:
            self._run(self._send_rest(response))
            return True
        response.ended(Ending.WHOLE)
        if self._listener.is_closing:
            self.close()
        return True

    async def _send_rest(self, response: CachedResponse) -> None:
        ending = Ending.BROKEN
        try:
            await self.send(response.body)
            ending = Ending.WHOLE
        except (ClientLeft, BodyBrokenOff) as error:
            ending = Ending.by(error)
            raise
        finally:
            response.ended(ending)

    def _start(self, exchange: Exchange) -> None:
        self._current = exchange
        exchange.keeps_alive &= not (self._listener.is_closing and not self._waiting)
        self.deadline = math.inf if exchange.is_received else self._loop.time() + REQUEST_SECONDS
        self.resume_reading()
        self._run(exchange.respond(self._listener.app))

    def _run(self, response: Coroutine[Any, Any, None]) -> None:
        self._task = self._listener.run(self._respond(response))

    async def _respond(self, response: Coroutine[Any, Any, None]) -> None:
        """Send a response, and start with the next one."""
        try:
            await response
        except (ClientLeft, BodyBrokenOff) as reason:
            log.debug("connection closed before the body's end: %s", reason)
            self.close()
        except asyncio.CancelledError:  # The listener's drain time is over.
            log.debug("connection closed before the body's end: the node ends")
            self._transport.abort()
        except Exception:  # Otherwise the client would wait for the rest forever.
            log.exception("connection closed before the body's end because of a defect")
            self._transport.abort()
        current, self._current, self._task = self._current, None, None
        if self._receiving is current:
            self._receiving = None  # It refers to the application's objects.
        self._count_memory()
        if self.has_left or self._transport.is_closing():
            return
        if (current is not None and not current.keeps_alive) or (self._listener.is_closing and not self._waiting):
            if self._parser.in_request or self._is_paused:
                self._close_after_request()
            else:
                self.close()
        elif self._waiting:
            self._start(self._waiting.popleft())
        else:
            self.resume_reading()
            self._wait_for_request()

    def _wait_for_request(self) -> None:
        """Start the time limit for the next request, or for the rest of one that has arrived in part."""
        seconds = REQUEST_SECONDS if self._parser.in_request else KEEP_ALIVE_SECONDS
        self.deadline = self._loop.time() + seconds

    async def send(self, part: FilePart) -> None:
        """Send everything. Raises ClientLeft, BodyBrokenOff."""
        if self.has_left:
            raise ClientLeft("the connection is closed")
        self._sending = part
        self.deadline = self._loop.time() + STALLED_SECONDS
        try:
            self._progress_at_last_check = self._progress_of(part)
            await self._writer.send(part)
        except EOFError as error:
            raise BodyBrokenOff("the cache's file is too short or unreadable") from error
        except OSError as error:
            if self._has_stalled:
                raise ClientStalled(f"the client took no byte for {STALLED_SECONDS:.0f} s") from error
            raise ClientLeft(f"the connection broke: {error}") from error
        finally:
            self._sending = None
            is_received = self._current is None or self._current.is_received
            self.deadline = math.inf if is_received else self._loop.time() + REQUEST_SECONDS

    def _progress_of(self, part: FilePart) -> int:
        """A number that grows when the socket accepts data, and when the client acknowledges it. Raises OSError."""
        unsent = len(part.head) + part.count + self._transport.get_write_buffer_size()
        return self._writer.acknowledged_bytes() - unsent

    def resets(self, *, at_close: bool) -> None:
        """See `Writer`."""
        self._writer.resets(at_close=at_close)

    # Reading and closing

    def pause_reading(self) -> None:
        """Leave received data in the socket."""
        if not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read again, unless requests wait for earlier responses."""
        if self._is_paused and not self._waiting and not self._transport.is_closing():
            self._is_paused = False
            self._transport.resume_reading()

    @property
    def is_idle(self) -> bool:
        """Whether no response is in flight, and a request that is expected has had FIRST_REQUEST_SECONDS to arrive."""
        if self.is_responding or self._transport.is_closing():
            return False
        if not self._is_new and not self._parser.in_request:
            return True
        expected_since = self.deadline - REQUEST_SECONDS
        return self._loop.time() - expected_since > FIRST_REQUEST_SECONDS

    def expire(self) -> None:
        """Close the connection after its deadline, unless the client has taken data since the last check."""
        if self._sending is None:
            self.close()
            return
        progress = self._progress_at_last_check
        with suppress(OSError):  # The connection may have just been closed.
            progress = self._progress_of(self._sending)
        if progress > self._progress_at_last_check:
            self._progress_at_last_check = progress
            self.deadline = self._loop.time() + STALLED_SECONDS
        else:
            self._has_stalled = True
            self._transport.abort()

    def shutdown(self) -> None:
        """Close the connection now if no response is in progress, otherwise after the last one."""
        if not self.is_responding:
            # With TLS, `close` waits for the client to close too, and it may not be reading.
            if isinstance(self._transport, TlsTransport) and self._transport.is_delivered:
                self._transport.abort()
            else:
                self.close()
        elif self._current is not None and not self._waiting:
            self._current.keeps_alive = False

    def close(self) -> None:
        """Close the connection after sending all written data."""
        self._transport.close()

    def _close_after_request(self) -> None:
        """Send nothing more, and close the connection as soon as the client does (`Discarding`)."""
        self._drop_requests()
        if isinstance(self._transport, TlsTransport):  # Its `close` also waits for the client.
            self.close()
            return
        self._transport.set_protocol(Discarding(self))
        self._transport.write_eof()
        self.resume_reading()
        self.deadline = self._loop.time() + REQUEST_SECONDS

    def abort(self) -> None:
        """Close the connection immediately."""
        self._transport.abort()


def _out_of_memory() -> InvalidRequest:
    return InvalidRequest(HTTPStatus.SERVICE_UNAVAILABLE, "too many large requests are in progress; retry later\n")
