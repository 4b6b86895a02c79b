"""Serves the peer listener: sends chunks to other nodes, and grants leases as an owner. See `protocol`.

Chunks come only from the cache and containerd's store. No request for a chunk makes this node ask upstream or another
node. `app.peer_rpc` handles the other requests between nodes, such as those to purge content or to fetch a manifest.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.hashing import ChunkHash, checksum_of, updated
from app.cache.open_file import Slice
from app.concurrency.threads import Threads
from app.containerd.store import SharedBlobs
from app.content.byte_range import ByteRange, ContentRange
from app.content.digest import Digest
from app.content.key import ContentKey, common_name
from app.content.names import Name, Resolution
from app.download.downloader import Downloader
from app.download.random_reads import BLOCK_BYTES
from app.download.range_sizes import SHARD_BYTES_MAX, shard_of
from app.observability.metrics import Metrics
from app.server.messages import send_slice
from app.swarm import protocol
from app.swarm.access_traces import TraceRoutes, check_anew
from app.swarm.policy import Admission, Bitfields, Leases, Reply, ReplyKind
from app.swarm.policy.leases import GRANTED, held_by
from app.swarm.routes import route

log = logging.getLogger(__name__)

_HEADERS = ("Range", protocol.NODE_HEADER, protocol.RUN_HEADER, protocol.WAIT_HEADER, protocol.CHUNKS_HEADER)

RANGE_CHUNKS_MAX = 16
"""The maximum number of chunks in one response. The response headers have a checksum for each chunk, so the limit keeps
the headers small."""

LEASES_MAX = 1024
"""The maximum number of leases that are granted for one request. Without a limit, a request for a huge range would
block the event loop, and displace the leases of other blobs from memory."""

COMING_SECONDS = 0.15
"""How many seconds a peer's request waits while this node hashes the requested data. After that, the response is 503
(busy). The time is shorter than the peer's shortest timeout (`deadline.RESPONSE_SECONDS_MIN`).

