"""One request, and the application's response to it (ASGI specification, HTTP)."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Any, Protocol
from urllib.parse import unquote

import httptools
from starlette.requests import ClientDisconnect

from app.ending import ClientLeft
from app.server.messages import SENT, ZEROCOPY, BodyBrokenOff
from app.server.parts import FilePart, head_of
from app.server.requests import Head

log = logging.getLogger(__name__)

App = Callable[..., Any]
"""An ASGI application."""

UNREAD_BYTES_MAX = 64 << 10
"""When more than this of a request's body waits for the application, reading from the socket pauses."""

_OBJECTS_BYTES = 2 << 10
"""The memory of an exchange besides its request."""

_WITHOUT_BODY = (204, 304)


class Client(Protocol):
    """The part of a connection that an exchange needs."""

    @property
    def has_left(self) -> bool:
        """Whether the connection is closed."""

    async def send(self, part: FilePart) -> None:
        """Send everything. Raises ClientLeft, BodyBrokenOff."""

    def resets(self, *, at_close: bool) -> None:
        """See `Writer`."""

    def pause_reading(self) -> None:
        """Leave received data in the socket."""

    def resume_reading(self) -> None:
        """Read again."""


class Exchange:
    """See the module.

    Attributes:
        head: of the request.
        has_begun: whether a part of the response may have been sent.
        keeps_alive: whether the connection can be used again after the response.
        is_received: whether the whole request has arrived.
        held_bytes: the memory of the request. It includes the body that the application has read and may still hold.
    """

    def __init__(self, client: Client, head: Head, scope: dict[str, Any]) -> None:
        """`scope` has the entries that all requests of the connection share. Raises ValueError for an invalid target."""
        self.head = head
        self.has_begun = False
        self.keeps_alive = head.keeps_alive
        self.is_received = False
        self.held_bytes = _OBJECTS_BYTES + head.held_bytes
        self.scope = scope | _scope_of(head)
        self._client = client
        self._body = bytearray()
        self._is_body_taken = False
        self._changed = asyncio.Event()
        self._expects_continue = head.version != "1.0" and any(
            name == b"expect" and value.lower() == b"100-continue" for name, value in head.headers
        )
        self._unsent_head = b""
        # The unsent bytes of a body of known length. None: the body is sent in chunks or, in HTTP/1.0, until the connection is closed.
        self._body_left: int | None = 0
        self._is_complete = False

    async def respond(self, app: App) -> None:
        """Let the application respond. Raises ClientLeft, BodyBrokenOff; the connection must be closed then."""
        try:
            await app(self.scope, self._receive, self._send)
        except ClientDisconnect as error:  # Starlette raises it if the client left while its request was being read.
            raise ClientLeft("the client left") from error
        except (ClientLeft, BodyBrokenOff):
            raise
        except Exception as error:
            log.exception("the application failed")
            if self._is_complete:
                return
            if self.has_begun:
                raise BodyBrokenOff("the application failed") from error
        if not self._is_complete:
            if self._client.has_left:
                raise ClientLeft("the connection is closed")
            if self.has_begun:
                log.error("the application did not complete its response")
                raise BodyBrokenOff("the application did not complete its response")
            await self._send_error()

    async def _send_error(self) -> None:
        body = b"Internal Server Error"
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
        self.keeps_alive = False
        await self._send({"type": "http.response.start", "status": 500, "headers": headers})
        await self._send({"type": "http.response.body", "body": body})

    # The request

    def body_arrived(self, data: bytes) -> None:
        """More of the request's body has arrived."""
        if not self._is_complete:
            self._body += data
            self.held_bytes += len(data)
            if len(self._body) > UNREAD_BYTES_MAX:
                self._client.pause_reading()
            self._changed.set()

    def request_ends(self) -> None:
        """The last byte of the request has arrived."""
        self.is_received = True
        self._changed.set()

    def client_left(self) -> None:
        """The connection was closed."""
        self._changed.set()

    async def _receive(self) -> dict[str, Any]:
        if self._expects_continue and not self.has_begun:
            self._expects_continue = False
            await self._client.send(FilePart(b"HTTP/1.1 100 Continue\r\n\r\n"))
        while not (self._client.has_left or self._is_complete):
            if not self._is_body_taken and (self._body or self.is_received):
                body, self._body, self._is_body_taken = bytes(self._body), bytearray(), self.is_received
                self._client.resume_reading()
                return {"type": "http.request", "body": body, "more_body": not self._is_body_taken}
            self._changed.clear()
            await self._changed.wait()
        return {"type": "http.disconnect"}

    # The response

    async def _send(self, message: Any) -> None:
        """Handle a message. Raises ClientLeft, BodyBrokenOff."""
        # A client may disconnect after the last byte of the body, before the application sends its final, empty message.
        if self._client.has_left and (not self.has_begun or self._body_left != 0 or self._unsent_head):
            raise ClientLeft("the connection is closed")
        match message["type"]:
            case "http.response.start":
                self._begin(message["status"], message.get("headers", ()))
            case "http.response.body":
                await self._send_body(message.get("body", b""), is_last=not message.get("more_body", False))
            case kind if kind == ZEROCOPY:
                await self._send_file(message["file"], message["offset"], message["count"], message.get(SENT))
            case kind:
                raise ValueError(f"unexpected message {kind}")

    def _begin(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        lines, length = [], None
        for name, value in headers:
            key = name.lower()
            if key == b"content-length":
                length = int(value)
            elif key == b"connection":
                self.keeps_alive &= b"close" not in value.lower()
                continue
            lines.append((name, value))
        self._body_left = length
        if self.head.method == b"HEAD" or status in _WITHOUT_BODY:
            self._body_left = 0
        elif length is None and self.head.version == "1.0":  # It has no chunked coding (RFC 9112, section 6.1).
            self._client.resets(at_close=True)
        elif length is None:
            lines.append((b"transfer-encoding", b"chunked"))
        self._unsent_head = head_of(status, lines, keeps_alive=self.keeps_alive)
        self.has_begun = True

    async def _send_body(self, data: bytes, *, is_last: bool) -> None:
        before, after = self._framing(len(data))
        if self._has_no_body:
            data = b""
        if is_last and self._is_chunked:
            after += b"0\r\n\r\n"
        if piece := b"".join((before, data, after)):
            await self._client.send(FilePart(piece))
        if is_last:
            if self._body_left:
                raise ValueError("the response is shorter than its Content-Length")
            if self._body_left is None and not self._is_chunked:
                self._client.resets(at_close=False)
            self._is_complete = True
            self._changed.set()

    async def _send_file(self, fd: int, offset: int, count: int, sent: Callable[[int], None] | None) -> None:
        if not count:
            return
        before, after = self._framing(count)
        part = FilePart(before, fd, offset, 0 if self._has_no_body else count)
        if sent is not None:
            part.sent = sent
        await self._client.send(part)
        if after:
            await self._client.send(FilePart(after))

    @property
    def _has_no_body(self) -> bool:
        return self.head.method == b"HEAD"

    @property
    def _is_chunked(self) -> bool:
        return self._body_left is None and self.head.version != "1.0"

    def _framing(self, count: int) -> tuple[bytes, bytes]:
        """The bytes to send before and after the next `count` bytes of the body."""
        if not self.has_begun or self._is_complete:
            raise ValueError("a response has a start, a body and nothing else")
        before, self._unsent_head = self._unsent_head, b""
        if self._is_chunked:
            return (before + b"%x\r\n" % count, b"\r\n") if count else (before, b"")
        if self._body_left is not None and not self._has_no_body:
            if count > self._body_left:
                raise ValueError("the response is longer than its Content-Length")
            self._body_left -= count
        return before, b""


def _scope_of(head: Head) -> dict[str, Any]:
    try:
        url = httptools.parse_url(head.target)
    except httptools.HttpParserInvalidURLError as error:
        raise ValueError("the request's target is not a URL") from error
    raw_path: bytes = url.path or b"/"  # `http://host` has none (RFC 9112, section 3.2.2).
    path = raw_path.decode("ascii")
    return {
        "http_version": head.version,
        "method": head.method.decode("ascii"),
        "path": unquote(path) if "%" in path else path,
        "raw_path": raw_path,
        "query_string": url.query or b"",
        "headers": head.headers,
        "state": {},
        "extensions": {ZEROCOPY: {}},
    }
