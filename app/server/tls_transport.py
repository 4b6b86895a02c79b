"""A TLS transport for asyncio in which OpenSSL writes to the socket: files from threads, the rest on the event loop.

asyncio and uvloop encrypt into memory on the event loop, and copy the result to the socket, while all other connections
wait.

The transport owns a connection from the end of its handshake until it is closed. At any time, either the event loop or
one thread uses the connection.
"""

import asyncio
import fcntl
import socket
import ssl
import struct
import termios
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Any

from app.server.parts import FilePart
from app.server.pieces import encrypt, is_small

CLOSE_SECONDS = 30.0
"""Time limit for sending the last data and for the client to close the connection, as in asyncio."""

HIGH_WATER_BYTES = 64 << 10
"""As in asyncio."""

_RECORD_BYTES = 16 << 10
"""The maximum size of a record (RFC 8446, section 5.1), and so of a read or write."""


class TlsTransport(asyncio.Transport):
    """One connection.

    Args:
        connection: a non-blocking socket whose handshake is complete.
        protocol: its `connection_made` is called immediately.
        threads: read and encrypt files.
    """

    def __init__(self, connection: ssl.SSLSocket, protocol: asyncio.Protocol, threads: Executor) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._protocol = protocol
        self._threads = threads
        self._unsent: deque[memoryview] = deque()
        self._unsent_bytes = 0
        self._high = self._low = 0
        self._part: FilePart | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._is_full = False
        self._is_paused = False
        self._has_reader = False
        self._is_in_thread = False
        self._is_closing = False
        self._is_closed = False
        self.set_write_buffer_limits()
        protocol.connection_made(self)
        self._add_reader()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return `socket`, `sslcontext` or `peercert`, as in asyncio."""
        match name:
            case "socket":
                return self._connection
            case "sslcontext":
                return self._connection.context
            case "peercert":
                return self._connection.getpeercert()
        return default

    # Reading

    def is_reading(self) -> bool:
        """Whether the protocol gets received data."""
        return not self._is_paused and not self._is_closing

    def pause_reading(self) -> None:
        """Leave received data in the socket."""
        self._is_paused = True
        self._remove_reader()

    def resume_reading(self) -> None:
        """Pass received data to the protocol again."""
        self._is_paused = False
        self._add_reader()

    def _add_reader(self) -> None:
        if self.is_reading() and not self._has_reader:
            self._has_reader = True
            self._loop.add_reader(self._connection.fileno(), self._read)

    def _remove_reader(self) -> None:
        if self._has_reader:
            self._has_reader = False
            self._loop.remove_reader(self._connection.fileno())

    def _read(self) -> None:
        if self._is_in_thread:  # Otherwise the event loop would call this continuously.
            self._remove_reader()
            return
        try:
            data = self._connection.recv(_RECORD_BYTES)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return
        except OSError as error:
            self._end(error)
            return
        try:
            if data:
                self._protocol.data_received(data)
            else:
                self._protocol.eof_received()
                self.close()
        except Exception:
            self.abort()
            raise  # The event loop logs it.

    # Writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send as much as the socket accepts, and the rest later. Data for a closed connection is dropped."""
        if self._is_closing or not data:
            return
        self._unsent.append(memoryview(bytes(data)))
        self._unsent_bytes += len(data)
        if len(self._unsent) == 1:
            self._flush()
        self._pause_or_resume_protocol()

    def get_write_buffer_size(self) -> int:
        """The number of unsent bytes, before encryption."""
        return self._unsent_bytes

    @property
    def is_delivered(self) -> bool:
        """Whether the client's kernel has acknowledged all data, so that closing the connection cannot lose any."""
        if self._unsent_bytes or self._is_in_thread or self._is_closed:
            return False
        (unacknowledged,) = struct.unpack("i", fcntl.ioctl(self._connection, termios.TIOCOUTQ, bytes(4)))
        return not unacknowledged

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Pause the protocol above `high` unsent bytes, and resume it at `low`."""
        self._high = HIGH_WATER_BYTES if high is None else high
        self._low = self._high // 4 if low is None else low
        self._pause_or_resume_protocol()

    def _pause_or_resume_protocol(self) -> None:
        if self._is_closed:
            return
        if not self._is_full and self._unsent_bytes > self._high:
            self._is_full = True
            self._protocol.pause_writing()
        elif self._is_full and self._unsent_bytes <= self._low:
            self._is_full = False
            self._protocol.resume_writing()

    def _flush(self) -> None:
        """Send unsent data. If the connection is closing, end the TLS session afterwards."""
        if self._is_in_thread or self._is_closed:
            return
        try:
            while self._unsent and self._part is None:
                data = self._unsent[0]
                sent = self._connection.send(
                    data[:_RECORD_BYTES]
                )  # With more data, OpenSSL would not report its progress.
                self._unsent_bytes -= sent
                if sent < len(data):
                    self._unsent[0] = data[sent:]
                else:
                    self._unsent.popleft()
            if self._is_closing:
                self._end_session()
        except ssl.SSLWantWriteError:  # Repeat it later with the same bytes, as OpenSSL requires (SSL_write(3)).
            self._loop.add_writer(self._connection.fileno(), self._became_writable)
        except OSError as error:
            self._end(error)

    def _became_writable(self) -> None:
        self._loop.remove_writer(self._connection.fileno())
        self._wake()
        self._flush()
        self._pause_or_resume_protocol()

    # Files

    async def send_piece(self, part: FilePart) -> None:
        """Send the next piece of a file. Return when the socket has space for another, or the connection closes.

        Data that is written before the end of `part` is sent after it. Raises OSError, and EOFError if the file is too
        short. After an error or a cancellation, the connection is closed and nothing uses the file any more.
        """
        self._part = part
        try:
            if not await self._send(part) and not self._is_closing:
                self._loop.add_writer(self._connection.fileno(), self._became_writable)
                await self._wait()
        except BaseException:  # Nothing can be sent after half a piece.
            self.close()
            raise
        if part.is_sent and not self._is_closing:
            self._part = None
            self._flush()

    async def _send(self, part: FilePart) -> bool:
        if is_small(part):
            try:
                has_space = encrypt(part, self._connection, may_wait=False)
            except OSError:
                # EAGAIN: the piece is not in memory. EOPNOTSUPP: this cannot be checked here.
                # A thread tries again, and raises any other error.
                pass
            else:
                await asyncio.sleep(0)  # Serve other connections in between: there may be many small parts.
                return has_space
        return await self._run_in_thread(partial(encrypt, part, may_wait=True))

    async def _run_in_thread(self, work: Callable[[ssl.SSLSocket], bool]) -> bool:
        """Let a thread use the connection, and return its result.

        A cancelled task still waits for the thread, because the thread reads from the task's file.
        """
        job = self._threads.submit(work, self._connection)
        self._is_in_thread = True
        job.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._thread_finished))
        cancelled = None
        while self._is_in_thread:
            try:
                await self._wait()
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled
        return job.result()

    def _thread_finished(self) -> None:
        self._is_in_thread = False
        self._wake()
        if self._is_closed:
            close_without_reset(self._connection)
        elif self._is_closing:
            self._flush()
        else:
            self._add_reader()

    async def _wait(self) -> None:
        self._waiter = self._loop.create_future()
        await self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # The end

    def is_closing(self) -> bool:
        """Whether no more data is accepted."""
        return self._is_closing

    def close(self) -> None:
        """Send unsent data, end the TLS session, and close the connection. If a file is being sent, abort it."""
        if self._is_closing:
            return
        self._is_closing = True
        self._remove_reader()
        self._wake()
        self._deadline = self._loop.call_later(CLOSE_SECONDS, self.abort)
        self._flush()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._end(None)

    def _end_session(self) -> None:
        """End the TLS session, and let the client read everything and close first (RFC 9112, section 9.6).

        After an incomplete piece, no `close_notify` can be sent. This tells the client that data is missing (RFC 8446,
        section 6.1).
        """
        if self._part is not None and self._part.unfinished_bytes:
            self._connection.shutdown(socket.SHUT_WR)
        else:
            try:
                self._connection.unwrap()
            except ssl.SSLWantWriteError:
                raise
            except ssl.SSLError:  # Usually because the client has not sent its `close_notify` yet.
                pass
            else:
                self._end(None)
                return
        self._loop.add_reader(self._connection.fileno(), self._read_to_end)
        self._has_reader = True

    def _read_to_end(self) -> None:
        try:  # Without decrypting: after `close_notify`, OpenSSL treats the rest of a request as an error.
            if socket.socket.recv(self._connection, _RECORD_BYTES):
                return
        except BlockingIOError:
            return
        except OSError:
            pass
        self._end(None)

    def _end(self, error: OSError | None) -> None:
        if self._is_closed:
            return
        self._is_closing = self._is_closed = True
        self._remove_reader()
        self._loop.remove_writer(self._connection.fileno())
        if self._deadline is not None:
            self._deadline.cancel()
        self._wake()
        self._loop.call_soon(self._call_connection_lost, error)
        if not self._is_in_thread:
            close_without_reset(self._connection)

    def _call_connection_lost(self, error: OSError | None) -> None:
        self._protocol.connection_lost(error)
        del self._protocol  # Break the reference cycle.


def close_without_reset(connection: ssl.SSLSocket) -> None:
    """Close the connection.

    Read received data first. Otherwise the kernel would reset the connection, and the client could lose data that it has
    not read yet.
    """
    with suppress(OSError):
        socket.socket.recv(connection, 64 << 10)
    connection.close()
