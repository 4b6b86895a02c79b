"""One connection to an upstream. It is set up on the event loop, and then used there or handed to a thread.

asyncio's transports cannot give their connection away, because they keep the state of TLS and read ahead. So this is a
non-blocking socket of the standard library, and the event loop only says when it is ready.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from app.http1 import NestedTls, Wire, socket_of

Result = TypeVar("Result")

HANG_UPS = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
"""Errors that only say that the other side has closed the connection."""


class Rejected(OSError):
    """The server or the proxy is there, but does not serve this node. The message says how."""


class Unreachable(OSError):
    """The server is not there, by other evidence than one error of the system. The message says which."""


class Connection:
    """A connected socket, for one task or thread at a time. Its methods raise OSError.

    Attributes:
        wire: the socket, or the innermost TLS on it.
        has_answered: whether the server has sent anything through `wire`.
    """

    def __init__(self, connected: socket.socket) -> None:
        self.wire: Wire = connected
        self.has_answered = False
        self._stop_waiting: Callable[[], None] | None = None

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Encrypt all that follows, with a server whose certificate must be for `host`."""
        outer = socket_of(self.wire)
        if isinstance(outer, ssl.SSLSocket):
            tls: ssl.SSLSocket | NestedTls = NestedTls(outer, context, host)
        else:
            tls = context.wrap_socket(outer, server_hostname=host, do_handshake_on_connect=False)
        self.wire, self.has_answered = tls, False
        await self._when_ready(tls.do_handshake, is_sending=False)

    async def send(self, data: bytes) -> None:
        """Send all of `data`."""
        while data:
            data = data[await self._when_ready(partial(self.wire.send, data), is_sending=True) :]

    async def receive(self, size_max: int) -> bytes:
        """The next bytes; none at the end of the connection."""
        await asyncio.sleep(0)  # A fast server must not keep other tasks from running.
        data = await self._when_ready(partial(self.wire.recv, size_max), is_sending=False)
        self.has_answered |= bool(data)
        return data

    @contextmanager
    def noticing_rejection(self) -> Iterator[None]:
        """Raise Rejected if the server hangs up in this block, after it began TLS and before its first response.

        Not all servers send an alert when they miss a client certificate, and with TLS 1.3 they check it only after the
        handshake has ended for the client.
        """
        try:
            yield
        except HANG_UPS as error:
            if isinstance(self.wire, ssl.SSLSocket | NestedTls) and not self.has_answered and self.wire.cipher():
                raise Rejected("it begins TLS and then hangs up; it may require a client certificate") from error
            raise

    def close(self) -> None:
        """Close the connection. A task that waits for it gets an error."""
        if self._stop_waiting is not None:
            self._stop_waiting()
        self.wire.close()

    async def _when_ready(self, operation: Callable[[], Result], *, is_sending: bool) -> Result:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                needs_room = False
            except ssl.SSLWantWriteError:
                needs_room = True
            except BlockingIOError:
                needs_room = is_sending
            await self._wait(needs_room=needs_room)

    async def _wait(self, *, needs_room: bool) -> None:
        loop, descriptor, ready = asyncio.get_running_loop(), self.wire.fileno(), asyncio.Event()
        watch, unwatch = (loop.add_writer, loop.remove_writer) if needs_room else (loop.add_reader, loop.remove_reader)

        def stop() -> None:
            if not ready.is_set():  # Only once: after `close`, the descriptor may belong to another socket.
                self._stop_waiting = None
                unwatch(descriptor)
                ready.set()

        watch(descriptor, stop)
        self._stop_waiting = stop
        try:
            await ready.wait()
        finally:
            stop()
