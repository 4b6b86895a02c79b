"""Receives a response, and decides whether its connection can be reused."""

import math
import socket
import struct
import time
from collections.abc import Callable
from typing import Any

from app.http1.parsing import HEAD_BYTES_MAX, NotHttp, Parsed

_RECEIVED_BYTES = 8 << 10
"""Read size for heads and chunked bodies. At most this much of a body is read together with its head."""


class Response:
    """A response whose head has been read.

    Attributes:
        status: of the final response, not of an interim one.
        headers: of the final response.
        length: how many bytes of the body are still to be read; None if chunks or the end of the connection determine the end.
        is_over: whether nothing more will be read. If `length` is not 0 then, the body is incomplete.
    """

    __slots__ = ("_failure", "_flags", "_parsed", "_wire", "headers", "is_over", "length", "status")

    def __init__(self, wire: socket.socket) -> None:
        """Read the head. Raises OSError, NotHttp."""
        self._wire = wire
        self._failure: OSError | None = None
        # On a plain socket, one system call fills the whole buffer, instead of two calls for each segment that arrives.
        # Python's global lock, for which all transfer threads compete, is then also taken less often.
        self._flags = socket.MSG_WAITALL if type(wire) is socket.socket else 0
        parsed = self._parsed = Parsed()
        try:
            if not self._read_until(lambda: parsed.status >= 200):
                raise ConnectionResetError("closed before a response")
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

    def _read_until(self, is_enough: Callable[[], object], until: float = math.inf) -> bool:
        """Receive and parse until `is_enough`; False if the connection ends before. Raises NotHttp after HEAD_BYTES_MAX."""
        received = 0
        while not is_enough():
            if received > HEAD_BYTES_MAX:
                raise NotHttp(f"the response has more than {HEAD_BYTES_MAX} consecutive bytes that are no content")
            data = _waited_for(until, self._wire.recv, _RECEIVED_BYTES)
            if not data:
                return False
            self._parsed.feed(data)
            received += len(data)
        return True

    def _see_whether_over(self) -> None:
        parsed = self._parsed
        if parsed.is_whole:
            parsed.end()
        self.is_over = not parsed.body and (parsed.is_whole if parsed.is_chunked else self.length == 0)

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can be used for another request: the body was read to its end, and the server keeps the connection open."""
        return self.is_over and not self.length and not self._parsed.is_last

    def readinto(self, into: memoryview, *, seconds_max: float = math.inf) -> int:
        """Fill `into` with the next bytes of the body, and return their number. It is smaller only at the end of the body, 0 after it.

        After `seconds_max`, or one interval of the time-out (`be_patient`) if that is longer, the bytes that have arrived are returned.

        Raises OSError, or NotHttp for an invalid chunked body. Bytes that arrived before a connection error are returned first; the next call
        raises the error.
        """
        if self.length is not None and self.length < len(into):
            into = into[: self.length]
        got = self._take(into) if self._parsed.body else 0
        until, patience = time.monotonic() + seconds_max, None
        try:
            while got < len(into) and not self.is_over and not (got and time.monotonic() > until):
                if got and patience is None and seconds_max < math.inf and not self._flags:
                    patience = self._wire.gettimeout()  # Only with TLS. Otherwise the kernel ends each wait.
                    self._wire.settimeout(seconds_max)
                count = self._next(into[got:] if got else into, until if got else math.inf)
                if count is None:
                    if got:  # These bytes are valid. The next call raises the error.
                        break
                    raise self._failure or ConnectionResetError("closed in the middle of a chunked body")
                got += count
        except TimeoutError:
            if not got or seconds_max == math.inf:
                raise
        finally:
            if patience is not None:
                self._wire.settimeout(patience)
        if self.length is not None:
            self.length -= got
            self.is_over |= not self.length
        return got

    def _next(self, into: memoryview, until: float) -> int | None:
        """Read some bytes of the body; None if the connection fails. Raises TimeoutError if nothing arrives until `until`."""
        if self._failure is not None:
            return None
        try:
            if self._parsed.is_chunked:
                if not self._read_until(lambda: self._parsed.body or self._parsed.is_whole, until):
                    return None
                count = self._take(into)
                self._see_whether_over()
            else:
                count = _waited_for(until, self._wire.recv_into, into, len(into), self._flags)
                self.is_over = not count
        except TimeoutError:
            raise
        except OSError as error:
            # The socket reports an error only once, and then a regular end. A traceback would keep this object alive.
            self._failure = error.with_traceback(None)
            return None
        return count

    def _take(self, into: memoryview) -> int:
        """Move bytes that the parser has already received into the buffer."""
        body = self._parsed.body
        count = min(len(body), len(into))
        into[:count] = body[:count]
        del body[:count]
        return count

    def read(self, size_max: int) -> bytes:
        """Read the body as `readinto` does with a buffer of `size_max` bytes."""
        buffer = bytearray(size_max if self.length is None else min(size_max, self.length))
        return bytes(buffer[: self.readinto(memoryview(buffer))])


_WAITS = 20
"""The time-out for reading is divided into this many intervals. At the end of an interval, a call returns the bytes that
have arrived; after this number of intervals without any, it times out. On a slow line, bytes are seen only after a whole
interval, so it must be much shorter than any time-out for progress."""


def _waited_for(until: float, receive: Callable[..., Any], *args: Any) -> Any:
    """Return the result of `receive`. Raises TimeoutError if nothing arrives in time, or soon after `until`."""
    for _ in range(_WAITS):
        try:
            return receive(*args)
        except BlockingIOError:  # An interval has ended without a byte (`be_patient`).
            if time.monotonic() > until:
                break
    raise TimeoutError("timed out")


def be_patient(wire: socket.socket, seconds: float) -> None:
    """Set the time-out between two bytes, for sending and receiving.

    Without TLS, the kernel does the waiting, which may take slightly longer.
    """
    if type(wire) is not socket.socket:  # With TLS, the kernel cannot tell when data is available.
        wire.settimeout(seconds)
    else:
        wire.settimeout(None)
        _let_wait(wire, socket.SO_RCVTIMEO, seconds / _WAITS)
        _let_wait(wire, socket.SO_SNDTIMEO, seconds)


def _let_wait(wire: socket.socket, option: int, seconds: float) -> None:
    whole, part = divmod(max(1, round(seconds * 1e6)), 1_000_000)  # 0 would mean no time-out (socket(7)).
    wire.setsockopt(socket.SOL_SOCKET, option, struct.pack("@ll", whole, part))