It is also the least time for which a request may wait for a block (a small part of a chunk) that is still arriving.
"""


@dataclass(slots=True)
class _Asked:
    """A peer's request for a chunk.

    Attributes:
        asker: the name of the asking node.
        until: the byte offset up to which later chunks may be sent too, or 0 if only `span` is wanted.
        wait_seconds: how long this node may delay its response while the chunk is arriving. 0 if no client waits.
        is_exact: whether only the entry with `key` may be used, and no verified copy with the same digest.
        held_seconds: how long this node has delayed its response.
    """

    key: str
    span: ByteRange
    asker: str
    until: int
    wait_seconds: float
    is_exact: bool
    held_seconds: float = 0.0


class PeerListener:
    """The ASGI application for `--peer-addr`.

    `cache` provides the cached chunks, and also containerd's blobs if their files can be read directly. If they cannot,
    `store` provides containerd's blobs. `vouches` returns whether this node's copy of a digest may be served for a
    host. `more` has further routes to serve.
    """

    def __init__(
        self,
        cache: ChunkCache,
        downloader: Downloader,
        remembered: Callable[[Name], Resolution | None],
        *,
        admission: Admission,
        leases: Leases,
        bitfields: Bitfields,
        threads: Threads,
        metrics: Metrics,
        zone_of: Callable[[str], str | None],
        me: str,
        zone: str,
        vouches: Callable[[Digest, str], bool],
        store: SharedBlobs | None = None,
        more: Sequence[Route] = (),
    ) -> None:
        self._store = store
        self._cache = cache
        self._downloader = downloader
        self._remembered = remembered
        self._admission = admission
        self._leases = leases
        self._bitfields = bitfields
        self._threads = threads
        self._metrics = metrics
        self._zone_of = zone_of
        self._me = me
        self._zone = zone
        self._vouches = vouches
        self._routes = Router(
            routes=[
                route("GET", protocol.content_route(protocol.STAT), self._get_stat),
                route("GET", protocol.NAME_ROUTE, self._get_name),
                *TraceRoutes(cache, self._entry_for, admission, threads, self._count).routes,
                *more,
            ]
        )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Respond to a peer's request.

        Requests for chunks skip the router, because they are much more frequent than other requests.
        """
        key, _, what = scope["path"].removeprefix(protocol.CONTENTS_PREFIX).partition("/")
        if not scope["path"].startswith(protocol.CONTENTS_PREFIX) or (scope["method"], what) not in (
            ("GET", ""),
            ("POST", protocol.LEASE),
        ):
            await self._routes(scope, receive, send)
            return
        headers = dict(reversed(scope["headers"]))  # Of repeated headers, the first counts, as everywhere.
        range_, asker, until, wait, bits = (
            headers.get(name.lower().encode(), b"").decode("latin-1") for name in _HEADERS
        )
        if (span := _one_range(range_)) is None:
            await Response(status_code=416)(scope, receive, send)
            return
        wait_seconds = min((protocol.parse_count(wait) or 0) / 1000, protocol.WAIT_SECONDS_MAX)
        asked = _Asked(key, span, asker, protocol.parse_count(until) or 0, wait_seconds, self._is_exact(key, scope))
        if bits and (entry := self._entry(key)) is not None and self._downloader.pending(entry):
            with contextlib.suppress(ValueError):
                self._bitfields.learn(common_name(key), asker, protocol.read_bits(bits))
        response = await self._answer(asked, Request(scope, receive).stream() if what else None)
        if asked.held_seconds:
            response.raw_headers.append((protocol.WAIT_HEADER.encode(), b"%d" % (1000 * asked.held_seconds)))
        await response(scope, receive, send)

    def _is_exact(self, key: str, scope: Any) -> bool:
        """Return whether a request must not be served from the verified copy of its digest (`protocol.UNPROVEN`)."""
        text, _, host = key.partition("@")
        if scope["query_string"] != protocol.UNPROVEN.encode() or not host:
            return False
        return (digest := Digest.if_valid(text)) is None or not self._vouches(digest, host)

    def _entry_for(self, request: Request) -> Entry | None:
        key = request.path_params["key"]
        return self._cache.get(ContentKey(key)) if self._is_exact(key, request.scope) else self._entry(key)

    def _entry(self, key: str) -> Entry | None:
        """Return the cache entry for a key, or None if there is none.

        A key `digest@host` names a blob that is not verified yet. For such a key, the entry of the verified blob with
        that digest is returned instead if it is the only entry, or the only complete one.
        """
        entry = self._cache.get(ContentKey(key))
        if "@" not in key or (entry is not None and entry.whole):
            return entry
        verified = self._cache.get(ContentKey(common_name(key)))
        return verified if entry is None or (verified is not None and verified.whole) else entry

    async def _get_stat(self, request: Request, _body: bytes) -> bytes | None:
        key = request.path_params["key"]
        if (entry := self._entry(key)) is not None:
            size = entry.meta.size
            media_type = entry.meta.media_type
        elif self._store is not None and (blob := self._store.find(key)) is not None:
            size, media_type = blob
        else:
            return None
        return protocol.BlobStat(size=size, media_type=media_type).to_json()

    async def _get_name(self, request: Request, _body: bytes) -> str | None:
        name = Name(request.path_params["identity"])
        known = (self._store.remembered(name) if self._store is not None else None) or self._remembered(name)
        return None if known is None else known.to_json()

    async def _answer(self, asked: _Asked, lease: AsyncIterator[bytes] | None) -> Response | _ChunkResponse:
        """Return the response to a request for a chunk.

        `lease` is the request body if this node is asked as the chunk's owner, and None if it is asked as a holder.
        """
        try:
            request = (
                None if lease is None else protocol.LeaseRequest.model_validate_json(await protocol.read_body(lease))
            )
        except ValueError as error:
            return Response(f"invalid lease request: {error}", 400)
        try:
            entry = (
                self._cache.get(ContentKey(asked.key))
                if asked.is_exact
                else await self._entry_with(asked.key, asked.span)
            )
        except TimeoutError:
            return self._decline(503, None, asked.span.start, hashed=asked.key)
        if request is not None:
            return await self._lease(asked, entry, request)
        if entry is None:
            return Response(status_code=404)
        if asked.span.stop > entry.meta.size:
            return Response(status_code=416)
        return await self._respond_if_here(asked, entry) or self._decline(404, entry, asked.span.start)

    async def _respond_if_here(self, asked: _Asked, entry: Entry | None) -> Response | _ChunkResponse | None:
        """Return a response if this node has the bytes or is fetching them, and otherwise None."""
        span = asked.span
        if entry is None or span.stop > entry.meta.size:
            return None
        if _has(entry, span):
            return await self._respond_from_cache(asked, entry)
        return await self._respond_if_block_comes(asked, entry) or await self._respond_if_chunk_comes(asked, entry)

    async def _respond_if_block_comes(self, asked: _Asked, entry: Entry) -> Response | _ChunkResponse | None:
        span = asked.span
        fragments = entry.fragments
        if fragments is None or len(span) > BLOCK_BYTES or not fragments.is_coming(span):
            return None
        began = time.monotonic()
        await fragments.arrival(span, max(asked.wait_seconds, COMING_SECONDS))
        asked.held_seconds = time.monotonic() - began
        if (block := fragments.slice(span)) is not None:
            return self._respond_with_block(asked, entry, block, is_from_disk=fragments.is_from_disk(span))
        return self._decline(202, entry, span.start) if fragments.is_coming(span) else None

    async def _respond_if_chunk_comes(self, asked: _Asked, entry: Entry) -> Response | _ChunkResponse | None:
        """Return a response if this node is fetching the chunk, and otherwise None.

        If a client waits on the asking node, the response is first delayed until the chunk arrives, for at most
        `asked.wait_seconds`. A response that was already delayed for a block (a small part of the chunk) is not delayed
        again.
        """
        span = asked.span
        chunks = span.chunks(entry.meta.chunk_size)
        is_awaited = bool(asked.wait_seconds)
        coming = next(
            (index for index in chunks if self._downloader.promise_to_peer(entry, index, awaited=is_awaited)), None
        )
        if coming is not None and is_awaited and not asked.held_seconds:
            began = time.monotonic()
            await self._downloader.arrival(entry, coming, asked.wait_seconds)
            asked.held_seconds = time.monotonic() - began
        if _has(entry, span):
            return await self._respond_from_cache(asked, entry)
        return None if coming is None else self._decline(202, entry, span.start)

    def _respond_with_block(
        self, asked: _Asked, entry: Entry, block: Slice, *, is_from_disk: bool
    ) -> Response | _ChunkResponse:
        name = common_name(entry.meta.key.text)
        span = asked.span
        asker = asked.asker
        chunks = span.chunks(entry.meta.chunk_size)
        checksum = checksum_of(block.read())
        if not self._admission.admit(name, chunks.start, block.count, is_awaited=bool(asked.wait_seconds)):
            return self._decline(503, entry, span.start, self._admission.alternates(name, chunks.start, asker))
        headers = self._headers(entry, span, [checksum])
        if not is_from_disk:
            headers.append((protocol.FROM_MEMORY_HEADER.encode(), b"true"))
        entry.pin(chunks.start, chunks.stop)
        return _ChunkResponse(self, entry, chunks, span, [block], headers, asker)

    async def _entry_with(self, key: str, span: ByteRange) -> Entry | None:
        """Return the entry from which to serve `span`, or None if this node does not know the blob.

        That is normally the cache entry for `key`. If the cache lacks `span` and containerd has the blob, it is an
        entry for containerd's blob.

        Raises TimeoutError while containerd's blob is being hashed.
        """
        entry = self._entry(key)
        if self._store is None or (entry is not None and (span.stop > entry.meta.size or _has(entry, span))):
            return entry
        async with asyncio.timeout(COMING_SECONDS):
            await self._store.wait_for_verification(key)
        return await self._store.read_for_peer(key, span) or entry

    async def _lease(
        self, asked: _Asked, entry: Entry | None, request: protocol.LeaseRequest
    ) -> Response | _ChunkResponse:
        """Respond as the chunk's owner: send the chunk, grant the lease, or name the lease holder."""
        name = common_name(asked.key)
        start = asked.span.start
        failed = frozenset(filter(None, request.without))
        if request.chunk is not None:
            return await self._lease_block(name, entry, asked, request.chunk, failed)
        # This node's own fetch may be waiting for the asking node, if that node has the lease here or had it from an
        # owner that it has given up on. The two nodes must not wait for each other.
        may_be_cycle = bool(failed) or self._leases.lease_holder(name, start) == asked.asker
        is_usable = not may_be_cycle or self._is_here(entry, start, self._downloader.has_source)
        if is_usable and (response := await self._respond_if_here(asked, entry)) is not None:
            return response
        ask = partial(self._leases.ask, asker=asked.asker, same_zone=self._zone_of(asked.asker) == self._zone)
        lease = ask(name, start, without=failed)
        response = self._refer(lease, entry, start)
        size = self._cache.chunk_size
        if lease == GRANTED and request.until is not None:
            position = start + size
            until = min(request.until, start + LEASES_MAX * size)
            while position < until and not self._is_here(entry, position, self._downloader.is_coming):
                if ask(name, position, without=failed) != GRANTED:
                    break
                position += size
            response.headers[protocol.RUN_HEADER] = str(position)
        return response

    @staticmethod
    def _is_here(entry: Entry | None, position: int, is_fetched: Callable[[Entry, int], bool]) -> bool:
        if entry is None or position >= entry.meta.size:
            return False
        index = position // entry.meta.chunk_size
        return entry.has(index) or is_fetched(entry, index)

    async def _lease_block(
        self, name: str, entry: Entry | None, asked: _Asked, chunk_start: int, failed: frozenset[str]
    ) -> Response | _ChunkResponse:
        """Respond to a lease request for a block (a small part of a chunk): send it, grant the lease, or name a node.

        To spread the load, the nodes that need the block form a tree, and each gets the block from its parent. So even
        if this node has the block, it sends the block only to its children in the tree, and to the node at the root.
        """
        ask = partial(self._leases.ask_for_block, name, chunk_start, asked.span.start, asked.asker)
        lease = ask(without=failed)
        fragments = None if entry is None else entry.fragments
        # The root must not wait for this node's fetch of the block, which is lower in the tree and waits for the root.
        is_fetching = fragments is not None and fragments.is_coming(asked.span) and fragments.slice(asked.span) is None
        if lease == held_by(self._me) or (lease == GRANTED and not is_fetching):
            if (response := await self._respond_if_here(asked, entry)) is not None:
                return response
            lease = ask(without=failed | {self._me})
        return self._refer(lease, entry, asked.span.start)

    def _refer(self, lease: Reply, entry: Entry | None, start: int) -> Response:
        return self._decline(409 if lease.kind is ReplyKind.LEASE else 423, entry, start, lease.alternates)

    async def _respond_from_cache(self, asked: _Asked, entry: Entry) -> Response | _ChunkResponse:
        """Return a response with a cached chunk and the following chunks up to `asked.until`, or decline the request.

        The chunks are pinned against eviction from now until `send` has sent them.
        """
        pinned = _chunks_in(entry, asked.span, asked.until)
        response = None
        entry.pin(pinned.start, pinned.stop)
        try:
            response = await self._check_and_admit(asked, entry, pinned)
        finally:
            if not isinstance(response, _ChunkResponse):
                entry.unpin(pinned.start, pinned.stop)
        return response

    async def _check_and_admit(self, asked: _Asked, entry: Entry, pinned: range) -> Response | _ChunkResponse:
        span = asked.span
        asker = asked.asker
        chunks = span.chunks(entry.meta.chunk_size)
        name = common_name(entry.meta.key.text)
        check = self._cache.check if span == entry.span(chunks.start) else partial(check_anew, self._cache)
        try:
            async with asyncio.timeout(COMING_SECONDS):
                for index in chunks:
                    if not await check(entry, index):
                        return self._decline(404, entry, span.start)
                await self._check_foreign(entry, range(chunks.stop, pinned.stop))
        except TimeoutError:  # A blob of containerd is read completely before its first chunk is sent.
            return self._decline(503, entry, span.start, hashed=name)
        except OSError as error:  # containerd has deleted the file.
            log.info("%s", error)
            return self._decline(404, None, span.start)
        if not self._admission.admit(name, chunks.start, len(span), is_awaited=bool(asked.wait_seconds)):
            return self._decline(503, entry, span.start, self._admission.alternates(name, chunks.start, asker))
        try:
            checksum = entry.checksum(chunks.start)
            if span != entry.span(chunks.start):  # A block, or the other node uses another chunk size.
                checksum = (await self._threads.disk(updated, ChunkHash(), entry.slices(span))).digest()
            if checksum is None:
                raise FileNotFoundError(f"chunk {chunks.start} of {entry.meta.key} was evicted")
            checksums = [checksum, *self._admit_more(entry, range(chunks.stop, pinned.stop))]
            if len(checksums) > 1:
                span = ByteRange(span.start, entry.span(chunks.start + len(checksums) - 1).stop)
            body = entry.slices(span)
        except OSError as error:
            log.warning("%s", error)
            self._admission.ended(name, chunks.start)
            return self._decline(404, entry, span.start)
        return _ChunkResponse(self, entry, pinned, span, body, self._headers(entry, span, checksums), asker)

    async def _check_foreign(self, entry: Entry, chunks: range) -> None:
        """Hash those of `chunks` that containerd has written, so that the correct ones may be added to a response."""
        if any(map(entry.is_foreign, chunks)):
            self._cache.checks_ahead.start(entry, chunks)
            for index in chunks:
                await self._cache.checks_ahead.wait(entry, index)

    def _headers(self, entry: Entry, span: ByteRange, checksums: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(len(span)),
            "Content-Range": str(ContentRange(span, entry.meta.size)),
            protocol.CHECKSUM_HEADER: ",".join(checksum.hex() for checksum in checksums),
            protocol.CHUNKS_HEADER: protocol.write_bits(
                entry.bits, entry.meta.chunks, span.start // entry.meta.chunk_size
            ),
        }
        return [(name.encode("ascii"), value.encode("ascii")) for name, value in headers.items()]

    def _admit_more(self, entry: Entry, chunks: range) -> list[bytes]:
        """Return the checksums of as many leading `chunks` as may be added to a response.

        The checksums are the stored ones; the chunks are not hashed again here. The receiver verifies each chunk, and
        asks this node to check any chunk that is wrong. But a chunk in containerd's file is not sent unchecked, because
        it may be another client's content.
        """
        checksums: list[bytes] = []
        shard = shard_of(chunks.start - 1, entry.meta.size, entry.meta.chunk_size)
        for index in chunks:
            checksum = entry.checksum(index) if entry.has(index) and not entry.is_foreign(index) else None
            size = len(entry.span(index))
            if checksum is None or not self._admission.admit_more(size, is_same_shard=index in shard):
                break
            checksums.append(checksum)
        return checksums

    def _decline(
        self, status: int, entry: Entry | None, start: int, alternates: Sequence[str] = (), *, hashed: str = ""
    ) -> Response:
        """Return a response that declines a request for the chunk at byte `start`.

        If the reason is that this node is still hashing a blob in containerd's store, `hashed` is that blob's key, and
        the response reports the progress.
        """
        headers: dict[str, str] = {}
        if status == 202 and entry is not None:
            headers[protocol.RECEIVED_HEADER] = str(self._reported_bytes(entry))
        if hashed and self._store is not None:
            headers[protocol.RECEIVED_HEADER] = str(self._store.hashed_bytes(hashed))
        if entry is not None:
            chunk = start // entry.meta.chunk_size
            headers[protocol.CHUNKS_HEADER] = protocol.write_bits(entry.bits, entry.meta.chunks, chunk)
        if alternates:
            headers[protocol.ALTERNATES_HEADER] = ",".join(alternates)
        return Response(status_code=status, headers=headers)

    def _reported_bytes(self, entry: Entry) -> int:
        waited_bytes = round(self._downloader.limit_seconds(entry) * protocol.LIMITED_BYTES_PER_S)
        return self._downloader.received_bytes(entry) + waited_bytes

    async def send(self, answer: _ChunkResponse, send: Any) -> None:
        """Send a response whose upload was admitted, and then release its pins and its upload slot."""
        entry = answer.entry
        chunks = answer.chunks
        span = answer.span
        name = common_name(entry.meta.key.text)
        for index in span.chunks(entry.meta.chunk_size):
            if len(span) >= len(entry.span(index)):  # Not only a block.
                self._admission.add_receiver(name, index, answer.asker)
        try:
            await send({"type": "http.response.start", "status": 206, "headers": answer.raw_headers})
            for data in answer.body:
                await send_slice(data, send)
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        finally:
            entry.unpin(chunks.start, chunks.stop)
            self._admission.ended(name, chunks.start)
        self._count(answer.asker, len(span))

    def _count(self, asker: str, sent: int) -> None:
        self._metrics.uploaded.inc(sent)
        if self._zone_of(asker) != self._zone:
            self._metrics.cross_zone_bytes.labels("sent").inc(sent)


