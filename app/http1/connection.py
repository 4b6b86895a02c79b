"""A TCP connection with or without TLS, which the event loop can set up and a thread can use.

asyncio's transports cannot hand their connection to a thread, because they hold the TLS state and read ahead. So this
module uses a non-blocking socket directly: an operation that would block raises one of the errors in `NOT_YET`, and
`in_thread` or `on_loop` repeats the operation when the socket is ready.
"""

import asyncio
import fcntl
import select
import socket
import ssl
import sys
import termios
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

NOT_YET = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
HANG_UPS = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
"""Errors that only say that the other side has closed the connection."""

_RECORD_BYTES = (16 << 10) + 512
"""The largest TLS record with its header, rounded up (RFC 8446, section 5.2)."""


class TlsHangUp(ConnectionResetError):
    """The server began TLS, and closed the connection before its first response.

    The server may have rejected this node for a missing or wrong client certificate. With TLS 1.3, servers check that
    certificate only after the client has finished the handshake, and some close the connection without sending an
    alert.
    """


class Connection:
    """A connected socket, for one task or thread at a time. Its methods raise OSError.

    Attributes:
        tls: the innermost TLS session, if any. It is normally an `SSLSocket`. Through an `https` proxy, one TLS session
            runs inside another, and the inner session is an `SSLObject` because `SSLSocket` cannot be nested.
        is_reusable: whether the last response has ended, and the server expects another request.
        receive_into: a function that reads into a buffer, like `socket.recv_into`, and returns 0 at the end of the
            connection, or raises SSLEOFError if TLS ends without a closure alert. It does not send queued data, so call
            `receive` once before using it. Where possible it is the socket's own method, which saves a Python call for
            each TLS record.
    """

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.tls: ssl.SSLSocket | ssl.SSLObject | None = None
        self.is_reusable = False
        self.receive_into: Callable[[memoryview], int] = connected.recv_into
        self._socket = connected
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()  # The buffers for TLS inside a proxy's TLS.
        self._unsent = bytearray()
        self._has_answered = False

    def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Switch the connection to TLS. The server's certificate must be valid for `host`. Call `shake_hands` next."""
        self._has_answered = False
        if self.tls is None:
            self._socket = context.wrap_socket(
                self._socket, server_hostname=host, do_handshake_on_connect=False, suppress_ragged_eofs=False
            )
            self.tls = self._socket
            self.receive_into = partial(self._socket.read, _RECORD_BYTES)  # type: ignore[assignment]  # A count.
        else:
            self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
            self.receive_into = partial(self._receive_within_tls, self.tls)

    def shake_hands(self) -> None:
        """Continue the TLS handshake, if one is incomplete."""
        if isinstance(self.tls, ssl.SSLObject):
            self._within_tls(self.tls.do_handshake)
            self.send(b"")  # This queues the last message of the handshake.
            self._flush()
        elif self.tls is not None:
            self.tls.do_handshake()

    def send(self, data: bytes) -> None:
        """Queue `data`. The next `receive` sends it."""
        if isinstance(self.tls, ssl.SSLObject):
            for start in range(0, len(data), 16 << 10):  # A call encrypts one record.
                self.tls.write(data[start : start + (16 << 10)])
            data = self._outgoing.read()
        self._unsent += data

    def receive(self, size_max: int, *, needs_alert: bool = False) -> bytes:
        """Send the queued data, and return up to `size_max` received bytes.

        If the server has closed the connection, this returns `b""`. If it has done so without ever sending a byte, this
        raises ConnectionResetError instead. With `needs_alert`, it raises SSLEOFError if a TLS connection has ended
        without a closure alert.
        """
        self._flush()
        buffer = memoryview(bytearray(size_max))
        try:
            count = self.receive_into(buffer)
        except ssl.SSLEOFError:  # Many servers close without an alert.
            if needs_alert:
                raise
            count = 0
        if not (count or self._has_answered):
            raise ConnectionResetError("closed before a response")
        self._has_answered = True
        return bytes(buffer[:count])

    def _receive_within_tls(self, inner: ssl.SSLObject, buffer: memoryview) -> int:
        data = self._within_tls(lambda: inner.read(min(len(buffer), _RECORD_BYTES)))
        buffer[: len(data)] = data
        return len(data)

    def _flush(self) -> None:
        while self._unsent:
            try:
                del self._unsent[: self._socket.send(self._unsent)]
            # Ignore the error and read on, because the server may have sent a response that says why it hung up.
            except HANG_UPS:
                self._unsent.clear()

    def _within_tls[Result](self, operation: Callable[[], Result]) -> Result:
        while True:
            with suppress(ssl.SSLWantReadError):
                return operation()
            self._unsent += self._outgoing.read()
            self._flush()
            if data := self._socket.recv(_RECORD_BYTES):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()

    def in_thread[Result](self, operation: Callable[[], Result], seconds: float) -> Result:
        """Repeat `operation` whenever the socket is ready, and return its result. This blocks the thread.

        Raises TimeoutError after `seconds`.
        """
        until = time.monotonic() + seconds
        while True:
            try:
                return operation()
            except OSError as error:
                if not (events := self._events_awaited(error)):
                    raise
            if (left := until - time.monotonic()) <= 0 or not self._poll(events, left):
                raise TimeoutError("timed out")

    async def on_loop[Result](self, operation: Callable[[], Result]) -> Result:
        """Repeat `operation` as `in_thread` does, but wait on the event loop, and without a timeout."""
        await asyncio.sleep(0)  # A fast server must not keep other tasks from running.
        loop = asyncio.get_running_loop()
        while True:
            try:
                return operation()
            except OSError as error:
                if not (events := self._events_awaited(error)):
                    raise
            descriptor = self._socket.fileno()
            ready = asyncio.Event()
            needs_room = events == select.POLLOUT
            (loop.add_writer if needs_room else loop.add_reader)(descriptor, ready.set)
            try:
                await ready.wait()
            finally:
                (loop.remove_writer if needs_room else loop.remove_reader)(descriptor)

    def _events_awaited(self, error: OSError) -> int:
        """Return the poll(2) events to wait for before retrying after `error`; 0 if a retry would not help.

        Raises TlsHangUp if the server has closed a TLS connection before its first response.
        """
        if isinstance(error, NOT_YET):
            is_sending = isinstance(error, BlockingIOError) and self._unsent
            return select.POLLOUT if is_sending or isinstance(error, ssl.SSLWantWriteError) else select.POLLIN
        if isinstance(error, HANG_UPS) and self.tls is not None and not self._has_answered and self.tls.cipher():
            raise TlsHangUp("it begins TLS and then hangs up") from error
        return 0

    def collect(self, count: int, seconds: float, *, is_drained: bool) -> None:
        """Sleep until about `count` bytes can be read, the connection has ended, or `seconds` have passed.

        `count` must not exceed the number of bytes that are still to come.

        `is_drained` says whether the last read found no bytes. If it is False, TLS may still have bytes in its own
        buffers, where poll(2) cannot see them. This method then returns at once if those buffers could hold `count`
        bytes.
        """
        if self.tls is not None:
            # TLS may have taken a record from the socket already. With TLS inside TLS, each end of the inner buffer may
            # hold another.
            count -= _RECORD_BYTES if self.tls is self._socket else 4 * _RECORD_BYTES
            if count <= 0 and not is_drained:
                return
        # Set a higher low-water mark first, because Linux enlarges the receive window to the highest mark. New kernels
        # enlarge the window further only if more is read in a round trip than waits in the socket, so a window of just
        # `count` bytes would stay that small.
        for mark in (4 * count, count):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, max(1, mark))  # See socket(7).
        self._poll(select.POLLIN, seconds)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def _poll(self, events: int, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._socket, events)
        return bool(poll.poll(max(0.0, seconds * 1000)))

    def unread_bytes(self) -> int:
        """Return how many received bytes wait in the socket; 0 if it is closed. Any thread may call this."""
        with suppress(OSError, ValueError):
            return int.from_bytes(fcntl.ioctl(self._socket, termios.FIONREAD, bytes(4)), sys.byteorder)
        return 0

    def is_quiet(self) -> bool:
        """Return whether the connection is still open and has no unread data, not even in the buffers of TLS."""
        in_outer = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending()
        in_inner = isinstance(self.tls, ssl.SSLObject) and (self.tls.pending() or self._incoming.pending)
        return not (in_outer or in_inner or self._poll(select.POLLIN, 0))

    def interrupt(self) -> None:
        """Shut the socket down, so that a waiting reader wakes up and sees end of file. Any thread may call this."""
        # Not `SSLSocket.shutdown`: it drops the TLS state, and the thread would take ciphertext for the body.
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection. No thread or task may be using it."""
        self._socket.close()
