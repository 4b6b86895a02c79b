"""File transfers from upstreams. The event loop opens or reuses a connection, and a thread makes one request on it."""

import asyncio
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import contextmanager, suppress

from app.errors import SourceUnavailable, TooManyConnections, without_frames
from app.http1 import Connection, NotHttp, Pool, Response, ask
from app.upstream.hosts import Hosts
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.url import Origin
from app.upstream.transport.async_client import BegunResponse
from app.upstream.transport.dialler import Dialler, Route

# Unneeded bodies up to this size are read to their end, which is cheaper than another TLS handshake.
_DRAIN_BYTES_MAX = 64 * 1024
# Some upstreams respond late: caches that fetch the whole blob first, virus scanners, archives that are packed for each
# request. After a timeout, the next requests to the same origin wait twice as long, up to this maximum.
_FIRST_BYTE_SECONDS_MAX = 20.0
# How long the longer timeout applies to an origin after its last timeout.
_SLOW_SECONDS = 60.0
# A 429 or 503 with one of these headers limits the request rate, and not the number of connections.
_LIMIT_HEADERS = ("Retry-After", "RateLimit")

Receive = Callable[[UpstreamResponse, Response], None]
"""Reads the body of a response, in the transfer's thread. Its errors are raised to the caller of `exchange`."""


class ByteConnections:
    """Sends requests whose bodies are read in threads.

    `read_timeout_seconds` is how long a transfer may make no progress.
    """

    def __init__(
        self, dialler: Dialler, executor: Executor, pool: Pool, hosts: Hosts, *, read_timeout_seconds: float
    ) -> None:
        self._read_timeout_seconds = read_timeout_seconds
        self._dialler = dialler
        self._executor = executor
        self._pool = pool
        self._hosts = hosts
        self._receiving: dict[int, Origin] = {}  # By thread.

    async def exchange(self, hop: Hop, headers: Mapping[str, str], receive: Receive) -> UpstreamResponse:
        """Send a `GET` to `hop`, and return the response without its body.

        For a 200 or 206, `receive` is called in a thread to read the body. Other bodies are discarded.

        Cancelling closes the connection, which wakes the thread, and then waits for the thread. So `receive` gets no
        more bytes after this method has ended.

        Raises:
            UpstreamForbidden: the name resolves to a forbidden address.
            UpstreamUnavailable: the connection failed, or there was no response in time.
            TooManyConnections: upstream says that it is busy while it is sending other responses to this node.
            Exception: any error of `receive`.
        """
        route = await self._dialler.route(hop.url)
        record = self._hosts.get(hop.url.netloc)
        seconds = record.first_byte_seconds if self._hosts.clock() < record.slow_until else self._read_timeout_seconds

        def transfer(connection: Connection) -> UpstreamResponse | OSError:
            """Make the request, and return the response, or the error that occurred before its headers arrived."""
            try:
                target, fields = route.request(hop, headers)
                response = ask(connection, "GET", target, fields, silence_seconds=seconds)
                route.check_status(response.status)
            except OSError as error:
                return without_frames(error)
            response.silence_seconds = self._read_timeout_seconds
            upstream_response = UpstreamResponse(response.status, response.headers)
            if response.status in (200, 206):
                with self._receiving_from(route.origin):
                    receive(upstream_response, response)
            elif response.length is not None and response.length <= _DRAIN_BYTES_MAX:
                with suppress(OSError):
                    response.read(response.length)
            return upstream_response

        idle = self._pool.take(route)
        while True:
            try:
                connection = idle or await self._dialler.dial(route, tunnel_seconds=seconds)
            except OSError as error:
                raise route.failed(error) from error
            result = await self._in_thread(transfer, route, connection)
            if isinstance(result, UpstreamResponse):
                return self._unless_too_many(route.origin, result)
            if isinstance(result, TimeoutError):
                record = self._hosts.keep(hop.url.netloc)
                record.first_byte_seconds = min(2 * seconds, _FIRST_BYTE_SECONDS_MAX)
                record.slow_until = self._hosts.clock() + _SLOW_SECONDS
            if idle is None:
                raise route.failed(result) from result
            # Upstream may close an idle connection at any time. A GET is safe to repeat (RFC 9110, section 9.2.2).
            idle = None

    async def finish(self, begun: BegunResponse, read_body: Callable[[Response], None]) -> None:
        """Take over a response whose headers the event loop has read, and call `read_body` with it in a thread.

        Cancelling works as for `exchange`. Raises SourceUnavailable, and the errors of `read_body`.
        """

        def transfer(connection: Connection) -> None:
            with self._receiving_from(begun.route.origin):
                read_body(Response(connection, self._read_timeout_seconds, math.inf, begun.received))

        self._pool.release(begun.connection)
        try:
            await self._in_thread(transfer, begun.route, begun.connection)
        except NotHttp as error:
            raise SourceUnavailable(str(error)) from error

    @contextmanager
    def _receiving_from(self, origin: Origin) -> Iterator[None]:
        self._receiving[threading.get_ident()] = origin
        try:
            yield
        finally:
            del self._receiving[threading.get_ident()]

    def _unless_too_many(self, origin: Origin, answer: UpstreamResponse) -> UpstreamResponse:
        """Return `answer`, or raise TooManyConnections if it suggests that upstream limits concurrent transfers."""
        is_busy = answer.status in (429, 503) and not any(name in answer.headers for name in _LIMIT_HEADERS)
        if is_busy and origin in self._receiving.copy().values():
            raise TooManyConnections(f"{origin} answers {answer.status} while it sends other responses")
        return answer

    async def _in_thread[T](self, transfer: Callable[[Connection], T], route: Route, connection: Connection) -> T:
        """Run `transfer` on `connection` in a thread, and return its result.

        The thread owns the connection and returns it to the pool. The event loop may only shut the connection down.
        `asyncio.wrap_future` is not used, because it would not wait for the thread after a cancellation, and needs more
        iterations of the event loop.
        """
        loop = asyncio.get_running_loop()
        done = asyncio.Event()
        is_wanted = True

        def work() -> T:
            with self._pool.using(route, lambda: connection, handle=done):
                if not is_wanted:
                    raise ConnectionAbortedError
                return transfer(connection)

        def wake(_: object) -> None:
            with suppress(RuntimeError):  # The event loop is closed.
                loop.call_soon_threadsafe(done.set)

        running = None
        try:
            # If this raises because no thread can be started, an existing thread may still run `work`.
            running = self._executor.submit(work)
            running.add_done_callback(wake)
            await done.wait()
            return running.result()
        except asyncio.CancelledError:
            is_wanted = False
            if running is not None and not running.cancel():
                self._pool.abort(done)
                await done.wait()
            raise
        finally:
            if running is not None and running.cancelled():
                connection.close()
            is_wanted = False
            running = None  # Its error refers to this frame, which would be a cycle.