@dataclass(frozen=True, slots=True)
class _ChunkResponse:
    """An ASGI application that sends consecutive chunks, or a part of a chunk. `chunks` are pinned against eviction."""

    listener: PeerListener
    entry: Entry
    chunks: range
    span: ByteRange
    body: list[Slice]
    raw_headers: list[tuple[bytes, bytes]]
    asker: str

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        await self.listener.send(self, send)


def _has(entry: Entry, span: ByteRange) -> bool:
    return span.stop <= entry.meta.size and all(map(entry.has, span.chunks(entry.meta.chunk_size)))


def _chunks_in(entry: Entry, span: ByteRange, until: int) -> range:
    """Return the indices of the chunks that `span` overlaps.

    If `span` is exactly one chunk, the result also has the cached chunks that directly follow it, up to the byte offset
    `until` and within the size limits of a response.
    """
    chunks = span.chunks(entry.meta.chunk_size)
    if span != entry.span(chunks.start):
        return chunks
    until = min(until, span.start + SHARD_BYTES_MAX)
    stop = chunks.stop
    stop_max = min(entry.meta.chunks, chunks.start + RANGE_CHUNKS_MAX)
    while stop < stop_max and entry.has(stop) and entry.span(stop).stop <= until:
        stop += 1
    return range(chunks.start, stop)


def _one_range(header: str) -> ByteRange | None:
    """Parse `bytes=a-b`, the only form that nodes send.

    Returns None for anything else, and for more than CHUNK_SIZE_MAX bytes.
    """
    first, dash, last = header.removeprefix("bytes=").partition("-")
    if not dash or not first.isdecimal() or not last.isdecimal() or max(len(first), len(last)) >= 20:
        return None
    start = int(first)
    stop = int(last) + 1
    return ByteRange(start, stop) if 0 < stop - start <= protocol.CHUNK_SIZE_MAX else None
