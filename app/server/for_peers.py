"""The listener for other nodes: the subset of HTTP/1.1 that they use, with mutual TLS if there are certificates.

Tasks on the event loop read requests and send small responses. A slice of a file is read, encrypted and sent by a
thread, which blocks until it is done; the application limits how many slices are sent at once. An idle connection has
neither a task nor a thread. Nodes do not pipeline requests, and all responses have a `Content-Length`.
"""

import asyncio
import logging
import math
import select
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

import httptools

from app.cache.open_file import Slice
from app.concurrency.response_outcome import ClientLeft, ClientStalled
from app.server import limits
from app.server.certificates import Certificates
from app.server.listener import Listener
from app.server.messages import CLIENT_NAMES, SLICE, App, BodyBrokenOff, Message, RequestRefused, encode_headers
from app.server.rejections import Rejections, names_in, reason_of

log = logging.getLogger(__name__)


HANDSHAKE_SECONDS = 30.0
"""The timeout of a TLS handshake. A peer usually needs some milliseconds, but nodes that are starved of CPU time need
many seconds. If the listener hung up on them, they would count this node as failed, and repeat the handshake's work."""

HANDSHAKES_MAX = 1024
"""The maximum number of TLS handshakes in progress; a further handshake aborts the oldest. Without a limit, any host
could fill the listener with unfinished handshakes. The limit is high because a thousand nodes may connect at once."""

HANDSHAKE_THREADS = 2
"""The number of threads that compute TLS handshakes, so that requests are not delayed when many nodes connect at once.
These threads never wait for a peer."""

ACCEPTED_AT_ONCE = 8
"""The maximum number of connections that are accepted in one iteration of the event loop. One would be too few: on an
overloaded node, an iteration can take a second, during which many nodes connect."""

REQUEST_BYTES_MAX = 2 << 20
"""The maximum size of a request including its body, which is read into memory before the application runs. A larger
request gets status 413. The requests that nodes send each other, for example to preheat images, have at most 1 MiB."""

TAKE_BYTES = 256 << 10
TAKE_SECONDS = 10.0
"""A peer is disconnected if sending TAKE_BYTES to it takes longer than this many seconds. The peer may be dead, and the
upload keeps other peers waiting. A whole chunk has no timeout, because it can take far longer on a saturated link.

The socket's buffers empty in bursts, so only a peer that receives `2 * TAKE_BYTES` in this time is sure to stay
connected.
"""

_RECORD_BYTES = 16 << 10
"""The maximum size of a TLS record (RFC 8446, section 5.1), and therefore of one read."""


@asynccontextmanager
async def serve_peers(
    name: str, bound: socket.socket, app: App, *, tls: Certificates | None, drain_seconds: float
) -> AsyncIterator[Listener]:
    """Serve `app` on the socket `bound`. At the end of the block, responses have `drain_seconds` to finish."""
    most = limits.CONNECTIONS_MAX if tls is None else limits.PEER_CONNECTIONS_MAX
    listener = Listener(name, bound, most, drain_seconds=drain_seconds)
    bound.setblocking(False)
    bound.listen(listener.most)
    bound.setsockopt(socket.SOL_TCP, socket.TCP_NODELAY, 1)
    with (
        ThreadPoolExecutor(listener.most, "sending") as sending,  # It starts a thread only if all others are busy.
        ThreadPoolExecutor(HANDSHAKE_THREADS, "handshakes") as shaking,
    ):
        server = _PeerServer(listener, app, tls, sending, shaking)
        async with listener.running(server.accept(bound), stop=server.stopped.set):
            yield listener


@dataclass
class _PeerServer:
    listener: Listener
    app: App
    tls: Certificates | None
    sending: ThreadPoolExecutor
    shaking: ThreadPoolExecutor
    stopped: asyncio.Event = field(default_factory=asyncio.Event)
    rejections: Rejections = field(default_factory=Rejections)
    handshakes: dict[_PeerConnection, None] = field(default_factory=dict)

    async def accept(self, bound: socket.socket) -> None:
        loop = asyncio.get_running_loop()

        def listen() -> None:
            if not self.stopped.is_set():
                loop.add_reader(bound.fileno(), accept_some)

        def accept_some() -> None:
            try:
                for _ in range(ACCEPTED_AT_ONCE):
                    _PeerConnection(self, bound.accept()[0])
            except BlockingIOError, ConnectionError, ssl.SSLError:
                pass  # The client has disconnected, or the next peerd process has accepted the connection.
            except OSError as error:  # Too many open files. The event loop would call this continuously.
                self.rejections.add(str(error))
                loop.remove_reader(bound.fileno())
                loop.call_later(0.1, listen)

        with bound:
            listen()
            try:
                await self.stopped.wait()
            finally:
                loop.remove_reader(bound.fileno())


