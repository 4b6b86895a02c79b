"""Listeners: sockets with an ASGI application behind each, from bind to drain."""

import asyncio
import errno
import logging
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from app.server.certificates import Certificates
from app.server.connection import Connection
from app.server.exchange import App
from app.server.handover import Inherited
from app.server.handshakes import Handshakes
from app.server.interfaces import Shortcut
from app.server.memory import RequestMemory
from app.server.open_files import (
    CONNECTIONS_MAX,
    PEER_CONNECTIONS_MAX,
    ConnectionLimit,
    OpenConnection,
    connections_max,
)
from app.settings import Address

log = logging.getLogger(__name__)

BACKLOG = 2048
"""Maximum number of connections that wait to be accepted. The event loop accepts them all at once, so the limit of open
files may require a lower number."""

RECEIVE_BUFFER_BYTES = 64 << 10
"""The kernel doubles this, which gives its usual initial size. Without it, the kernel would grow the buffer of each
connection to several MiB, and these count as the node's memory."""

CHECK_SECONDS = 1.0
"""Interval of the check for connections whose deadline has passed."""

DRAIN_POLL_SECONDS = 0.05


class ListenError(Exception):
    """A listener cannot be opened."""


class Listener:
    """An open listener. `address` has the port that was actually bound."""

    def __init__(
        self, address: Address, app: App, shortcut: Shortcut | None, limit: ConnectionLimit, memory: RequestMemory
    ) -> None:
        self.address = address
        self.app = app
        self.is_closing = False
        self.connections: set[OpenConnection] = set()
        self.shortcut = shortcut
        self.memory = memory
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._next_check: asyncio.TimerHandle | None = None
        self._server: asyncio.Server

    async def listen(self, listener: socket.socket, protocol: Callable[[], asyncio.Protocol]) -> None:
        """Accept connections, each with a new `protocol`."""
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        backlog = min(BACKLOG, self._limit.most)
        self._server = await self._loop.create_server(protocol, sock=listener, backlog=backlog)

    def close(self) -> None:
        """Stop accepting connections, and close each after its responses in flight. Returns immediately."""
        if not self.is_closing:
            self.is_closing = True
            self._server.close()
            for connection in list(self.connections):
                connection.shutdown()

    async def drain(self, seconds: float) -> None:
        """Wait until all connections are closed; after `seconds`, abort them and their responses."""
        until = self._loop.time() + seconds
        while self.connections and self._loop.time() < until:
            # Repeated, because the event loop may have accepted another connection since, and because TLS connections
            # stay open until their last data was delivered.
            for connection in list(self.connections):
                connection.shutdown()
            await asyncio.sleep(DRAIN_POLL_SECONDS)
        for connection in list(self.connections):
            connection.abort()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._next_check is not None:
            self._next_check.cancel()

    # Called by connections

    def opened(self, connection: OpenConnection) -> bool:
        """See `ConnectionListener`."""
        self.connections.add(connection)
        if self._next_check is None:
            self._next_check = self._loop.call_later(CHECK_SECONDS, self._expire_connections)
        return self._limit.admits(self.connections, len(self._tasks))

    def closed(self, connection: OpenConnection) -> None:
        """See `ConnectionListener`."""
        self.connections.discard(connection)

    def run(self, response: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """See `ConnectionListener`."""
        task = self._loop.create_task(response)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _expire_connections(self) -> None:
        """Expire connections. One timer serves them all: several per response would add a tenth to its cost."""
        now = self._loop.time()
        for connection in list(self.connections):
            if connection.deadline < now:
                connection.expire()
        self._next_check = self._loop.call_later(CHECK_SECONDS, self._expire_connections) if self.connections else None


def bind(name: str, address: Address, inherited: Inherited | None = None) -> socket.socket:
    """Listen at `address`, on an inherited socket if there is one. Raises ListenError with the option and the cause."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        if inherited is not None and (listener := inherited.take(address)) is not None:
            return listener
        listener = socket.create_server(
            (address.host, address.port), family=family, backlog=min(BACKLOG, connections_max())
        )
    except OSError as error:
        advice = "; stop the program that uses it, or set another address" if error.errno == errno.EADDRINUSE else ""
        raise ListenError(f"{name}: cannot listen on {address}: {error.strerror or error}{advice}") from error
    if address.is_loopback:
        # BBR, the default on some hosts, paces packets with timers. That is useless on loopback, and costs a tenth of the throughput.
        # Every process may choose Reno (tcp(7)), except in sandboxes. Accepted connections inherit it.
        with suppress(OSError):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    return listener


@asynccontextmanager
async def open_listener(
    name: str,
    bound: socket.socket,
    app: App,
    *,
    tls: Certificates | None = None,
    shortcut: Shortcut | None = None,
    drain_seconds: float,
) -> AsyncIterator[Listener]:
    """Serve `app` on the socket `bound`, except for requests to which `shortcut` has the response.

    At the end of the block, or at `Listener.close`, stop accepting connections. At the end of the block, let responses
    finish for `drain_seconds`.
    """
    limit = ConnectionLimit(name, connections_max(CONNECTIONS_MAX if tls is None else PEER_CONNECTIONS_MAX))
    listener = Listener(Address(*bound.getsockname()[:2]), app, shortcut, limit, RequestMemory(name))
    if tls is None:
        await listener.listen(bound, lambda: Connection(listener))
    else:
        handshakes = Handshakes(listener, tls, limit)
        await listener.listen(bound, handshakes.begin)
    log.info("%s listens on %s", name, listener.address)
    try:
        yield listener
    finally:
        listener.close()
        await listener.drain(drain_seconds)
        if tls is not None:
            await handshakes.end()
