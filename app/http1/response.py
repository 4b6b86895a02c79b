"""Receives a response, and decides whether its connection can be reused.

On a slow link, a few thousand bytes arrive at a time, and waking a thread costs more than processing them. So the
kernel collects a piece of the body while the thread sleeps. The thread then borrows a buffer, and reads the piece
without blocking. Only chunked bodies are read as they arrive, because nothing tells how many bytes are still to come.
"""

import math
import ssl
import sys
import time
from collections.abc import Callable

from app.concurrency.buffers import BUFFER_BYTES, borrowed
from app.http1.nested_tls import Wire
from app.http1.parsing import NotHttp, Parsed
from app.http1.sockets import unread_bytes, wait_for

_RECEIVED_BYTES = 8 << 10
"""Read size for heads and chunked bodies. At most this much of a body is read together with its head."""

_NOTHING_YET = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Response:
    """A response whose head has been read.

    Attributes:
        status: of the final response, not of an interim one.
        headers: of the final response.
        length: how many bytes of the body are still to be read; None if chunks or the end of the connection determine the end.
        is_over: whether nothing more will be read. If `length` is not 0 then, the body is incomplete.
    """

    __slots__ = ("_filled", "_parsed", "_until", "_wire", "headers", "is_over", "length", "status")

    def __init__(self, wire: Wire, until: float = math.inf) -> None:
        """Read the head. The whole response must arrive before `until`, by `time.monotonic`. Raises OSError, NotHttp."""
        self._wire = wire
        self._until = until
        self._filled = 0
        parsed = self._parsed = Parsed()
        try:
            while parsed.status < 200:
                self._check_deadline(now := time.monotonic())
                if until - now < (wire.gettimeout() or math.inf):
                    wire.settimeout(until - now)
                self._parse_more("closed before a response")
            codings = parsed.headers.get("Transfer-Encoding", "chunked")
            if {coding.strip() for coding in codings.lower().split(",")} != {"chunked"}:
                raise NotHttp("the response has an unsupported Transfer-Encoding")
        except BaseException:
            parsed.end()
            raise
        self.status, self.headers = parsed.status, parsed.headers
        self.length = None if parsed.is_chunked else self._said_length()
        if not parsed.is_chunked:
            parsed.end()
        self._see_whether_over()

    def _said_length(self) -> int | None:
        """The length of the body in bytes, or None if the head does not contain it (RFC 9112, section 6.3)."""
        if self.status in (204, 304):
            return 0
        length = self.headers.get("Content-Length")
        return None if length is None else int(length)  # llhttp has checked that it is a number.

    def _see_whether_over(self) -> None:
        parsed = self._parsed
        if parsed.is_whole:
            parsed.end()
        self.is_over = not parsed.body and (parsed.is_whole if parsed.is_chunked else self.length == 0)

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can be used for another request: the body was read to its end, and the server keeps the connection open."""
        return self.is_over and not self.length and not self._parsed.is_last

    def pending_bytes(self) -> int:
        """About how many bytes have arrived that `copy_to` has not passed on yet. Any thread may call this."""
        return self._filled + unread_bytes(self._wire)

    def read(self, size_max: int) -> bytes:
        """Return the body, or its first `size_max` bytes. Raises the errors of `copy_to`."""
        body = bytearray()
        self.copy_to(
            body.extend, size_max, seconds_max=0
        )  # Documents are small: collecting would only delay time-outs.
        return bytes(body)

    def copy_to(
        self,
        write: Callable[[memoryview], None],
        size_max: int | None = None,
        *,
        enough_bytes: int = BUFFER_BYTES,
        seconds_max: float = math.inf,
    ) -> None:
        """Pass the body, or its next `size_max` bytes, to `write`, in pieces that are only valid during the call.

        A piece has all bytes that have arrived, if they fit into a buffer. Fewer than `enough_bytes` wait at most
        `seconds_max` for more. Those that arrived before a connection error are passed on first.

        Raises:
            TimeoutError: nothing arrived within the socket's time-out.
            OSError: the connection failed, or ended within a chunked body. For other bodies, see `length`.
            NotHttp: a chunked body is invalid.
        """
        if self.is_over:
            return
        left = sys.maxsize if size_max is None else size_max
        timeout = self._wire.gettimeout()
        self._wire.settimeout(0)
        try:
            while left and not self.is_over:
                left -= self._copy_piece(
                    write, min(left, self.length or left, BUFFER_BYTES), enough_bytes, seconds_max, timeout or math.inf
                )
        finally:
            self._wire.settimeout(timeout)

    def _copy_piece(
        self, write: Callable[[memoryview], None], size: int, enough: int, seconds_max: float, timeout: float
    ) -> int:
        """Pass on up to `size` bytes, and return their number."""
        now, enough = time.monotonic(), min(enough, size)
        self._check_deadline(now)
        due_at, silent_at = now + min(seconds_max, timeout), now + timeout
        if not self._parsed.is_chunked and (missing := enough - len(self._parsed.body)) > 0:
            wait_for(self._wire, missing, min(due_at, self._until) - now, is_drained=False)
        with borrowed() as buffer:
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
                    wait_for(self._wire, missing, until - now, is_drained=True)
            except OSError:
                self._pass_on(buffer, write)
                raise
            return self._pass_on(buffer, write)

    def _fill(self, piece: memoryview) -> bool:
        """Add the bytes that have arrived to `piece`. Returns whether it is full or the body has ended."""
        parsed, size = self._parsed, len(piece)
        try:
            while self._filled < size and not self.is_over:
                if parsed.body:
                    count = min(len(parsed.body), size - self._filled)
                    piece[self._filled : self._filled + count] = parsed.body[:count]
                    del parsed.body[:count]
                    self._filled += count
                    self._see_whether_over()
                elif parsed.is_chunked:
                    self._parse_more("closed in the middle of a chunked body")
                    self._see_whether_over()
                else:
                    count = self._wire.recv_into(piece[self._filled :], size - self._filled)
                    self._filled += count
                    self.is_over = not count
        except _NOTHING_YET:
            return False
        return True

    def _pass_on(self, buffer: memoryview, write: Callable[[memoryview], None]) -> int:
        count, self._filled = self._filled, 0
        if self.length is not None:
            self.length -= count
            self.is_over |= not self.length
        if count:
            write(buffer[:count])
        return count

    def _parse_more(self, if_closed: str) -> None:
        data = self._wire.recv(_RECEIVED_BYTES)
        if not data:
            raise ConnectionResetError(if_closed)
        self._parsed.feed(data)

    def _check_deadline(self, now: float) -> None:
        if now >= self._until:
            raise TimeoutError("the response took too long")
