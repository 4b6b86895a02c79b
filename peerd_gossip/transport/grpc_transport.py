"""Sends and receives messages over gRPC: usually one stream with each peer, kept open while it is used.

Each peer has its own send queue, limited in bytes, so a peer that reads slowly delays no other. Messages that do not
fit are dropped and counted; replication repairs the loss. Either side can open the stream, and both sides then use it.
"""

import asyncio
import logging
import math
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Protocol

import grpc
import grpc.aio
from cachetools import TTLCache

from peerd_gossip._tasks import OwnedTasks, owned_tasks, sleep_until_set
from peerd_gossip.errors import GossipUnavailable, MessageRefused, PeerUnavailable
from peerd_gossip.formats import EXCHANGE, GREET, SERVICE, MemberId, tls_name
from peerd_gossip.member import Member
from peerd_gossip.replication.messages import (
    FRAME_BYTES_MAX,
    Greeting,
    Hello,
    Message,
    Roster,
    decode_frame,
    decode_greeting,
    decode_roster,
    encode_frame,
    encode_greeting,
    encode_roster,
)
from peerd_gossip.transport.channels import CONNECT_S, Channels
from peerd_gossip.transport.outages import Outages
from peerd_gossip.transport.tls import TlsErrors, TlsFiles, failure_of, server_credentials

log = logging.getLogger(__name__)

HELLO_S = 5.0
REOPEN_S = 1.0
CALLS_MAX = 1024  # concurrent calls to the listener
# Per certificate. A member needs two calls, and each call may hold a frame and a send queue in memory.
MEMBER_CALLS_MAX = 8
CONNECTIONS_MAX = 1024  # to the listener, also before TLS; only some dozens of members talk to one node at a time
LINK_IDLE_S = 60.0
QUEUE_BYTES_MAX = 4 << 20  # for one peer
STOP_S = 0.5
SWEEP_S = 30.0
REFUSALS_MAX = 100  # on one stream, before it is closed

type _Stream = grpc.aio.ServicerContext | grpc.aio.StreamStreamCall
_STREAM_ERRORS = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)

_OPTIONS = [
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    ("grpc.keepalive_time_ms", 120_000),  # each ping wakes a thread or two on both sides
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.enable_http_proxy", 0),  # never connect to members through a proxy
]
_SERVER_OPTIONS = [
    *_OPTIONS,
    ("grpc.so_reuseport", 0),  # a port in use is an error
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    ("grpc.max_concurrent_streams", 64),
    ("grpc.max_allowed_incoming_connections", CONNECTIONS_MAX),
    ("grpc.server_handshake_timeout_ms", round(CONNECT_S * 1000)),
    ("grpc.max_connection_idle_ms", 120_000),  # without a call; members close theirs earlier
    ("grpc.http2.bdp_probe", 0),  # Otherwise gRPC would buffer megabytes for each call that is not being read.
]


class MessageHandler(Protocol):
    """Receives what other nodes send. Its methods are called on the event loop."""

    def on_message(self, message: Message, sender: MemberId) -> None:
        """Handle a message from a member. The member has sent a Hello, and with TLS its certificate is verified."""

    def on_greeting(self, greeting: Greeting) -> Roster:
        """Handle a greeting, and return the known members as the answer. The first entry is this node itself."""

    def on_hello(self, member: Member) -> None:
        """Handle the Hello of a member that has opened a stream."""


@dataclass(slots=True)
class TransportCounters:
    """The traffic and losses since the start. Bytes are payload only, without the overhead of HTTP/2 and TLS."""

    bytes_sent: int = 0
    bytes_received: int = 0
    frames_dropped: int = 0
    refused: Counter[str] = field(default_factory=Counter)  # by reason


class Link:
    """The queue of encoded messages (frames) for one peer. The event `drained` is set when all frames are sent."""

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._bytes = 0
        self._filled = asyncio.Event()
        self.drained = asyncio.Event()
        self.drained.set()
        self._closed = False
        self.used_at = time.monotonic()

    def put(self, frame: bytes) -> bool:
        """Queue a frame and return True, or return False if the queue is full."""
        if self._bytes + len(frame) > QUEUE_BYTES_MAX:
            return False
        self._frames.append(frame)
        self._bytes += len(frame)
        self._filled.set()
        self.drained.clear()
        self.used_at = time.monotonic()
        return True

    def close(self) -> None:
        """End the stream after the queued frames are sent."""
        self._closed = True
        self._filled.set()

    async def get(self) -> bytes | None:
        """Wait for the next frame and return it. Return None once the link is closed and empty.

        A call also tells the link that the previous frame has been sent.
        """
        while not self._frames:
            self.drained.set()
            if self._closed:
                return None
            self._filled.clear()
            await self._filled.wait()
        frame = self._frames.popleft()
        self._bytes -= len(frame)
        return frame


