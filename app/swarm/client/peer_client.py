"""Sends the requests of the peer protocol, over persistent connections, normally with mutual TLS.

Each request blocks a thread. This module validates the responses; `app.swarm.policy` decides which peers to ask.
"""

import asyncio
import json
import logging
import math
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from app.content import manifest_document
from app.content.byte_range import ByteRange, ContentRange
from app.content.key import ContentKey
from app.content.source import Sink
from app.errors import SourceLied, SourceUnavailable
from app.http1 import Connection, Pool, Response, ask
from app.server.certificates import Certificates
from app.swarm import protocol
from app.swarm.client.dialling import dial
from app.swarm.policy import Delays, Reply, ReplyKind
from app.swarm.policy.deadline import RESPONSE_SECONDS
from app.swarm.policy.delays import CONNECT_SECONDS_MAX
from peerd_gossip import Member

log = logging.getLogger(__name__)


DOCUMENT_SECONDS = 1.0
"""The timeout in seconds for a peer's response with metadata, such as a blob's size or a tag's digest."""

SILENCE_SECONDS = 30.0
"""The socket timeout in seconds while a chunk is requested or read. It is a last resort: `TransferWatch` normally
detects a stall and aborts the request much earlier."""

INSTRUCTION_SECONDS = 5.0
"""The timeout in seconds for a request that tells a peer to do something, such as a purge. It is long because the peer
may have to read all its manifests first."""

CALL_SECONDS = 2.0
"""The default timeout in seconds for a POST to a peer. It allows time for the peer to ask upstream."""

WHOLE_SECONDS = 5.0
"""A response other than a chunk must be complete within the timeout for its first byte plus this many seconds."""

RESPONSE_SIZE_MAX = manifest_document.DOCUMENT_SIZE_MAX + 256
"""Size limit in bytes for the response to a POST. The largest is a manifest with its media type."""

PROGRESS_SECONDS = 1.0
"""On a slow link, the bytes received so far are written to the sink after this many seconds, even if they are few.
Otherwise the fetch would seem stalled, and the client's request would fail after `--mirror-timeout`."""

_IDLE_MAX = 512
_JSON = {"Content-Type": "application/json"}
_ANSWERS = {
    202: ReplyKind.COMING,
    404: ReplyKind.LACKS,
    409: ReplyKind.LEASE,
    423: ReplyKind.TAKEN,
    503: ReplyKind.BUSY,
}


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """A request for a chunk, to a peer that may have the chunk or to the chunk's owner.

    Attributes:
        content: the `common_name` of the blob.
        chunk: the requested bytes: a whole chunk, or only some bytes of it.
        without: in a request for a lease, the names of the failed nodes, to which the owner must not refer this node.
            None if the request is only for the chunk.
        response_seconds: the timeout for the beginning of the response.
        block_of: if only a block (a small part of a chunk) is requested, the byte offset at which its chunk begins.
        wait_seconds: how long the peer may delay its response while it is still receiving the chunk. 0 if no client
            waits.
        lease_until: if set, the request also asks for the leases of the following chunks, up to this byte offset.
        index: the number of the chunk.
        held: which chunks of the blob this node has, as encoded by `protocol.write_bits`.
        is_unproven: see `Content`.
    """

    member: Member
    key: ContentKey
    content: str
    chunk: ByteRange
    without: frozenset[str] | None = None
    response_seconds: float = RESPONSE_SECONDS
    block_of: int | None = None
    wait_seconds: float = 0.0
    lease_until: int | None = None
    index: int = 0
    held: str = ""
    is_unproven: bool = False


class PeerUnreachable(SourceUnavailable):
    """No connection to the peer could be established, so no request was sent."""


class NotConnected(PeerUnreachable):
    """The peer's port has not even accepted the TCP connection."""


