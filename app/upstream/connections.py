"""File transfers in threads, over persistent connections. Each transfer is one blocking request.

This module decides which connections are kept, and for how long, and aborts transfers that are no longer needed. urllib3 provides TLS and proxy
tunnels. Its pools are not used, because they change the request target (`%2b` becomes `%2B`) and resolve host names again. `app.http1` replaces
its responses, which allocate memory for each part of a body.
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

from urllib3.connection import HTTPConnection
from urllib3.util.ssltransport import SSLTransport

from app.content.source import Abandoned
from app.http1 import Response, ask, is_quiet
from app.upstream.connection_limits import ConnectionLimits
from app.upstream.exchange import Answer, Hop
from app.upstream.guard import Guard
from app.upstream.pinned import CONNECTION_ERRORS, Dialler, proxy_headers, reason, request_target, unavailable
from app.upstream.proxies import Proxy, proxy_note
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


Connect = Callable[[], HTTPConnection]
"""Returns an open connection; called in the thread, and may block."""


@dataclass(frozen=True, slots=True)
class _Idle:
    key: tuple[Origin, Proxy | None, Origin | None]
    connection: HTTPConnection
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

    def take(self, origin: Origin, proxy: Proxy | None, referrer: Origin | None = None) -> HTTPConnection | None:
        """Take a connection to `origin` through `proxy`, for the same `referrer` (see `UpstreamUrl`). The server may have closed it meanwhile."""
        with self._lock:
            self._drop_old()
            for index in range(len(self._idle) - 1, -1, -1):
                if self._idle[index].key == (origin, proxy, referrer):
                    return self._idle.pop(index).connection
        return None

    def put(
        self, origin: Origin, proxy: Proxy | None, connection: HTTPConnection, referrer: Origin | None = None
    ) -> None:
        """Keep `connection`, whose last response was read to its end. Closes the oldest ones if there are too many."""
        with self._lock:
            if self._closed:
                connection.close()
                return
            key = origin, proxy, referrer
            self._idle.append(_Idle(key, connection, self._clock()))
            same = [idle for idle in self._idle if idle.key == key]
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
    """Requests whose bodies are transferred in threads."""

    def __init__(self, guard: Guard, dialler: Dialler, executor: Executor, idle: IdleConnections) -> None:
        self._guard = guard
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
        is_slow = self._first_byte_seconds(hop.url.origin) > self._dialler.read_timeout_seconds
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
        proxy = self._guard.proxy_for(hop.url)
        in_thread = partial(self._in_thread, hop, headers, receive, proxy, only_source=only_source)
        idle_connection = self._idle.take(hop.url.origin, proxy, hop.url.referrer)
        if idle_connection is not None:
            # Upstream may close an idle connection at any time. A GET is safe to repeat (RFC 9110, section 9.2.2).
            with contextlib.suppress(_Stale):
                return await in_thread(lambda: _still_open(idle_connection))
        if proxy is not None:
            addresses = [proxy.origin.host]
        else:
            origin, referrer = hop.url.origin, hop.url.referrer
            addresses = [str(one) for one in await self._guard.addresses(origin.host, origin.port, referrer)]
        try:
            return await in_thread(lambda: self._dialler.dial(hop.url, proxy, addresses))
        except _Stale as stale:
            raise unavailable(f"{hop.url.origin} cannot be reached{proxy_note(proxy)}", stale) from stale

    async def _in_thread(
        self,
        hop: Hop,
        headers: Mapping[str, str],
        receive: Receive,
        proxy: Proxy | None,
        connect: Connect,
        *,
        only_source: bool,
    ) -> Answer:
        usual_seconds = self._dialler.read_timeout_seconds
        seconds = _FIRST_BYTE_SECONDS_MAX if only_source else self._first_byte_seconds(hop.url.origin)
        timeouts = None if seconds <= usual_seconds else (seconds, usual_seconds)
        exchange = _Exchange(hop, headers, receive, proxy=proxy, connect=connect, idle=self._idle, timeouts=timeouts)
        running = self._executor.submit(exchange.run)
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
        except _Silent:
            now = time.monotonic()
            self._slow = {origin: slow for origin, slow in self._slow.items() if slow[1] > now}
            self._slow[hop.url.origin] = min(2 * seconds, _FIRST_BYTE_SECONDS_MAX), now + _SLOW_SECONDS
            raise

    def _first_byte_seconds(self, origin: Origin) -> float:
        """How long to wait for a response of `origin`."""
        seconds, until = self._slow.get(origin, (0.0, 0.0))
        return seconds if time.monotonic() < until else self._dialler.read_timeout_seconds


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


class _Stale(Exception):
    """The connection failed before the first byte of a response."""


class _Silent(_Stale):
    """There was no response in time."""


class _Exchange:
    """One request and its response, in a thread of the executor.

    `timeouts`: how many seconds to wait for the response, and between two bytes after that; None for those of the connection.
    """

    def __init__(
        self,
        hop: Hop,
        headers: Mapping[str, str],
        receive: Receive,
        *,
        proxy: Proxy | None,
        connect: Connect,
        idle: IdleConnections,
        timeouts: tuple[float, float] | None,
    ) -> None:
        self._hop = hop
        self._headers = {"Host": hop.url.netloc, **headers, **proxy_headers(hop.url, proxy)}
        if hop.authorization is not None:
            self._headers["Authorization"] = hop.authorization
        self._receive = receive
        self._proxy = proxy
        self._connect = connect
        self._idle = idle
        self._timeouts = timeouts
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._aborted = False

    def run(self) -> Answer:
        connection = self._connected()
        response = None
        try:
            response = self._request(connection)
            answer = Answer(response.status, response.headers)
            if response.status in (200, 206):
                self._receive(answer, response)
            else:
                _drain(response)
            return answer
        finally:
            self._release(connection, reusable=response is not None and response.is_reusable)

    def abort(self) -> None:
        """Wake the thread by shutting down its socket. Called from the event loop."""
        with self._lock:
            self._aborted = True
            if self._socket is not None:
                # Not `SSLSocket.shutdown`: it drops the TLS state first, and the thread would then read buffered ciphertext as the body.
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def _connected(self) -> HTTPConnection:
        try:
            connection = self._connect()
        except CONNECTION_ERRORS as error:
            raise _Stale(reason(error)) from error
        with self._lock:
            if not self._aborted and connection.sock is not None:
                # TLS within TLS (through a proxy) is not a socket.
                self._socket = connection.sock.socket if isinstance(connection.sock, SSLTransport) else connection.sock
                return connection
        connection.close()
        raise Abandoned

    def _request(self, connection: HTTPConnection) -> Response:
        try:
            if self._timeouts is not None:
                connection.sock.settimeout(self._timeouts[0])
            response = ask(connection.sock, "GET", request_target(self._hop.url, self._proxy), self._headers)
            if self._timeouts is not None:
                connection.sock.settimeout(self._timeouts[1])
        except TimeoutError as error:
            raise _Silent(reason(error)) from error
        except CONNECTION_ERRORS as error:
            raise _Stale(reason(error)) from error
        return response

    def _release(self, connection: HTTPConnection, *, reusable: bool) -> None:
        with self._lock:
            self._socket = None
            if self._aborted or not reusable:
                connection.close()
                return
        self._idle.put(self._hop.url.origin, self._proxy, connection, self._hop.url.referrer)


def _still_open(idle_connection: HTTPConnection) -> HTTPConnection:
    """Raise _Stale if upstream has closed the connection or sent unexpected data: a 408 would be mistaken for the next response.

    Called in the thread, so that the system call does not block the event loop.
    """
    if idle_connection.sock is None or not is_quiet(idle_connection.sock):
        idle_connection.close()
        raise _Stale("closed between two requests")
    return idle_connection


def _drain(response: Response) -> None:
    """Read a short unneeded body, so that its connection can be kept."""
    if response.length is not None and response.length <= _DRAIN_BYTES_MAX:
        with contextlib.suppress(*CONNECTION_ERRORS):
            response.read(response.length)