class _RequestParser:
    """Parses one request. httptools calls the methods that begin with `on`."""

    def __init__(self) -> None:
        self.target = b""
        self.body = bytearray()
        self.headers: list[tuple[bytes, bytes]] = []
        self.has_headers = self.is_complete = self.keeps_alive = False
        self.method = ""
        self.parser: Any = httptools.HttpRequestParser(self)

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise ValueError("a pipelined request")

    def on_url(self, part: bytes) -> None:
        self.target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.has_headers:
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.has_headers = True
        self.method = self.parser.get_method().decode()
        self.keeps_alive = self.parser.get_http_version() == "1.1" and self.parser.should_keep_alive()

    def on_body(self, part: bytes) -> None:
        self.body += part

    def on_message_complete(self) -> None:
        self.is_complete = True

    async def receive(self) -> Message:
        return {"type": "http.request", "body": bytes(self.body)}


class _PeerConnection:
    """The connection of a peer. It implements `listener.AcceptedConnection`.

    Only the connection's own task closes the socket. To end the connection, other code calls `shutdown` on the socket.
    That call interrupts any thread that is sending. It also makes the socket readable, which wakes the task.
    """

    def __init__(self, server: _PeerServer, wire: socket.socket) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._idle_from = self._loop.time() + limits.FIRST_REQUEST_SECONDS
        self._is_aborted = False
        self._header_block = b""  # Sent together with the first bytes of the body.
        self._request: _RequestParser | None = None
        self._scope: dict[str, Any] = {"type": "http", "scheme": "http", "http_version": "1.1", "root_path": ""}
        wire.setblocking(False)
        if server.tls is not None:
            with wire:
                wire = server.tls.server().wrap_socket(wire, server_side=True, do_handshake_on_connect=False)
        self._wire = wire
        self._job: Future[Any] | None = None
        self._task: asyncio.Task[None]
        if isinstance(wire, ssl.SSLSocket):
            self._task = self._loop.create_task(self._run(self._shake_hands(wire)))
        else:
            self._wait_for_request(limits.REQUEST_SECONDS)
        if not server.listener.admits(self):
            self.abort()

    @property
    def is_idle(self) -> bool:
        return not self._is_aborted and self._loop.time() >= self._idle_from

    def abort(self) -> None:
        self._server.handshakes.pop(self, None)
        self._shut_down()
        if self._request is not None:
            self._task.cancel()

    def _shut_down(self) -> None:
        self._is_aborted = True
        with suppress(OSError):  # SSLSocket.shutdown would discard the TLS state, and a thread would send plain text.
            socket.socket.shutdown(self._wire, socket.SHUT_RDWR)

    def _close(self, *_: object) -> None:
        with self._wire, suppress(OSError):  # With unread data, closing would reset the connection.
            socket.socket.recv(self._wire, 2 * limits.HEADER_BYTES_MAX)

    def _wait_for_request(self, seconds: float) -> None:
        """Start a task to serve the next request when it arrives. Abort the connection if none comes in `seconds`."""

        def wake() -> None:
            limit.cancel()
            self._loop.remove_reader(self._wire.fileno())
            self._task = self._loop.create_task(self._run(self._respond()))

        limit = self._loop.call_later(seconds, self.abort)
        self._loop.add_reader(self._wire.fileno(), wake)

    async def _run(self, step: Awaitable[float | None]) -> None:
        """Run a handshake or a response, and then wait for the next request or close the connection.

        `step` returns how many seconds to wait for the next request, or None to close the connection.
        """
        seconds = None
        try:
            seconds = await step
        except (OSError, ClientLeft, BodyBrokenOff) as reason:
            log.debug("connection of another node closed: %r", reason)
        except Exception:
            log.exception("connection of another node closed because of a defect")
        finally:
            if seconds is not None and not self._is_aborted:
                self._wait_for_request(seconds)
            else:
                self._server.listener.closed(self)
                if self._job is None:
                    self._close()
                else:  # The job's thread may still use the socket.
                    self._job.add_done_callback(self._close)
                    self._job = None  # The job's error refers to this object, and that cycle would keep the file open.

    async def _shake_hands(self, wire: ssl.SSLSocket) -> float:
        """Run the TLS handshake, and return how many seconds to wait for the first request."""
        handshakes = self._server.handshakes
        if len(handshakes) >= max(1, min(HANDSHAKES_MAX, self._server.listener.most // 2)):
            next(iter(handshakes)).abort()
        handshakes[self] = None
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                writes: bool | None = False
                while writes is not None:
                    await self._ready(writes=writes)
                    writes = await self._in_thread(self._server.shaking, self._continue_handshake, wire)
        except OSError as error:
            if reason := reason_of(error):
                self._server.rejections.add(reason)
            raise
        finally:
            handshakes.pop(self, None)
        self._scope |= {"scheme": "https", CLIENT_NAMES: names_in(wire.getpeercert())}
        return limits.REQUEST_SECONDS

    def _continue_handshake(self, wire: ssl.SSLSocket) -> bool | None:
        """Advance the TLS handshake as far as possible without waiting for the peer.

        Return None if the handshake is complete, True if it must wait to write, and False if it must wait to read.
        """
        if self._is_aborted:  # Otherwise the queue could grow beyond HANDSHAKES_MAX.
            raise ClientLeft("the handshake was aborted")
        try:
            wire.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            return isinstance(error, ssl.SSLWantWriteError)
        return None

    async def _respond(self) -> float | None:
        """Serve one request. Return how many seconds to wait for the next request, or None to close the connection."""
        try:
            request = await self._read_request()
        except RequestRefused as refusal:
            await self._write(refusal.response)
        else:
            raw_path, _, query = request.target.partition(b"?")
            scope = self._scope | {"method": request.method, "headers": request.headers, "query_string": query}
            scope |= {"raw_path": raw_path, "path": unquote(raw_path.decode("latin-1"))}
            self._request = request
            self._idle_from = math.inf
            try:
                await self._server.app(scope, request.receive, self._send)
            finally:
                self._request = None
                self._idle_from = 0.0
            self._server.listener.holds(self, 0)
            if request.keeps_alive and not self._server.listener.is_closing:
                return limits.KEEP_ALIVE_SECONDS
        # Closing while the client sends would reset the connection, and it could lose the response.
        socket.socket.shutdown(self._wire, socket.SHUT_WR)
        async with asyncio.timeout(limits.REQUEST_SECONDS):
            while await self._when_possible(lambda: socket.socket.recv(self._wire, _RECORD_BYTES)):  # noqa: ASYNC110
                await asyncio.sleep(0)
        return None

    async def _read_request(self) -> _RequestParser:
        """Read one request with its whole body, and return it.

        Raises:
            RequestRefused: the request is invalid or too large, or the listener has no memory left for it.
            ClientLeft, OSError: the connection has closed or failed, or the request has not arrived in time.
        """
        request = _RequestParser()
        received = 0
        self._idle_from = self._loop.time() + limits.FIRST_REQUEST_SECONDS
        try:
            async with asyncio.timeout(limits.REQUEST_SECONDS):
                while not request.is_complete:
                    data = await self._when_possible(lambda: self._wire.recv(_RECORD_BYTES))
                    if not data or self._is_aborted:
                        raise ClientLeft("the connection is closed")
                    request.parser.feed_data(data)
                    received += len(data)
                    if received > (REQUEST_BYTES_MAX if request.has_headers else limits.HEADER_BYTES_MAX):
                        raise RequestRefused(413 if request.has_headers else 431, "the request is too large")
                    objects = len(request.headers) * limits.HEADER_OBJECTS_BYTES
                    self._server.listener.holds(self, received + objects + len(request.body))  # The body is copied.
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if not request.is_complete:
                raise RequestRefused(400, "invalid HTTP request") from error
            request.keeps_alive = False  # The data after the complete request gets no response.
        finally:
            del request.parser  # The parser refers to the request, which would be a reference cycle.
        return request

    async def _send(self, message: Message) -> None:
        """Send an ASGI message of the application to the peer.

        Raises:
            ClientLeft: the connection has failed, or the peer receives too slowly.
            BodyBrokenOff: the file of a slice cannot be read.
        """
        if message["type"] == "http.response.start":
            closing = [(b"connection", b"close")] if self._server.listener.is_closing else []
            self._header_block = encode_headers(message["status"], [*message.get("headers", ()), *closing])
            return
        header_block = self._header_block
        self._header_block = b""
        try:
            if self._request is not None and self._request.method == "HEAD":
                await self._write(header_block)
            elif message["type"] == SLICE and message["slice"].count:
                await self._in_thread(self._server.sending, _send_file, self._wire, header_block, message["slice"])
                message["sent"](message["slice"].count)
            else:
                await self._write(header_block + message.get("body", b""))
        except TimeoutError as error:
            raise ClientStalled(f"the node took less than {TAKE_BYTES} bytes in {TAKE_SECONDS:.0f} s") from error
        except OSError as error:
            raise ClientLeft(f"the connection broke: {error}") from error

    async def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            async with asyncio.timeout(TAKE_SECONDS):
                sent = await self._when_possible(lambda: self._wire.send(rest[:TAKE_BYTES]), writes=True)  # noqa: B023
            rest = rest[sent:]

    async def _in_thread[T](self, threads: ThreadPoolExecutor, call: Callable[..., T], *arguments: object) -> T:
        """Run a call that uses the socket in a thread. After an error or a cancellation, shut the socket down."""
        # `submit` may fail after it has queued the call. This placeholder then never completes, so the socket is closed
        # only when its last reference goes. If it were closed sooner, its descriptor could belong to a cached file by
        # the time the thread writes to it.
        self._job = Future()
        try:
            self._job = threads.submit(call, *arguments)
            result: T = await asyncio.wrap_future(self._job)
        except BaseException:
            self._shut_down()  # Stop the thread's sending before the application lets the file change.
            raise
        self._job = None
        return result

    async def _when_possible[T](self, call: Callable[[], T], *, writes: bool = False) -> T:
        """Return the result of a non-blocking socket call. While it would block, wait for the socket and repeat it."""
        while True:
            try:
                return call()
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                is_full = writes if isinstance(error, BlockingIOError) else isinstance(error, ssl.SSLWantWriteError)
            await self._ready(writes=is_full)

    async def _ready(self, *, writes: bool) -> None:
        ready = asyncio.Event()
        loop = self._loop
        fd = self._wire.fileno()
        (loop.add_writer if writes else loop.add_reader)(fd, ready.set)
        try:
            await ready.wait()
        finally:
            (loop.remove_writer if writes else loop.remove_reader)(fd)


def _send_file(wire: socket.socket, head: bytes, part: Slice) -> None:
    """Send the header bytes `head`, and then a slice of a file. This call blocks.

    It returns only when the socket has room again, because the application then frees its upload slot. On a slow link,
    a full socket takes long to drain, so more uploads than there are slots would share the link.

    Raises:
        OSError: the connection has failed or timed out.
        BodyBrokenOff: the file is unreadable or too short.
    """
    with suppress(BlockingIOError):  # The node may have given up while its request waited.
        if not socket.socket.recv(wire, 1, socket.MSG_PEEK):
            raise ConnectionAbortedError("the node has closed it")
    wire.settimeout(TAKE_SECONDS)
    offset = part.offset
    stop = part.offset + part.count
    try:
        while offset < stop:
            try:
                data = part.file.view(offset, min(stop - offset, TAKE_BYTES))
            except OSError as error:
                raise BodyBrokenOff(f"the cache's file is unreadable: {error}") from error
            if not data:
                raise BodyBrokenOff("the cache's file is too short")
            wire.sendall(head + data if head else data)
            head = b""
            offset += len(data)
        _wait_for_room(wire)
    finally:
        wire.setblocking(False)


def _wait_for_room(wire: socket.socket) -> None:
    writable = select.poll()
    writable.register(wire, select.POLLOUT)
    if not writable.poll(1000 * TAKE_SECONDS):
        raise TimeoutError("the socket stays full")
