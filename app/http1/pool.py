"""A pool of idle connections for reuse. It can also abort the requests that are using its connections."""

import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from app.http1.connection import Connection

IDLE_SECONDS_MAX = 50.0
"""A pooled connection that has been idle for longer than this is closed when the pool is next used. The time is shorter
than the idle timeouts of other nodes, nginx (75 s) and most load balancers (60 s), so a request seldom uses a
connection that the server is just closing."""

IDLE_PER_KEY_MAX = 8


@dataclass(eq=False, slots=True)
class _Use:
    handle: object
    connection: Connection | None = None
    is_aborted: bool = False

    def abort(self) -> None:
        self.is_aborted = True
        if self.connection is not None:
            self.connection.interrupt()


class Pool:
    """Pools connections by key. The key must include everything that decides whether a connection can be reused.

    The pool is thread-safe, and never blocks for long.
    """

    def __init__(self, *, idle_max: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._idle_max = idle_max
        self._clock = clock
        self._lock = threading.Lock()
        # Each idle connection with its key and the time at which it became idle, oldest first.
        self._idle: dict[Connection, tuple[Hashable, float]] = {}
        self._uses: set[_Use] = set()
        self._is_closed = False

    def take(self, key: Hashable) -> Connection | None:
        """Remove and return the newest idle connection for `key`, or None. Pass the connection to `using`.

        The connection is marked as not reusable until its next response has ended. Otherwise it could return to the
        pool with a request still in progress, and the next user would read the wrong response.
        """
        with self._lock:
            since_min = self._clock() - IDLE_SECONDS_MAX
            self._drop([one for one, (_, since) in self._idle.items() if since < since_min])
            for connection in reversed(self._idle_for(key)):
                # A 408 that the server has sent meanwhile would be mistaken for the next response.
                if connection.is_quiet():
                    del self._idle[connection]
                    connection.is_reusable = False
                    return connection
                self._drop([connection])
        return None

    @contextmanager
    def using(self, key: Hashable, connect: Callable[[], Connection], handle: object) -> Iterator[Connection]:
        """Yield the connection that `connect` returns. Afterwards, pool it if it `is_reusable`, or else close it.

        `handle` is any object that identifies this use for `abort`.
        """
        use = _Use(handle)
        with self._lock:
            self._uses.add(use)
        try:
            connection = connect()
            with self._lock:
                use.connection = connection
                if use.is_aborted or self._is_closed:
                    use.abort()
            yield connection
        finally:
            self._end(use, key)

    def abort(self, handle: object) -> None:
        """Interrupt the connections of all `using` blocks that have this `handle`, which wakes their threads.

        Otherwise a server that sends a byte now and then could occupy these threads for hours.
        """
        with self._lock:
            for use in self._uses:
                if use.handle is handle:
                    use.abort()

    def release(self, handle: object) -> None:
        """Let the `using` blocks that have this `handle` end without their connections, which others now own."""
        with self._lock:
            for use in self._uses:
                if use.handle is handle:
                    use.connection = None

    def close(self) -> None:
        """Close the idle connections, and abort all current and future requests, so that no thread keeps running."""
        with self._lock:
            self._is_closed = True
            self._drop(list(self._idle))
            for use in self._uses:
                use.abort()

    def _end(self, use: _Use, key: Hashable) -> None:
        with self._lock:
            self._uses.remove(use)
            if use.connection is None:
                return
            if use.is_aborted or not use.connection.is_reusable:
                use.connection.close()
                return
            self._idle[use.connection] = key, self._clock()
            self._drop(self._idle_for(key)[:-IDLE_PER_KEY_MAX] or list(self._idle)[: -self._idle_max])

    def _idle_for(self, key: Hashable) -> list[Connection]:
        return [one for one, (its_key, _) in self._idle.items() if its_key == key]

    def _drop(self, connections: list[Connection]) -> None:
        for connection in connections:
            del self._idle[connection]
            connection.close()
