"""File transfers in threads, over persistent connections. Each transfer is one blocking request.

This module decides which connections are kept, and for how long, and aborts transfers that are no longer needed. The
event loop opens the connections, and `app.http1` receives the bodies: httpx would allocate memory for each part of one.
"""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from functools import partial

from app.http1 import Response, ask, is_quiet, socket_of
from app.upstream.connection_limits import ConnectionLimits
from app.upstream.exchange import Answer, Hop
from app.upstream.pinned import CONNECTION_ERRORS, Dialler, Route
from app.upstream.sockets import Connection
from app.upstream.url import Origin

# Unneeded bodies up to this size are read to their end, which is cheaper than another TLS handshake.
_DRAIN_BYTES_MAX = 64 * 1024
# Shorter than the idle time-outs of nginx (75 s) and most load balancers (60 s), so that requests seldom hit a closing connection.
_IDLE_SECONDS_MAX = 50.0
# Some upstreams respond late: caches that fetch the whole blob first, virus scanners, archives that are packed for each request. After a time-out,
# the next requests to the same origin wait twice as long, up to this maximum.
_FIRST_BYTE_SECONDS_MAX = 20.0
# How long an origin counts as slow after its last time-out.
_SLOW_SECONDS = 60.0
# Maximum number of threads that wait for slow origins, so that others remain for the rest.
_SLOW_REQUESTS_MAX = 8

Receive = Callable[[Answer, Response], None]
"""Reads the body of a response, in the thread. Its errors are passed on."""


@dataclass(frozen=True, slots=True)
class _Idle:
    route: Route
    connection: Connection
    since: float


