"""TLS handshakes of a listener.

Any host on the network can open a connection. This module limits the time in which a client must present its
certificate, and the number of handshakes in progress.
"""

import asyncio
import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import cast

from app.server.certificates import Certificates
from app.server.connection import Connection
from app.server.interfaces import ConnectionListener
from app.server.open_files import ConnectionLimit
from app.server.rejections import Rejections, reason_of
from app.server.tls_transport import TlsTransport, close_without_reset

HANDSHAKE_SECONDS = 10.0
"""The handshake of a peer takes some milliseconds."""

HANDSHAKES_MAX = 1024
"""Maximum number of handshakes in progress, because a thousand nodes may connect at the same moment. Another one aborts the
oldest, which has had the most time."""

ENCRYPTING_PER_PROCESSOR = 2
"""Threads per processor. With more than one, a thread can encrypt while another waits for space in a socket."""

ENCRYPTING_MAX = 8
"""Maximum number of threads of one listener, because each needs a buffer."""


class Handshakes:
    """Creates the encrypted connections of a listener. Handshakes may take half of the connections that `limit` allows."""

    def __init__(self, listener: ConnectionListener, certificates: Certificates, limit: ConnectionLimit) -> None:
        self.listener = listener
        self.limit = limit
        self.certificates = certificates
        self.rejections = Rejections()
        threads = min(ENCRYPTING_PER_PROCESSOR * len(os.sched_getaffinity(0)), ENCRYPTING_MAX)
        self.threads = ThreadPoolExecutor(threads, "encrypting")
        self.in_progress: dict[_Handshake, None] = {}

    def begin(self) -> "_Handshake":
        """Create the protocol of a connection that is being accepted."""
        return _Handshake(self)

    async def end(self) -> None:
        """Wait for the threads. All connections must have been aborted."""
        await asyncio.get_running_loop().run_in_executor(None, self.threads.shutdown)


class _Handshake(asyncio.Protocol):
    """One handshake. The listener treats it as a connection, and closes it with the others."""

    is_idle = False

    def __init__(self, handshakes: Handshakes) -> None:
        self.deadline = asyncio.get_running_loop().time() + HANDSHAKE_SECONDS
        self._handshakes = handshakes
        self._connection: ssl.SSLSocket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the socket from the event loop's transport, which has not read anything yet."""
        try:
            plain = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
            plain.setblocking(False)
            context = self._handshakes.certificates.server()
            self._connection = context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
        except OSError as error:
            if not isinstance(error, ConnectionError | ssl.SSLError):  # Otherwise the client has disconnected.
                self._handshakes.rejections.add(str(error))
            return
        finally:
            cast("asyncio.Transport", transport).abort()  # This closes only the transport's own descriptor.
        limit = self._handshakes.limit
        if len(self._handshakes.in_progress) >= max(1, min(HANDSHAKES_MAX, limit.most // 2)):
            next(iter(self._handshakes.in_progress)).abort()
        self._handshakes.in_progress[self] = None
        asyncio.get_running_loop().add_reader(self._connection.fileno(), self._continue)
        if not self._handshakes.listener.opened(self):
            self.abort()

    def abort(self) -> None:
        """Close the connection."""
        self._end()
        close_without_reset(self._connection)

    shutdown = expire = abort

    def _continue(self) -> None:
        try:
            self._connection.do_handshake()
        except ssl.SSLWantReadError:
            return
        except OSError as error:  # Includes SSLWantWriteError: a new socket has enough space for a handshake.
            if reason := reason_of(error):
                self._handshakes.rejections.add(reason)
            self.abort()
        else:
            self._end()
            TlsTransport(self._connection, Connection(self._handshakes.listener), self._handshakes.threads)

    def _end(self) -> None:
        del self._handshakes.in_progress[self]
        self._handshakes.listener.closed(self)
        asyncio.get_running_loop().remove_reader(self._connection.fileno())
