"""What the listeners for clients and for peers share: limits across all connections, and a graceful shutdown."""

import asyncio
import logging
import math
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Protocol

from app.server import limits
from app.server.messages import RequestRefused
from app.settings import Address
from peerd_gossip.throttle import Throttle

log = logging.getLogger(__name__)

RECEIVE_BUFFER_BYTES = 64 << 10
"""The receive buffer size that is set for each connection. The kernel doubles this value, and the result equals Linux's
usual initial buffer size. Without a fixed size, the kernel would grow each buffer to several MiB, which count as the
node's memory."""

LOG_SECONDS = 60.0
DRAIN_POLL_SECONDS = 0.02


class AcceptedConnection(Protocol):
    """A connection as its listener sees it."""

    @property
    def is_idle(self) -> bool:
        """Whether the listener may close this connection to make room, or at shutdown.

        An idle connection is open and has no response in progress. A connection is not idle during the first
        `limits.FIRST_REQUEST_SECONDS` after its client has connected or begun a request, so that the request can
        arrive.
        """

    def abort(self) -> None:
        """Close the connection at once, without waiting for unsent data or for its response."""


class Listener:
    """Tracks and limits the connections of the listening socket `bound`.

    `name` names the listener in the log, and `most` is the maximum number of connections.

    Attributes:
        connections: maps each open connection to the bytes of memory that its requests use beyond `limits.OWN_BYTES`.
        responses: the tasks that are sending responses. They may outlast their connections.
    """

    def __init__(self, name: str, bound: socket.socket, most: int, *, drain_seconds: float) -> None:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self.address = Address(*bound.getsockname()[:2])
        self.most = limits.connections_max(most)
        self.connections: dict[AcceptedConnection, int] = {}
        self.responses: set[asyncio.Task[Any]] = set()
        self.shared_bytes = 0
        self.is_closing = False
        self._name = name
        self._clients: dict[AcceptedConnection, str] = {}
        self._lacks_files = self.most < most
        self._bound = bound
        self._drain_seconds = drain_seconds
        self._loop = asyncio.get_running_loop()
        self._counts: Counter[str] = Counter()
        self._warnings = Throttle(LOG_SECONDS, 1, self._loop.time)
        self._drain_until = -math.inf
        self._stop: Callable[[], object]

    @asynccontextmanager
    async def running(self, accept: Coroutine[Any, Any, None], stop: Callable[[], object]) -> AsyncIterator[None]:
        """Run the coroutine `accept` to accept connections. When the block ends, wait for responses to finish.

        `stop` is called when the listener closes, and `accept` must then close the socket.
        """
        self._stop = stop
        accepting = self._loop.create_task(accept)
        log.info("%s listens on %s", self._name, self.address)
        try:
            yield
        finally:
            self.close()
            while self._bound.fileno() >= 0 and not accepting.done():  # noqa: ASYNC110 -- uvicorn sets no event
                await asyncio.sleep(DRAIN_POLL_SECONDS)
            await self._drain()
            await accepting

    def close(self) -> None:
        """Stop accepting connections, and start the time in which responses may finish. Returns immediately."""
        if not self.is_closing:
            self.is_closing = True
            self._drain_until = self._loop.time() + self._drain_seconds
            self._stop()

    async def _drain(self) -> None:
        """Close connections as they become idle, and all others after `drain_seconds`. Then cancel all responses."""
        while self.connections:
            is_late = self._loop.time() >= self._drain_until
            for connection in list(self.connections):
                if is_late or connection.is_idle:
                    connection.abort()
            await asyncio.sleep(DRAIN_POLL_SECONDS)
        for task in self.responses:
            task.cancel()
        await asyncio.gather(*self.responses, return_exceptions=True)

    def admits(self, connection: AcceptedConnection, client: str | None = None) -> bool:
        """Register a new connection from the address `client`, and return whether it may stay open.

        A full listener tries to make room in this order:

        * It closes an idle connection. That is skipped if the number of running responses is at the limit too.
        * It closes the newest connection of a client that has more than twice as many connections as `client`.
        """
        if client is not None:
            self._clients[connection] = client
        self.connections[connection] = 0
        if len(self.responses) < self.most:
            if len(self.connections) <= self.most:
                return True
            if idle := next((one for one in self.connections if one.is_idle), None):
                idle.abort()
                self._log_full("idle connections closed")
                return True
        if client is not None and (surplus := self._surplus_connection(client)) is not None:
            self._log_full(f"connections of {self._clients.pop(surplus)} closed")
            surplus.abort()
            return True
        self._log_full("new connections refused")
        return False

    def _surplus_connection(self, newcomer: str) -> AcceptedConnection | None:
        """Return the newest connection of the client that has the most connections, so that it can be closed.

        Return None if that client has at most twice as many connections as the client `newcomer`.
        """
        counts = Counter(self._clients.values())
        [(largest, count)] = counts.most_common(1)
        if count <= 2 * counts[newcomer]:
            return None
        return next(one for one, client in reversed(self._clients.items()) if client == largest)

    def holds(self, connection: AcceptedConnection, count: int) -> None:
        """Record that the requests of a connection now take `count` bytes of memory.

        Raises RequestRefused if the listener does not have that much memory left. A limit for each request would not be
        enough, because thousands of connections could each send the largest allowed request.
        """
        before = self.connections.get(connection)
        if before is not None and (before or count > limits.OWN_BYTES):
            growth = max(0, count - limits.OWN_BYTES) - before
            if growth > 0 and self.shared_bytes + growth > limits.SHARED_BYTES_MAX:
                self._log_full("large requests refused")
                raise RequestRefused(503, "too many large requests are in progress; retry later")
            self.connections[connection] += growth
            self.shared_bytes += growth

    def closed(self, connection: AcceptedConnection) -> None:
        """Record that a connection has closed, and release the memory that was counted for it."""
        self.shared_bytes -= self.connections.pop(connection)
        self._clients.pop(connection, None)

    def _log_full(self, action: str) -> None:
        self._counts[action] += 1
        if not self._warnings.allows("full"):
            return
        log.warning(
            "%s is full: it has %d connections of %d; since the last such message, %s.%s",
            self._name,
            min(len(self.connections), self.most),
            self.most,
            ", ".join(f"{what}: {count}" for what, count in self._counts.items()),
            " Raise the hard limit of open files (systemd: LimitNOFILE, Docker: --ulimit nofile)"
            if self._lacks_files and len(self.connections) >= self.most
            else "",
        )
        self._counts.clear()