class Declined(SourceUnavailable):
    """The peer has responded, but not with the chunk or document. `reply` has the reason."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(f"its answer is `{reply.kind.value}`")
        self.reply = reply


@dataclass(slots=True, eq=False)
class ProgressSink:
    """Passes the bytes of a response on to `sink`, and records the reading thread's progress for the event loop.

    Attributes:
        sink: the destination, or None to discard the bytes.
        began: when a thread started to send the request, or 0 until then. Timeouts count from this time, so that the
            wait for a free thread is not blamed on the peer.
        received: the number of bytes that the thread has read.
        pending: returns the number of bytes that have arrived but are not read yet. Such bytes exist because the thread
            is woken only when many bytes have arrived.
        has_headers: whether valid response headers have arrived.
        is_writing: whether the thread is waiting for the sink.
        is_from_memory: whether the peer reports that the bytes were never on a disk (`FROM_MEMORY_HEADER`).
    """

    sink: Sink | None
    began: float = 0.0
    received: int = 0
    pending: Callable[[], int] = lambda: 0
    has_headers: bool = False
    is_writing: bool = False
    is_from_memory: bool = False

    def write(self, skip: int, piece: memoryview) -> None:
        """Pass the next bytes on to the sink, leaving out the first `skip` bytes of the whole response."""
        needed = piece[max(0, skip - self.received) :]
        self.received += len(piece)
        if needed and self.sink is not None:
            self.is_writing = True
            self.sink.write(needed)
            self.is_writing = False


class PeerClient:
    """Sends requests to peers. A peer's certificate must have the expected node name, whatever its address is."""

    def __init__(self, me: str, certificates: Certificates | None, executor: Executor) -> None:
        self._headers = {protocol.FROM_PEER_HEADER: "true", protocol.NODE_HEADER: me}
        self.delays = Delays(time.monotonic)
        self._certificates = certificates
        self._executor = executor
        self._connections = Pool(idle_max=_IDLE_MAX)

    def close(self) -> None:
        """Close all connections and wake their threads, so that none keeps running after the node has stopped."""
        self._connections.close()

    async def call[T](
        self,
        member: Member,
        path: str,
        read: Callable[[bytes], T],
        body: bytes | None = None,
        seconds: float = 0.0,
        *,
        is_optional: bool = False,
    ) -> T:
        """Get a document from a peer, or post `body`, and return the response as decoded by `read`.

        `read` raises ValueError for an invalid response. `seconds`, unless 0, replaces the usual timeout. `is_optional`
        says that the caller can ask upstream instead, so a shorter connection timeout is used.

        Raises SourceError if the peer fails, declines or sends an invalid response.
        """
        seconds = seconds or (DOCUMENT_SECONDS if body is None else CALL_SECONDS)
        document = await asyncio.get_running_loop().run_in_executor(
            self._executor, partial(self._document, member, path, body, seconds, is_optional=is_optional)
        )
        try:
            return read(document)
        except ValueError as error:
            log.warning(message := f"{member.name} sent an invalid response to {path}: {error}")
            raise SourceLied(message) from error

    def _document(self, member: Member, path: str, body: bytes | None, seconds: float, *, is_optional: bool) -> bytes:
        headers, size_max = ({}, protocol.DOCUMENT_SIZE_MAX) if body is None else (_JSON, RESPONSE_SIZE_MAX)
        with self._answer(member, path, headers, body, seconds, is_optional=is_optional) as response:
            document = response.read(size_max + 1)
            if len(document) > size_max:
                raise SourceLied(f"sent more than {size_max} bytes at {path}")
            if response.length:  # The rest of the body is missing.
                raise SourceUnavailable(f"ended {response.length} bytes early")
            return document

    async def get_chunk(self, request: ChunkRequest, span: ByteRange, progress_sink: ProgressSink) -> Reply:
        """Write the bytes of `span` to `progress_sink`, and return what the peer reports in its response headers.

        `span` may begin in the middle of the requested chunk. The whole chunk is requested anyway, because the checksum
        covers the whole chunk. If `span` extends beyond the chunk, the peer may send further chunks. After a
        cancellation, the thread may still write the bytes that it has already read.

        Raises SourceError if the peer fails or declines, and passes on the exceptions of the sink.
        """
        try:
            return await asyncio.get_running_loop().run_in_executor(
                self._executor, self._chunk, request, span, progress_sink
            )
        except asyncio.CancelledError:
            self._connections.abort(progress_sink)
            raise

    def _chunk(self, request: ChunkRequest, span: ByteRange, progress_sink: ProgressSink) -> Reply:
        progress_sink.began = time.perf_counter()
        chunk = request.chunk
        headers = _chunk_headers(request, span)
        what = "" if request.without is None else protocol.LEASE
        path = protocol.content_path(request.key, what, is_unproven=request.is_unproven)
        body = None
        if request.without is not None:
            lease = {"without": sorted(request.without), "chunk": request.block_of, "until": request.lease_until}
            body = json.dumps(lease).encode()
        with self._answer(request.member, path, headers, body, SILENCE_SECONDS, handle=progress_sink) as response:
            served = _chunks_in(response, chunk, span)
            sizes = [min(len(chunk), served.stop - start) for start in range(served.start, served.stop, len(chunk))]
            checksums = protocol.parse_checksums(response.headers.get(protocol.CHECKSUM_HEADER))
            if len(checksums) != len(sizes):
                raise SourceLied("sent no checksum for the chunk")
            if progress_sink.sink is not None:
                for checksum in checksums:
                    progress_sink.sink.expect_checksum(checksum)
            progress_sink.pending = response.pending_bytes
            progress_sink.is_from_memory = response.headers.get(protocol.FROM_MEMORY_HEADER) == "true"
            progress_sink.has_headers = True
            for size in sizes:  # Copy each chunk separately, so that its last bytes do not wait for the next chunk.
                response.copy_to(
                    partial(progress_sink.write, span.start - chunk.start), size, seconds_max=PROGRESS_SECONDS
                )
            if progress_sink.received < len(served):
                raise SourceUnavailable(f"ended {len(served) - progress_sink.received} bytes early")
            return _reply_in(response)

    @contextmanager
    def _answer(
        self,
        member: Member,
        path: str,
        headers: Mapping[str, str],
        body: bytes | None,
        silence_seconds: float,
        *,
        handle: object = None,
        is_optional: bool = True,
    ) -> Iterator[Response]:
        """Send a request, and yield the successful response, which the caller must read completely.

        The request is a POST if it has a body. `silence_seconds` is the timeout for each read. The TLS handshake of a
        new connection gets the same timeout, because a busy peer is not dead.

        A request for a chunk passes a `handle`, by which the connection pool can abort the request. The response to any
        other request must be complete within `silence_seconds + WHOLE_SECONDS`.

        Raises Declined if the peer declines with a status that the protocol defines, SourceLied for an unexpected
        response, and PeerUnreachable if the peer cannot be reached. Raises SourceUnavailable if the peer takes too long
        or the connection fails, even within the `with` block.
        """
        pool = self._connections
        certificates = self._certificates
        tls = certificates.client() if certificates is not None else None
        key = member.name, member.peer_addr, certificates and certificates.generation
        method = "GET" if body is None else "POST"
        headers = {"Host": member.peer_addr, **self._headers, **headers}
        failure: type[SourceUnavailable] = NotConnected
        began = time.monotonic()
        silence_seconds = max(silence_seconds, self.delays.timeout())
        connect_seconds = self.delays.connect_seconds(member.name) if is_optional else CONNECT_SECONDS_MAX
        try:
            idle = pool.take(key)
            with pool.using(
                key, lambda: idle or _connect(member, tls, self.delays, connect_seconds), handle
            ) as connection:
                failure = PeerUnreachable
                if idle is None and tls is not None:
                    connection.in_thread(connection.shake_hands, silence_seconds)
                    self.delays.add(time.monotonic() - began)
                failure = SourceUnavailable
                until = time.monotonic() + silence_seconds + WHOLE_SECONDS if handle is None else math.inf
                response = ask(connection, method, path, headers, body, silence_seconds=silence_seconds, until=until)
                # The peer responds to these requests from memory, so the delay shows the cluster's load.
                if body is None or handle is not None:
                    self.delays.add(time.monotonic() - began - _held_seconds(response))
                if response.status in (200, 206):
                    yield response
                    if response.read(1):
                        raise SourceLied("sent more data than requested")
                    return
                _read_unsuccessful(response)
        except (OSError, UnicodeError) as error:  # The address that a node announces may not be a valid host name.
            raise failure(str(error) or type(error).__name__) from error
        raise Declined(_reply_in(response))


