"""Passes the ASGI messages of one request between the application and uvicorn.

The application may send a slice, which is a range of an open file. This module reads the slice and sends its bytes.
"""

import asyncio
import re
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from app.cache.memory_chunk import MemoryChunk
from app.cache.open_file import Slice
from app.content.byte_range import ByteRange
from app.server.copying import copy_in_thread
from app.server.listener import Listener
from app.server.messages import REASON, SLICE, BodyBrokenOff, Message, Receive, Send, encode_headers

ALL_SENDS_BYTES = 8 << 20
"""The memory for file data that is being sent, divided equally among the responses of a listener. A response reads at
most its share at a time, because the data stays in memory until a slow client has received it. The share is at least
SEND_BYTES_MIN and at most SEND_BYTES_MAX."""

SEND_BYTES_MIN = 16 << 10
SEND_BYTES_MAX = 4 << 20

TLS_SEND_BYTES_MAX = 256 << 10
"""With TLS, a response sends at most this many bytes at a time. The event loop encrypts them, and the encrypted copy
takes memory too."""

LOOP_BYTES_MAX = 1 << 20
"""The event loop itself reads at most this many bytes of a file at a time. A larger read runs in a thread, because it
would block the event loop for longer than the switch to a thread takes."""

COPIED_BYTES_MIN = 4 << 20
"""A file range of at least this many bytes is sent to the client by a thread, so that large downloads do not all use
the event loop's core (see `copying`)."""

TURN_BYTES = 4 << 20
"""After sending this many bytes, a response yields to the event loop, so that one fast client cannot keep other
connections waiting."""