class GrpcTransport:
    """The gossip listener of a node, and its streams with other nodes."""

    def __init__(self, handler: MessageHandler, tls: TlsFiles | None) -> None:
        self.counters = TransportCounters()
        self._handler = handler
        self._tls = tls
        self._hello = b""
        self._me: Member | None = None
        self._tasks: OwnedTasks | None = None
        self._links: dict[MemberId, Link] = {}
        self._serving: set[Link] = set()  # streams opened by other nodes
        self._clients: dict[MemberId, asyncio.Task[None]] = {}  # streams opened by this node
        self._ended: TTLCache[MemberId, None] = TTLCache(math.inf, REOPEN_S)  # streams not to reopen yet
        self._calls: Counter[frozenset[bytes]] = Counter()  # in progress, by the names in the caller's certificate
        self._channels = Channels(tls, _OPTIONS)
        self._tls_errors = TlsErrors()
        self._outages = Outages()
        self._channel_failed = asyncio.Event()
        self._encoded: tuple[Message | None, bytes] = (None, b"")

    @asynccontextmanager
    async def running(self, bind: str, named: Callable[[int], Member]) -> AsyncIterator[None]:
        """Listen at `bind` within this block. `named` is called with the bound port, and returns this node's member.

        Raises GossipUnavailable if the address cannot be bound or the certificates cannot be used.
        """
        server = grpc.aio.server(options=_SERVER_OPTIONS, maximum_concurrent_rpcs=CALLS_MAX)
        # The handlers receive requests as bytes, because messages.py parses them and reports errors.
        handlers = {
            "Exchange": grpc.stream_stream_rpc_method_handler(self._counted(self._serve_exchange)),
            # On the wire, this equals a unary call. But gRPC would read a unary call's request before `_counted` can
            # limit the call.
            "Greet": grpc.stream_unary_rpc_method_handler(self._counted(self._serve_greet)),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        self._me = named(self._bind(server, bind))
        self._hello = encode_frame(Hello(self._me))
        await server.start()
        try:
            async with owned_tasks() as tasks:
                self._tasks = tasks
                tasks.start(self._sweep(), name="gossip channels")
                try:
                    yield
                finally:
                    self._tasks = None
                    for link in self._serving:
                        link.close()
        finally:
            await server.stop(grace=STOP_S)  # streams were closed above, so there is nothing to wait for
            await self._channels.close()

    def send(self, member: Member, message: Message) -> bool:
        """Queue a message for a member, and return whether it was queued.

        The message is dropped if the queue is full, or if no stream to the member can be opened now. For example, a
        stream that has ended is not reopened for REOPEN_S seconds. A queued message is still lost if the member turns
        out to be unreachable.
        """
        link = self._links.get(member.id) or self._open(member)
        if link is None or not link.put(self._encode(message)):
            self.counters.frames_dropped += 1
            return False
        return True

    def disconnect(self, member: MemberId) -> None:
        """Cancel the stream that this node has opened to the member.

        If that stream has already ended, a new one may be opened at once, instead of after REOPEN_S.
        """
        self._ended.pop(member, None)
        client = self._clients.get(member)
        if client is not None:
            client.cancel()

    def expect_silence(self, member: Member) -> None:
        """Log no warnings about this member's address: the member has left, so nothing answers there."""
        self._outages.suppress(member.gossip_addr)

    async def finish(self) -> None:
        """Close the streams, and wait until their queued messages are sent. Messages on a broken stream are lost.

        This has no timeout, so the caller must set one.
        """
        links = {*self._links.values(), *self._serving}
        for link in links:
            link.close()
        if self._clients:
            await asyncio.wait(list(self._clients.values()))
        for link in links:
            await link.drained.wait()

    async def greet(self, address: str, name: str | None, *, leaving: bool = False, timeout_s: float) -> Roster:
        """Greet the node at `address`, and return the members that it knows. See `Greeter.greet` for the errors."""
        if self._me is None:
            raise GossipUnavailable("cannot greet other nodes before the gossip listener has started")
        greeting = encode_greeting(Greeting(self._me, leaving))
        try:
            answer = await self._channels.to(address, name).unary_unary(GREET)(greeting, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            self._failed(address, name, error)
            raise PeerUnavailable(f"{name or 'a node'} at {address}: {error.code().name}, {error.details()}") from error
        except GossipUnavailable as error:  # our certificates are being replaced
            raise PeerUnavailable(f"{name or 'a node'} at {address} cannot be greeted: {error}") from error
        self._answered(address)
        self.counters.bytes_sent += len(greeting)
        self.counters.bytes_received += len(answer)
        return decode_roster(answer)

    # Streams opened by this node

    def _open(self, member: Member) -> Link | None:
        """Open a stream to a member and return its send queue, or return None if no stream can be opened now."""
        if self._tasks is None or member.id in self._ended:
            return None
        try:
            # Start the call here, not in the task. Another call on this channel may fail before the task starts, and
            # the channel would then be closed.
            call = self._channels.to(member.gossip_addr, member.name).stream_stream(EXCHANGE)()
        except GossipUnavailable as error:  # our certificates are being replaced
            log.info("cannot open a gossip stream to %s yet: %s", member.name, error)
            return None
        link = self._links[member.id] = Link()
        client = self._tasks.start(self._run_client(member, link, call), name=f"gossip with {member.name}")
        # Clean up in a callback, because a task runs none of its code if it is cancelled before it starts.
        client.add_done_callback(lambda _: self._client_ended(member.id, link, call))
        self._clients[member.id] = client
        return link

    def _client_ended(self, member: MemberId, link: Link, call: grpc.aio.StreamStreamCall) -> None:
        call.cancel()
        self._ended[member] = None
        self._clients.pop(member, None)
        self._unlink(member, link)

    async def _run_client(self, member: Member, link: Link, call: grpc.aio.StreamStreamCall) -> None:
        try:
            await call.write(self._hello)
            async with asyncio.timeout(HELLO_S):
                first = await call.read()
            self._answered(member.gossip_addr)
            if first is not grpc.aio.EOF and decode_frame(first) == Hello(member):
                await self._run_stream(call, link, member.id, idle_s=LINK_IDLE_S)
            else:
                log.info("%s no longer belongs to %s, incarnation %d", member.gossip_addr, member.name, member.life)
        except (*_STREAM_ERRORS, TimeoutError) as error:
            log.debug("no gossip stream with %s: %r", member.name, error)
            self._failed(member.gossip_addr, member.name, error)
        except MessageRefused as refusal:
            self.counters.refused[refusal.reason] += 1
        except Exception:  # a bug here must not close the streams with all other nodes
            log.exception("the gossip stream with %s failed", member.name)

    def _unlink(self, member: MemberId, link: Link) -> None:
        if self._links.get(member) is link:
            del self._links[member]

    def _answered(self, address: str) -> None:
        self._tls_errors.answered(address)
        self._outages.answered(address)

    def _failed(self, address: str, name: str | None, error: Exception) -> None:
        if self._tls is not None and self._tls_errors.failed(address, name, error):
            self._outages.suppress(address)
        else:
            self._outages.failed(address, failure_of(error), name=name or "a node")
        if self._channels.failed(address, name, error):
            self._channel_failed.set()

    async def _sweep(self) -> None:
        """Close channels that are no longer needed; they are reopened on demand."""
        while True:
            self._channel_failed.clear()
            await sleep_until_set(self._channel_failed, SWEEP_S)
            await self._channels.sweep()

    # Calls from other nodes

    def _bind(self, server: grpc.aio.Server, bind: str) -> int:
        try:
            if self._tls is None:
                return int(server.add_insecure_port(bind))
            return int(server.add_secure_port(bind, server_credentials(self._tls)))
        except (RuntimeError, ValueError) as error:
            raise GossipUnavailable(f"cannot open the gossip listener at {bind}: {error}") from error

    def _counted(
        self, serve: Callable[[bytes, grpc.aio.ServicerContext], Awaitable[bytes | None]]
    ) -> Callable[[object, grpc.aio.ServicerContext], Awaitable[bytes | None]]:
        """Return a gRPC handler that limits each member's concurrent calls, and passes the first message to `serve`."""

        async def handler(_: object, context: grpc.aio.ServicerContext) -> bytes | None:
            caller = _certified_names(context)
            if self._tls is not None and self._calls[caller] >= MEMBER_CALLS_MAX:
                await context.abort(
                    grpc.StatusCode.RESOURCE_EXHAUSTED, f"more than {MEMBER_CALLS_MAX} calls with one certificate"
                )
            self._calls[caller] += 1
            try:
                return await serve(await self._first_message(context), context)
            except MessageRefused as refusal:
                self.counters.refused[refusal.reason] += 1
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(refusal))
                raise  # Not reached, because `abort` raises.
            finally:
                self._calls[caller] -= 1
                if not self._calls[caller]:
                    del self._calls[caller]

        return handler

    async def _first_message(self, context: grpc.aio.ServicerContext) -> bytes:
        try:
            async with asyncio.timeout(HELLO_S):
                first: bytes = await context.read()
        except TimeoutError:
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, f"no Hello or greeting within {HELLO_S} s")
        if first is grpc.aio.EOF:
            raise MessageRefused("malformed", "the call ended without a Hello or greeting")
        self.counters.bytes_received += len(first)
        return first

    async def _serve_greet(self, request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        greeting = decode_greeting(request)
        self._check_name(greeting.member, context)
        answer = encode_roster(self._handler.on_greeting(greeting))
        self.counters.bytes_sent += len(answer)
        return answer

    async def _serve_exchange(self, first: bytes, context: grpc.aio.ServicerContext) -> None:
        hello = decode_frame(first)
        if not isinstance(hello, Hello):
            raise MessageRefused("protocol", "the stream does not begin with a Hello")
        member = hello.member
        self._check_name(member, context)
        await context.write(self._hello)
        self._handler.on_hello(member)
        link = Link()
        self._links.setdefault(member.id, link)
        self._serving.add(link)
        try:
            await self._run_stream(context, link, member.id, idle_s=None)
        finally:
            self._serving.discard(link)
            self._unlink(member.id, link)

    def _check_name(self, member: Member, context: grpc.aio.ServicerContext) -> None:
        if self._tls is not None and tls_name(member.name).encode() not in _certified_names(context):
            raise MessageRefused("impostor", f"the certificate does not belong to {tls_name(member.name)}")

    # Both sides

    async def _run_stream(self, call: _Stream, link: Link, sender: MemberId, idle_s: float | None) -> None:
        """Read from the stream and write to it, until either direction ends.

        `idle_s` is the time in seconds after which an unused stream is closed, or None for no limit.
        """
        async with asyncio.TaskGroup() as tasks:
            reader = tasks.create_task(self._read(call, link, sender))
            writer = tasks.create_task(self._write(call, link, idle_s))
            await asyncio.wait((reader, writer), return_when=asyncio.FIRST_COMPLETED)
            if not reader.done() and isinstance(call, grpc.aio.StreamStreamCall):
                # Cancelling the call now would discard frames that were written but not sent. The other side ends the
                # call when it has read all.
                await call.done_writing()
                await asyncio.wait((reader,), timeout=STOP_S)
            reader.cancel()
            writer.cancel()

    async def _read(self, call: _Stream, link: Link, sender: MemberId) -> None:
        refusals = 0
        while refusals < REFUSALS_MAX:
            try:
                frame = await call.read()
            except _STREAM_ERRORS:
                return
            if frame is grpc.aio.EOF:
                return
            link.used_at = time.monotonic()
            if (refusal := self._receive(frame, sender)) is not None:
                if refusals == 0:  # one line for a stream, so that a flood of bad messages does not flood the log
                    log.warning(
                        "refused a message from member %016x (%s); further ones are only counted", sender, refusal
                    )
                refusals += 1
            del frame  # The frame may be large, and the next frame may take long to arrive.

    def _receive(self, frame: bytes, sender: MemberId) -> MessageRefused | None:
        """Decode a frame and pass it to the handler. Return the error if the frame is refused, and otherwise None."""
        self.counters.bytes_received += len(frame)
        try:
            message = decode_frame(frame)
            if isinstance(message, Hello):
                raise MessageRefused("protocol", "a second Hello")
        except MessageRefused as refusal:
            self.counters.refused[refusal.reason] += 1
            return refusal
        self._handler.on_message(message, sender)
        return None

    async def _write(self, call: _Stream, link: Link, idle_s: float | None) -> None:
        while True:
            try:
                async with asyncio.timeout(idle_s):
                    frame = await link.get()
            except TimeoutError:
                if idle_s is not None and time.monotonic() - link.used_at > idle_s:
                    return
                continue
            if frame is None:
                return
            try:
                await call.write(frame)
            except _STREAM_ERRORS:
                return
            self.counters.bytes_sent += len(frame)

    def _encode(self, message: Message) -> bytes:
        """Return the encoded message. The last result is reused, because one message often goes to several peers."""
        if self._encoded[0] is not message:
            self._encoded = (message, encode_frame(message))
        return self._encoded[1]


def _certified_names(context: grpc.aio.ServicerContext) -> frozenset[bytes]:
    """Return the names and addresses in the caller's certificate, which gRPC has verified."""
    return frozenset(context.auth_context().get("x509_subject_alternative_name", ()))
