"""Sends a request and receives its response, in a thread.

On a slow link, a few thousand bytes arrive at a time, and waking a thread costs more than processing them. So the
thread sleeps while the kernel collects more of the body. The thread then borrows a buffer, and reads the collected
bytes without blocking. Only chunked bodies are read as they arrive, because nothing tells how many bytes are still to
come.
"""

import math
import re
import ssl
import sys
import threading
import time
from collections.abc import Callable, Mapping

from app.concurrency.buffers import BUFFER_BYTES, borrow
from app.http1.connection import NOT_YET, Connection
from app.http1.parsing import NotHttp, Parsed

_RECEIVED_BYTES = 8 << 10
"""The read size for headers and chunked bodies."""

# RFC 9110, sections 5.1 and 5.5; RFC 9112, section 3.2. Other characters could end the line and inject another one.
_NAME = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_VALUE = re.compile(r"[\t \x21-\x7e\x80-\xff]*")
_TARGET = re.compile(r"[\x21-\x7e]+")


def ask(
    connection: Connection,
    method: str,
    target: str,
    headers: Mapping[str, str],
    body: bytes | None = None,
    *,
    silence_seconds: float,
    until: float = math.inf,
) -> Response:
    """Send a request, and return the response as soon as its headers have been read.

    `target` is sent unchanged, and `Content-Length` is added for a body. The whole response must arrive before `until`,
    by `time.monotonic`, with no pause longer than `silence_seconds`. Raises OSError, including NotHttp.
    """
    if body is not None:
        headers = {**headers, "Content-Length": str(len(body))}
    if not _TARGET.fullmatch(target):
        raise NotHttp("the request target has an invalid character")
    for name, value in headers.items():
        if not (_NAME.fullmatch(name) and _VALUE.fullmatch(value)):
            raise NotHttp(f"the header {name!r} has an invalid character")
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    connection.is_reusable = False
    connection.send(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode("latin-1") + (body or b""))
    return Response(connection, silence_seconds, until)


_RECEIVING = threading.Lock()
"""Lets only one thread at a time read a response body from a socket. Reading a TLS record releases the GIL, so
concurrent readers would cause a thread switch for every record. Chunked bodies are read without this lock."""