def _connect(member: Member, tls: ssl.SSLContext | None, delays: Delays, seconds: float) -> Connection:
    """Open a TCP connection to the peer. The TLS handshake takes place later, where the pool can interrupt it."""
    host, _, port = member.peer_addr.rpartition(":")
    began = time.monotonic()
    try:
        connection = Connection(dial(host.strip("[]"), int(port), seconds))
    finally:
        took = time.monotonic() - began
        delays.connected(member.name, took)
        # If this node is short of CPU time, it may get no response at all. A late timeout is then its only sign of the
        # overload.
        if (late := took - seconds) > CONNECT_SECONDS_MAX:
            delays.add(late)
    if tls is not None:
        connection.start_tls(tls, f"{member.name}{protocol.CERTIFICATE_SUFFIX}")
    return connection


def _chunk_headers(request: ChunkRequest, span: ByteRange) -> dict[str, str]:
    chunk = request.chunk
    headers = {"Range": f"bytes={chunk.start}-{chunk.stop - 1}"}
    if span.stop > chunk.stop:
        headers[protocol.RUN_HEADER] = str(span.stop)
    if wait_milliseconds := int(1000 * request.wait_seconds):
        headers[protocol.WAIT_HEADER] = str(wait_milliseconds)
    if request.held:
        headers[protocol.CHUNKS_HEADER] = request.held
    return headers