class IdleConnections:
    """Connections that are not in use; the newest is reused first. Safe to call from threads; never blocks for long."""

    def __init__(
        self, *, per_origin_max: int = 8, total_max: int = 64, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._per_origin_max = per_origin_max
        self._total_max = total_max
        self._clock = clock
        self._lock = threading.Lock()
        self._idle: list[_Idle] = []
        self._closed = False

    def take(self, route: Route) -> Connection | None:
        """Take a connection for `route`. The server may have closed it meanwhile."""
        with self._lock:
            self._drop_old()
            for index in range(len(self._idle) - 1, -1, -1):
                if self._idle[index].route == route:
                    return self._idle.pop(index).connection
        return None

    def put(self, route: Route, connection: Connection) -> None:
        """Keep `connection`, whose last response was read to its end. Closes the oldest ones if there are too many."""
        with self._lock:
            if self._closed:
                connection.close()
                return
            self._idle.append(_Idle(route, connection, self._clock()))
            same = [idle for idle in self._idle if idle.route == route]
            if surplus := same[: -self._per_origin_max] or self._idle[: -self._total_max]:
                self._drop(surplus)

    def close(self) -> None:
        """Close all connections, including those that are put back later."""
        with self._lock:
            self._closed = True
            self._drop(self._idle)

    def _drop_old(self) -> None:
        since_min = self._clock() - _IDLE_SECONDS_MAX
        if self._idle and self._idle[0].since < since_min:  # Oldest first.
            self._drop([idle for idle in self._idle if idle.since < since_min])

    def _drop(self, idle: list[_Idle]) -> None:
        for one in idle:
            one.connection.close()
        self._idle = [one for one in self._idle if one not in idle]

    def __repr__(self) -> str:
        return f"<IdleConnections {len(self._idle)} of {self._total_max}>"


class ByteConnections:
    """Requests whose bodies are transferred in threads. `read_timeout_seconds` is for a transfer without progress."""

    def __init__(
        self, dialler: Dialler, executor: Executor, idle: IdleConnections, *, read_timeout_seconds: float
    ) -> None:
        self._read_timeout_seconds = read_timeout_seconds
        self._dialler = dialler
        self._executor = executor
        self._idle = idle
        self._slow: dict[Origin, tuple[float, float]] = {}
        self._limits = ConnectionLimits()
        self._slow_requests = asyncio.Semaphore(_SLOW_REQUESTS_MAX)

    async def exchange(
        self, hop: Hop, headers: Mapping[str, str], receive: Receive, *, only_source: bool = False
    ) -> Answer:
        """Send a `GET` for `hop`. Calls `receive` in a thread for a 200 or 206; other bodies are discarded.

        `only_source`: whether nothing else can be tried if upstream does not respond soon, so that waiting longer is better.

        Cancelling closes the connection, which wakes the thread, and waits for the thread. So `receive` gets no more bytes after this has returned.

        Raises:
            UpstreamForbidden: the name resolves to a forbidden address.
            UpstreamUnavailable: the connection failed, or there was no response in time.
            Exception: any error of `receive`.
        """
        in_turn = partial(self._in_turn, hop, headers, receive, only_source=only_source)
        return await self._limits.run(hop.url.origin, in_turn)

    async def _in_turn(self, hop: Hop, headers: Mapping[str, str], receive: Receive, *, only_source: bool) -> Answer:
        is_slow = self._first_byte_seconds(hop.url.origin) > self._read_timeout_seconds
        if only_source or not is_slow:
            return await self._exchange(hop, headers, receive, only_source=only_source)
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as waiting:
            await self._slow_requests.acquire()
            waiting.callback(self._slow_requests.release)

            def receive_late(answer: Answer, response: Response) -> None:
                # The wait is over. The body may take as long as a client reads.
                loop.call_soon_threadsafe(waiting.close)
                receive(answer, response)

            return await self._exchange(hop, headers, receive_late, only_source=False)

    async def _exchange(self, hop: Hop, headers: Mapping[str, str], receive: Receive, *, only_source: bool) -> Answer:
        route = await self._dialler.route(hop.url)
        seconds = _FIRST_BYTE_SECONDS_MAX if only_source else self._first_byte_seconds(route.origin)
        timeouts = max(seconds, self._read_timeout_seconds), self._read_timeout_seconds
        exchange_on = partial(_Exchange, hop, headers, receive, route=route, idle=self._idle, timeouts=timeouts)
        if (connection := self._idle.take(route)) is not None:
            # Upstream may close an idle connection at any time. A GET is safe to repeat (RFC 9110, section 9.2.2).
            with contextlib.suppress(_Unanswered):
                return await self._in_thread(exchange_on(connection=connection, was_idle=True), route.origin, seconds)
        try:
            connection = await self._dialler.dial(route, tunnel_seconds=timeouts[0])
        except CONNECTION_ERRORS as error:
            raise route.failed(error) from error
        try:
            return await self._in_thread(exchange_on(connection=connection, was_idle=False), route.origin, seconds)
        except _Unanswered as unanswered:
            raise route.failed(unanswered.error) from unanswered.error

    async def _in_thread(self, exchange: "_Exchange", origin: Origin, first_byte_seconds: float) -> Answer:
        running = exchange.start(self._executor)
        try:
            await _wait_for(running)
        except asyncio.CancelledError:
            if not running.cancel():
                exchange.abort()
                await _wait_for(running)
                running.exception()
            raise
        try:
            return running.result()
        except _Unanswered as unanswered:
            if isinstance(unanswered.error, TimeoutError):
                now = time.monotonic()
                self._slow = {one: slow for one, slow in self._slow.items() if slow[1] > now}
                self._slow[origin] = min(2 * first_byte_seconds, _FIRST_BYTE_SECONDS_MAX), now + _SLOW_SECONDS
            raise

    def _first_byte_seconds(self, origin: Origin) -> float:
        """How long to wait for a response of `origin`."""
        seconds, until = self._slow.get(origin, (0.0, 0.0))
        return seconds if time.monotonic() < until else self._read_timeout_seconds


async def _wait_for(running: Future[Answer]) -> None:
    """Wait for a thread without cancelling it. `asyncio.wrap_future` would need three futures and as many turns of the event loop."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()

    def set_done() -> None:
        if not done.done():
            done.set_result(None)

    def on_done(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            loop.call_soon_threadsafe(set_done)

    running.add_done_callback(on_done)
    await done


class _Unanswered(Exception):
    """The connection failed before the head of a response, with `error`."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class _Exchange:
    """One request and its response, in a thread. It owns `connection`, and closes it or puts it into `idle`.

    `timeouts`: how many seconds to wait for the response, and between two bytes after that.
    """

    def __init__(
        self,
        hop: Hop,
        headers: Mapping[str, str],
        receive: Receive,
        *,
        route: Route,
        connection: Connection,
        was_idle: bool,
        idle: IdleConnections,
        timeouts: tuple[float, float],
    ) -> None:
        self._target = route.target(hop.url)
        self._headers = {"Host": hop.url.netloc, **headers, **route.proxy_headers()}
        if hop.authorization is not None:
            self._headers["Authorization"] = hop.authorization
        self._receive = receive
        self._route = route
        self._connection = connection
        self._was_idle = was_idle
        self._idle = idle
        self._timeouts = timeouts
        self._lock = threading.Lock()
        self._is_aborted = self._is_released = False

    def start(self, executor: Executor) -> Future[Answer]:
        """Run in a thread of `executor`, when one is free."""

        def release_if_cancelled(running: Future[Answer]) -> None:
            if running.cancelled():
                self._release(reusable=False)

        running = executor.submit(self._run)
        running.add_done_callback(release_if_cancelled)
        return running

    def abort(self) -> None:
        """Wake the thread by shutting down its socket. Called from the event loop."""
        with self._lock:
            self._is_aborted = True
            if not self._is_released:
                # Not `SSLSocket.shutdown`: it drops the TLS state first, and the thread would then read buffered ciphertext as the body.
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(socket_of(self._connection.wire), socket.SHUT_RDWR)

    def _run(self) -> Answer:
        response = None
        try:
            response = self._request()
            answer = Answer(response.status, response.headers)
            if response.status in (200, 206):
                self._receive(answer, response)
            else:
                _drain(response)
            return answer
        finally:
            self._release(reusable=response is not None and response.is_reusable)

    def _request(self) -> Response:
        wire = self._connection.wire
        try:
            with self._connection.noticing_rejection():
                # A 408 that upstream has sent meanwhile would be mistaken for the response.
                if self._was_idle and not is_quiet(wire):
                    raise ConnectionResetError("closed between two requests")
                wire.settimeout(self._timeouts[0])
                response = ask(wire, "GET", self._target, self._headers)
                wire.settimeout(self._timeouts[1])
            self._route.check_status(response.status)
        except CONNECTION_ERRORS as error:
            raise _Unanswered(error) from error
        self._connection.has_answered = True
        return response

    def _release(self, *, reusable: bool) -> None:
        with self._lock:
            self._is_released = True
            if self._is_aborted or not reusable:
                self._connection.close()
                return
        self._idle.put(self._route, self._connection)


def _drain(response: Response) -> None:
    """Read a short unneeded body, so that its connection can be kept."""
    if response.length is not None and response.length <= _DRAIN_BYTES_MAX:
        with contextlib.suppress(*CONNECTION_ERRORS):
            response.read(response.length)