class Response:
    """A response whose headers have been read. It marks its connection as reusable when the body has ended.

    `received` has the first bytes of the response, if they have already been read from the connection.

    Attributes:
        status: the status code of the final response. Interim (1xx) responses are skipped.
        headers: the headers of the final response, with case-insensitive names.
        length: how many bytes of the body are still to be read. None if the body is chunked, or ends when the
            connection closes.
        is_over: whether reading has ended. If `length` is still above 0 at that point, the body was cut short.
        silence_seconds: the timeout between two bytes.
    """

    def __init__(self, connection: Connection, silence_seconds: float, until: float, received: bytes = b"") -> None:
        self.silence_seconds = silence_seconds
        self._connection = connection
        self._until = until
        self._filled = 0
        parsed = self._parsed = Parsed()
        try:
            parsed.feed(received)
            while parsed.status < 200:
                self._check_deadline(now := time.monotonic())
                connection.in_thread(self._parse_more, min(silence_seconds, until - now))
            codings = parsed.headers["Transfer-Encoding"].lower().split(",") if parsed.is_chunked else ()
            if any(coding.strip() != "chunked" for coding in codings):
                raise NotHttp("the response has an unsupported Transfer-Encoding")
        except BaseException:
            parsed.end()
            raise
        self.status = parsed.status
        self.headers = parsed.headers
        self.length: int | None = None
        if not parsed.is_chunked:
            parsed.end()
            # RFC 9112, section 6.3. llhttp has checked that it is a number.
            length = "0" if self.status in (204, 304) else self.headers.get("Content-Length")
            self.length = None if length is None else int(length)
        self._see_whether_over()

    def _see_whether_over(self) -> None:
        parsed = self._parsed
        self.is_over = not parsed.body and (parsed.is_whole if parsed.is_chunked else self.length == 0)
        self._connection.is_reusable = self.is_over and not parsed.is_last

    def pending_bytes(self) -> int:
        """Return about how many bytes have arrived that `copy_to` has not passed on yet. Any thread may call this."""
        return self._filled + self._connection.unread_bytes()

    def read(self, size_max: int) -> bytes:
        """Return the body, or its first `size_max` bytes. Raises the errors of `copy_to`."""
        body = bytearray()
        # Waiting for more bytes of a small document would only delay timeouts.
        self.copy_to(body.extend, size_max, seconds_max=0)
        return bytes(body)

    def copy_to(
        self,
        write: Callable[[memoryview], None],
        size_max: int | None = None,
        *,
        enough_bytes: int = BUFFER_BYTES,
        seconds_max: float = math.inf,
    ) -> None:
        """Pass the body, or its next `size_max` bytes, to `write`, which may keep the buffers that it gets.

        Each call gets all bytes that have arrived, as far as they fit into a buffer. If fewer than `enough_bytes` have
        arrived, this waits at most `seconds_max` for more. Bytes that arrived before a connection error are passed on
        first.

        Raises:
            TimeoutError: nothing arrived within `silence_seconds`, or the response's deadline has passed.
            OSError: the connection failed, or ended within a chunked body. For other bodies, see `length`.
            NotHttp: a chunked body is invalid.
        """
        stop = sys.maxsize if size_max is None else size_max
        copied = 0
        while copied < stop and not self.is_over:
            # End at a multiple of the buffer's size, so that the cache can keep the buffer as a whole chunk.
            size = min(stop - copied, self.length or stop, BUFFER_BYTES - copied % BUFFER_BYTES)
            copied += self._copy_piece(write, size, enough_bytes, seconds_max)

    def _copy_piece(self, write: Callable[[memoryview], None], size: int, enough: int, seconds_max: float) -> int:
        """Pass up to `size` bytes to `write` in one call, and return their number."""
        now = time.monotonic()
        enough = min(enough, size)
        self._check_deadline(now)
        due_at = now + min(seconds_max, self.silence_seconds)
        silent_at = now + self.silence_seconds
        if not self._parsed.is_chunked and (missing := enough - len(self._parsed.body)) > 0:
            self._connection.collect(missing, min(due_at, self._until) - now, is_drained=False)
        buffer = borrow()
        try:
            while not self._fill(buffer[:size]) and self._filled < enough:
                now = time.monotonic()
                if now >= due_at and self._filled:
                    break
                self._check_deadline(now)
                if now >= silent_at:
                    raise TimeoutError("timed out")
                missing = 1 if self._parsed.is_chunked or now >= due_at else enough - self._filled
                until = min(due_at if now < due_at else silent_at, self._until)
                self._connection.collect(missing, until - now, is_drained=True)
        except OSError:
            self._pass_on(buffer, write)
            raise
        return self._pass_on(buffer, write)

    def _fill(self, piece: memoryview) -> bool:
        """Add the bytes that have arrived to `piece`. Returns whether it is full or the body has ended."""
        parsed = self._parsed
        size = len(piece)
        try:
            while self._filled < size and not self.is_over:
                if parsed.body:
                    count = min(len(parsed.body), size - self._filled)
                    piece[self._filled : self._filled + count] = parsed.body[:count]
                    del parsed.body[:count]
                    self._filled += count
                    self._see_whether_over()
                elif parsed.is_chunked:
                    self._parse_more()
                    self._see_whether_over()
                else:
                    receive_into = self._connection.receive_into
                    with _RECEIVING:
                        while self._filled < size and (count := receive_into(piece[self._filled :])):
                            self._filled += count
                    self.is_over = self._filled < size
        except NOT_YET:
            return False
        except ssl.SSLEOFError:
            self.is_over = True
        return True

    def _pass_on(self, buffer: memoryview, write: Callable[[memoryview], None]) -> int:
        count = self._filled
        self._filled = 0
        if self.length is not None:
            self.length -= count
            if not self.length:
                self._see_whether_over()
        if count:
            write(buffer[:count])
        return count

    def _parse_more(self) -> None:
        data = self._connection.receive(_RECEIVED_BYTES)
        if not data:
            raise ConnectionResetError("closed before the end of the response")
        self._parsed.feed(data)

    def _check_deadline(self, now: float) -> None:
        if now >= self._until:
            raise TimeoutError("the response took too long")