_READERS = ThreadPoolExecutor(2 * ALL_SENDS_BYTES // LOOP_BYTES_MAX, "readers")
"""The threads that read files for responses. They have their own pool, because slow credential helpers may occupy the
threads of asyncio's default pool."""

_REASON_BYTES_MAX = 512
_NOT_IN_REASON = re.compile(r"[^ -~]")  # RFC 9112, section 4


@dataclass(frozen=True, slots=True)
class _Copied:
    """A placeholder for bytes that a thread has already sent, so that uvicorn counts them towards `Content-Length`."""

    count: int

    def __len__(self) -> int:
        return self.count


class Wire:
    """Wraps uvicorn's transport, so that a response's headers are sent together with the first bytes of its body.

    uvicorn writes the headers and the body separately, which wakes the client twice and adds a third to the cost of a
    small response. The caller sets `expects_headers` before uvicorn writes the headers, and that write is then
    buffered.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self.expects_headers = False
        self.is_closing = transport.is_closing
        self.has_tls = transport.get_extra_info("sslcontext") is not None
        self._transport = transport
        self._header_block = b""
        self._early = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes | _Copied) -> None:
        """Send `data` after any buffered headers. If `expects_headers` is set, buffer `data` until the next call."""
        if isinstance(data, _Copied):
            return
        if self.expects_headers:
            self.expects_headers = False
            self._header_block = data
        elif self.is_closing():
            return
        elif self._header_block:
            header_block = self._header_block
            self._header_block = b""
            self._transport.writelines((self._unsent(header_block), data))
        elif data:
            self._transport.write(self._unsent(data))

    def send_first_byte(self) -> None:
        """Send the first byte of the next response early, to find out whether the client is still there.

        That is possible because every response begins with the `H` of `HTTP`.
        """
        if not (self._early or self.is_closing()):
            self._early = b"H"
            self._transport.write(self._early)

    def _unsent(self, data: bytes) -> bytes:
        """Return `data` without its first byte if `send_first_byte` has already sent that byte."""
        if self._early:
            data = data.removeprefix(self._early)
            self._early = b""
        return data

    def replace_reason(self, reason: str) -> None:
        """Replace the reason phrase in the buffered status line, because uvicorn sends only the standard phrases."""
        if self._header_block:
            phrase = _NOT_IN_REASON.sub("?", reason[:_REASON_BYTES_MAX]).encode()
            self._header_block = (
                self._header_block[: len("HTTP/1.1 200 ")]
                + phrase
                + self._header_block[self._header_block.index(b"\r\n") :]
            )

    def close(self) -> None:
        """Close the connection after sending all written data."""
        self.write(b"")
        self._transport.close()


class Exchange:
    """The ASGI functions `receive` and `send` for one request.

    Unlike uvicorn's `send`, this `send` accepts slices of files, and raises ClientLeft after a disconnect.

    `ready` waits until `wire` has sent all that was written, and raises ClientLeft if the connection is closed.
    `has_body` is False if the request is known to have no body.

    Attributes:
        is_discarding: whether the rest of the request's body is being read only to be dropped.
        has_begun: whether the application has started its response.
        is_copying: whether a thread is writing to the socket.
    """

    def __init__(
        self,
        wire: Wire,
        ready: Callable[[], Awaitable[None]],
        listener: Listener,
        scope: Message,
        receive: Receive,
        send: Send,
        *,
        has_body: bool,
    ) -> None:
        self.is_discarding = False
        self.has_begun = False
        self.is_copying = False
        self._wire = wire
        self._ready = ready
        self._listener = listener
        self._scope = scope
        self._receive = receive
        self._send = send
        self._is_received = not has_body
        self._turn_bytes = 0
        self._headers: Iterable[tuple[bytes, bytes]] = ()
        self._body_bytes = 0

    @property
    def is_last(self) -> bool:
        """Whether the client has said that it sends no further request."""
        closes = (name == b"connection" and b"close" in value.lower() for name, value in self._scope["headers"])
        return self._scope["http_version"] == "1.0" or any(closes)

    async def receive(self) -> Message:
        """Return the next ASGI message of the request, for the application."""
        message = await self._receive()
        self._is_received = not message.get("more_body")
        return message

    def send(self, message: Message) -> Awaitable[None]:
        """Send an ASGI message of the application to the client.

        Raises:
            ClientLeft: the connection is closed.
            BodyBrokenOff: the file of a slice cannot be read.
        """
        if message["type"] == SLICE:
            return self._send_slice(message["slice"], message["sent"])
        return self._start(message) if message["type"] == "http.response.start" else self._send_body(message)

    async def _start(self, message: Message) -> None:
        self.has_begun = True
        await self._ready()
        headers = self._headers = message.get("headers", ())
        if self._scope["http_version"] == "1.0" and all(name != b"content-length" for name, _ in headers):
            # uvicorn would use chunked encoding, which HTTP/1.0 lacks (RFC 9112, section 6.1). Instead, closing the
            # connection marks the end of the body.
            self._wire.write(encode_headers(message["status"], [*headers, (b"connection", b"close")]))
            self._resets(at_close=True)
            self._send = self._send_until_close
        else:
            closing = [(b"connection", b"close")] if self._listener.is_closing else []
            self._wire.expects_headers = True
            try:
                await self._send({**message, "headers": [*headers, *closing]} if closing else message)
            finally:
                self._wire.expects_headers = False
            if REASON in message:
                self._wire.replace_reason(message[REASON])

    async def _send_body(self, message: Message) -> None:
        if body := message.get("body"):
            await self._ready()
            await self._send({"type": "http.response.body", "body": body, "more_body": True})
            self._body_bytes += len(body)
        self._wire.write(b"")  # Send the buffered headers, if there was no body.
        if message.get("more_body"):
            return
        # Read the rest of the request. Closing while the client sends would reset the connection, and the client could
        # lose the response (RFC 9112, section 9.6). If the connection stays open, uvicorn would keep the unread bytes
        # in memory.
        while not self._is_received:
            self.is_discarding = True
            await self.receive()
        if not self._wire.is_closing():  # A client may leave as soon as it has the last byte.
            await self._send({"type": "http.response.body"})

    async def _send_slice(self, part: Slice, sent: Callable[[int], None]) -> None:
        offset = part.offset
        stop = part.offset + part.count
        is_large = part.count >= COPIED_BYTES_MIN and self._body_bytes + part.count <= self._body_length()
        may_copy = is_large and not self._wire.has_tls  # A thread writes plain bytes to the socket.
        while offset < stop:
            count = 0
            if may_copy and stop - offset > LOOP_BYTES_MAX:
                # The event loop sends the last bytes, so that the response is counted before its client can ask for the
                # metrics.
                count = await self._copy(part, ByteRange(offset, stop - SEND_BYTES_MIN))
            if not count:
                count = await self._send_some(part, offset, stop)
            offset += count
            self._body_bytes += count
            sent(count)

    def _body_length(self) -> int:
        """Return the response's `Content-Length`, or 0 if it has none or is the response to a `HEAD` request."""
        lengths = (int(value) for name, value in self._headers if name == b"content-length")
        return 0 if self._scope["method"] == "HEAD" else next(lengths, 0)

    async def _copy(self, part: Slice, span: ByteRange) -> int:
        """Let a thread send bytes from the start of `span`, and return their number, which may be 0."""
        self._wire.write(b"")  # Send the headers, if they are still buffered.
        await self._ready()
        if self._wire.get_write_buffer_size():  # The thread's bytes would overtake the buffered bytes.
            return 0
        self.is_copying = True
        try:
            count = await copy_in_thread(part.file, span, self._wire.get_extra_info("socket").fileno())
        finally:
            self.is_copying = False
        await self._send({"type": "http.response.body", "body": _Copied(count), "more_body": True})
        return count

    async def _send_some(self, part: Slice, offset: int, stop: int) -> int:
        """Send at least one byte of the file from `offset` to `stop` through the transport, and return how many.

        This method keeps no copy of the bytes. They stay in memory only while they wait in the transport's buffer.
        """
        if self._turn_bytes >= TURN_BYTES:
            self._turn_bytes = 0
            await asyncio.sleep(0)
        await self._ready()
        share = max(SEND_BYTES_MIN, ALL_SENDS_BYTES // len(self._listener.responses))
        count = min(stop - offset, TLS_SEND_BYTES_MAX if self._wire.has_tls else SEND_BYTES_MAX, share)
        if data := _without_waiting(part, offset, count, share):
            self._turn_bytes += len(data)
        else:
            data = await asyncio.get_running_loop().run_in_executor(_READERS, _read, part, offset, count)
            await self._ready()
        await self._send({"type": "http.response.body", "body": data, "more_body": True})
        return len(data)

    async def _send_until_close(self, message: Message) -> None:
        """Send a body message to an HTTP/1.0 client, and close the connection to mark the end of the body."""
        if not message.get("more_body"):
            self._resets(at_close=False)
            self._wire.close()
        elif self._scope["method"] != "HEAD":
            self._wire.write(message["body"])

    def _resets(self, *, at_close: bool) -> None:
        """Set whether closing resets the connection. A reset tells the client that the body is incomplete."""
        with suppress(OSError):
            linger = struct.pack("ii", at_close, 0)
            self._wire.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


def _without_waiting(part: Slice, offset: int, count: int, share: int) -> bytes | memoryview:
    """Return as many of the `count` bytes at `offset` as the event loop itself may read, possibly none.

    The result occupies at most `share` bytes of memory.
    """
    if isinstance(part.file, MemoryChunk):
        data = part.file.view(offset, count)
        return data if memoryview(data.obj).nbytes <= share else bytes(data)
    if count > LOOP_BYTES_MAX:
        return b""
    buffer = memoryview(bytearray(count))
    try:
        return buffer[: part.file.read_without_waiting(buffer, offset)]
    except OSError:
        return b""


def _read(part: Slice, offset: int, count: int) -> bytes:
    """Read and return 1 to `count` bytes at `offset`. This call blocks.

    Raises BodyBrokenOff if the file is unreadable or too short.
    """
    try:
        data = part.file.read(offset, count)
    except OSError as error:
        raise BodyBrokenOff(f"the cache's file is unreadable: {error}") from error
    if not data:
        raise BodyBrokenOff("the cache's file is too short")
    return data