def _chunks_in(response: Response, chunk: ByteRange, span: ByteRange) -> ByteRange:
    """Return the range of bytes in a response.

    The range must begin with the whole `chunk`, and must not extend beyond `span`. Otherwise this raises SourceLied.
    """
    sent = ContentRange.parse(response.headers.get("Content-Range"))
    served = sent.span if response.status == 206 and sent is not None else None
    if served is None or served.start != chunk.start or not chunk.stop <= served.stop <= span.stop:
        asked = f"bytes={chunk.start}-{chunk.stop - 1}"
        raise SourceLied(f"sent status {response.status} and {sent or 'no valid range'} for {asked}")
    return served


def _read_unsuccessful(response: Response) -> None:
    """Read an unsuccessful response, so that its connection can be used again.

    Raises SourceUnavailable for status 403, and SourceLied for a status that the peer protocol does not define.
    """
    if response.status == 403:  # The peer has just started, and does not know this node yet.
        raise SourceUnavailable("sent status 403")
    if response.status not in _ANSWERS:
        raise SourceLied(f"sent status {response.status}")
    response.read(protocol.DOCUMENT_SIZE_MAX)


def _reply_in(response: Response) -> Reply:
    """Return what the peer reports in the status and headers of its response. Invalid headers are ignored."""
    try:
        chunks = protocol.read_bits(response.headers.get(protocol.CHUNKS_HEADER, ""))
    except ValueError:
        chunks = None
    received = protocol.parse_count(response.headers.get(protocol.RECEIVED_HEADER)) or 0
    leased_until = protocol.parse_count(response.headers.get(protocol.RUN_HEADER)) or 0
    kind = _ANSWERS.get(response.status, ReplyKind.FAILED)
    names = response.headers.get(protocol.ALTERNATES_HEADER)
    alternates = names.split(",") if names else ()
    return Reply(kind, alternates, received, _held_seconds(response), chunks, leased_until)


def _held_seconds(response: Response) -> float:
    return min(
        (protocol.parse_count(response.headers.get(protocol.WAIT_HEADER)) or 0) / 1000, protocol.WAIT_SECONDS_MAX
    )
