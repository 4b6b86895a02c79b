"""The answering side of the peer listener: sends chunks to other nodes, and grants leases as a home. See `protocol`.

Chunks come only from the cache and containerd's store; no request makes this node ask upstream or another node. Orders
and the resolution of names are handled in `order_routes` and `delegate`.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.hashing import checksum_of, hash_of
from app.cache.open_file import Slice
from app.concurrency.threads import Threads
from app.containerd.store import SharedBlobs
from app.content.byte_range import ByteRange, ContentRange
from app.content.key import ContentKey, common_name
from app.content.names import Name
from app.content.source import SourceKind
from app.fetching import runs
from app.fetching.flights import Flights
from app.fetching.scattered import BLOCK_BYTES
from app.observability.metrics import Metrics
from app.reading.resolver import Resolver
from app.server.messages import send_slice
from app.swarm import protocol
from app.swarm.guides import GuideRoutes
from app.swarm.policy import Admission, Granted, HeldBy, Leases

log = logging.getLogger(__name__)

_CONTENTS = "/contents/"
_HEADERS = (b"range", protocol.NODE_HEADER.lower().encode(), protocol.RUN_HEADER.lower().encode())

COMING_SECONDS = 0.15
"""How long a node keeps a peer waiting for a blob that it is still hashing, before it answers that it is busy.

Less than the shortest time that any peer waits for the first byte of a response (`ranking.ANSWER_SECONDS_MIN`).
"""

RUN_CHECK_SECONDS = 0.05
"""A run ends before the chunk that was not hashed within this time, so that the response does not begin late."""


class PeerListener:
    """The ASGI application for `--peer-addr`.

    `store` has the blobs of containerd whose files cannot be read directly. Readable ones are in the cache.
    """

    def __init__(
        self,
        cache: ChunkCache,
        flights: Flights,
        resolver: Resolver,
        *,
        admission: Admission,
        leases: Leases,
        threads: Threads,
        metrics: Metrics,
        zone_of: Callable[[str], str | None],
        me: str,
        zone: str,
        store: SharedBlobs | None = None,
        more: Sequence[Route] = (),
    ) -> None:
        self._store = store
        self._cache = cache
        self._flights = flights
        self._resolver = resolver
        self._admission = admission
        self._leases = leases
        self._threads = threads
        self._metrics = metrics
        self._zone_of = zone_of
        self._me = me
        self._zone = zone
        self._sending = asyncio.Semaphore(admission.places)
        self._routes = Router(
            routes=[
                Route("/contents/{key}/stat", self._get_stat),
                Route("/names/{identity}", self._get_name),
                *GuideRoutes(cache, self._entry, admission, threads, self._count).routes,
                *more,
            ]
        )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle a request.

        Those for chunks skip the router, because they are a thousand times as frequent as others.
        """
        key, _, what = scope["path"].removeprefix(_CONTENTS).partition("/")
        if not scope["path"].startswith(_CONTENTS) or (scope["method"], what) not in (("GET", ""), ("POST", "lease")):
            await self._routes(scope, receive, send)
            return
        asked = dict(reversed(scope["headers"]))  # The first header with a name counts, as everywhere.
        span, asker, run = (asked.get(name, b"").decode("latin-1") for name in _HEADERS)
        until = protocol.parse_count(run) or 0
        if what:
            answer = await self._lease(key, span, asker, until, Request(scope, receive).stream())
        else:
            answer = await self._get_chunk(key, span, asker, until)
        await answer(scope, receive, send)

    def _entry(self, key: str) -> Entry | None:
        """Return the cached entry for a key. A verified blob also serves requests for its unverified variant."""
        entry = self._cache.get(ContentKey(key))
        if entry is None and "@" in key:
            entry = self._cache.get(ContentKey(common_name(key)))
        return entry

    async def _get_stat(self, request: Request) -> Response:
        key = request.path_params["key"]
        if (entry := self._entry(key)) is not None:
            size, media_type = entry.meta.size, entry.meta.media_type
        elif self._store is not None and (blob := self._store.find(key)) is not None:
            size, media_type = blob
        else:
            return Response(status_code=404)
        return Response(json.dumps({"size": size, "media_type": media_type}), media_type="application/json")

    async def _get_name(self, request: Request) -> Response:
        name = Name(request.path_params["identity"])
        known = self._resolver.remembered(name)
        if known is None and self._store is not None:
            known = self._store.remembered(name)
        return Response(status_code=404) if known is None else Response(known.to_json(), media_type="application/json")

    async def _get_chunk(self, key: str, range_: str, asker: str, until: int) -> "Response | _ChunkAnswer":
        span = _one_range(range_)
        if span is None:
            return Response(status_code=416)
        try:
            entry = await self._entry_with(key, span)
        except TimeoutError:
            return self._decline(503, None, span.start, hashed=key)
        if entry is None:
            return Response(status_code=404)
        if span.stop > entry.meta.size:
            return Response(status_code=416)
        return await self._answer_if_here(asker, entry, span, until) or self._decline(404, entry, span.start)

    async def _answer_if_here(
        self, asker: str, entry: Entry | None, span: ByteRange, until: int
    ) -> "Response | _ChunkAnswer | None":
        """Answer if this node has the bytes or is fetching them."""
        if entry is None or span.stop > entry.meta.size:
            return None
        if _has(entry, span):
            return await self._answer(asker, entry, span, until)
        parts = entry.parts
        if parts is not None and len(span) <= BLOCK_BYTES and parts.is_coming(span):
            # A block takes so little time that the other node would lose most of it in its pause before asking again.
            await parts.arrival(span, COMING_SECONDS)
            if (block := parts.slice(span)) is not None:
                return self._answer_with_block(asker, entry, block)
            if parts.is_coming(span):
                return self._decline(202, entry, span.start)
        return self._decline(202, entry, span.start) if self._is_fetching(entry, span) else None

    def _answer_with_block(self, asker: str, entry: Entry, block: Slice) -> "Response | _ChunkAnswer":
        name, span = common_name(entry.meta.key.text), ByteRange(block.offset, block.offset + block.count)
        chunks, checksum = span.chunks(entry.meta.chunk_size), checksum_of(block.read())
        if not self._admission.admit(name, chunks.start, block.count):
            return self._decline(503, entry, span.start, self._admission.alternates(name, chunks.start, asker))
        entry.pin(chunks.start, chunks.stop)
        return _ChunkAnswer(self, entry, chunks, block, self._headers(entry, span, [checksum]), asker)

    async def _entry_with(self, key: str, span: ByteRange) -> Entry | None:
        """Return the cached entry, or containerd's blob if the entry lacks `span`.

        Raises TimeoutError while that blob is being hashed.
        """
        entry = self._entry(key)
        if self._store is None or (entry is not None and (span.stop > entry.meta.size or _has(entry, span))):
            return entry
        async with asyncio.timeout(COMING_SECONDS):
            await self._store.vouched(key)
        return await self._store.lend(key, span) or entry

    async def _lease(
        self, key: str, range_: str, asker: str, until: int, body: AsyncIterator[bytes]
    ) -> "Response | _ChunkAnswer":
        """Handle a request to this node as the chunk's home: send the chunk, grant a lease, or name its holder."""
        span = _one_range(range_)
        try:
            request = protocol.LeaseRequest.model_validate_json(await protocol.read_body(body))
        except ValueError as error:
            return Response(f"invalid lease request: {error}", 400)
        if span is None:
            return Response(status_code=416)
        try:
            entry = await self._entry_with(key, span)
        except TimeoutError:
            return self._decline(503, None, span.start, hashed=key)
        name, failed = common_name(key), frozenset(filter(None, request.without))
        if request.chunk is not None:
            return await self._lease_block(name, entry, span, request.chunk, asker, failed)
        if (answer := await self._answer_if_here(asker, entry, span, until)) is not None:
            return answer
        is_near = self._zone_of(asker) == self._zone
        return self._refer(
            self._leases.ask(name, span.start, asker, same_zone=is_near, without=failed), entry, span.start
        )

    async def _lease_block(
        self, name: str, entry: Entry | None, span: ByteRange, chunk_start: int, asker: str, failed: frozenset[str]
    ) -> "Response | _ChunkAnswer":
        """Even if this node has the block, it sends it only to its own children in the tree, and to the root."""
        lease = self._leases.ask_for_block(name, chunk_start, span.start, asker, without=failed)
        if isinstance(lease, Granted) or lease.lease_holder == self._me:
            if (answer := await self._answer_if_here(asker, entry, span, 0)) is not None:
                return answer
            lease = self._leases.ask_for_block(name, chunk_start, span.start, asker, without=failed | {self._me})
        return self._refer(lease, entry, span.start)

    def _refer(self, lease: Granted | HeldBy, entry: Entry | None, start: int) -> Response:
        if isinstance(lease, HeldBy):
            return self._decline(423, entry, start, [lease.lease_holder])
        return self._decline(409, entry, start, [lease.ahead] if lease.ahead else [])

    def _is_fetching(self, entry: Entry, span: ByteRange) -> bool:
        return any(self._flights.promise(entry, index) for index in span.chunks(entry.meta.chunk_size))

    async def _answer(self, asker: str, entry: Entry, span: ByteRange, until: int) -> "Response | _ChunkAnswer":
        """Send a chunk that should be here, and those after it that end at `until` or before.

        They are protected from eviction from now until they have been sent (`send`).
        """
        pinned, answer = _run_in(entry, span, until), None
        entry.pin(pinned.start, pinned.stop)
        try:
            answer = await self._check_and_admit(asker, entry, span, pinned)
        finally:
            if not isinstance(answer, _ChunkAnswer):
                entry.unpin(pinned.start, pinned.stop)
        return answer

    async def _check_and_admit(
        self, asker: str, entry: Entry, span: ByteRange, pinned: range
    ) -> "Response | _ChunkAnswer":
        chunks = span.chunks(entry.meta.chunk_size)
        name = common_name(entry.meta.key.text)
        try:
            async with asyncio.timeout(COMING_SECONDS):
                for index in chunks:
                    if not await self._cache.check(entry, index):
                        return self._decline(404, entry, span.start)
        except TimeoutError:  # A blob of containerd is read completely before its first chunk is sent.
            return self._decline(503, entry, span.start, hashed=name)
        except OSError as error:  # containerd has deleted the file.
            log.info("%s", error)
            return self._decline(404, None, span.start)
        if not self._admission.admit(name, chunks.start, len(span)):
            return self._decline(503, entry, span.start, self._admission.alternates(name, chunks.start, asker))
        try:
            file, checksum = entry.file(), entry.checksum(chunks.start)
            if span != entry.span(chunks.start):  # The other node uses another chunk size.
                checksum = await self._threads.disk(hash_of, file.fileno(), span)
            if checksum is None:
                raise FileNotFoundError(f"chunk {chunks.start} of {entry.meta.key} was evicted")
            checksums = [checksum, *await self._admit_more(entry, range(chunks.stop, pinned.stop))]
        except OSError as error:
            log.warning("%s", error)
            self._admission.ended(name, chunks.start)
            return self._decline(404, entry, span.start)
        if len(checksums) > 1:
            span = ByteRange(span.start, entry.span(chunks.start + len(checksums) - 1).stop)
        part = Slice(file, span.start, len(span), SourceKind.CACHE)
        return _ChunkAnswer(self, entry, pinned, part, self._headers(entry, span, checksums), asker)

    def _headers(self, entry: Entry, span: ByteRange, checksums: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(len(span)),
            "Content-Range": str(ContentRange(span, entry.meta.size)),
            protocol.CHECKSUM_HEADER: ",".join(checksum.hex() for checksum in checksums),
            protocol.CHUNKS_HEADER: protocol.write_bits(
                entry.bits, entry.meta.chunks, span.start // entry.meta.chunk_size
            ),
            protocol.UPLOADS_HEADER: str(self._admission.in_flight),
        }
        return [(name.encode("ascii"), value.encode("ascii")) for name, value in headers.items()]

    async def _admit_more(self, entry: Entry, chunks: range) -> list[bytes]:
        """Return the checksums of as many further chunks of a run as are correct and may be sent now."""
        checksums: list[bytes] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RUN_CHECK_SECONDS):
                for index in chunks:
                    checksum = entry.checksum(index) if await self._cache.check(entry, index) else None
                    if checksum is None or not self._admission.admit_more(len(entry.span(index))):
                        break
                    checksums.append(checksum)
        return checksums

    def _decline(
        self, status: int, entry: Entry | None, start: int, alternates: Sequence[str] = (), *, hashed: str = ""
    ) -> Response:
        """Respond without the chunk. `hashed` is the key of a blob of containerd that is being hashed."""
        headers = {protocol.UPLOADS_HEADER: str(self._admission.in_flight)}
        if status == 202 and entry is not None:
            headers[protocol.RECEIVED_HEADER] = str(self._flights.received(entry))
        if hashed and self._store is not None:
            headers[protocol.RECEIVED_HEADER] = str(self._store.hashed_bytes(hashed))
        if entry is not None:
            chunk = start // entry.meta.chunk_size
            headers[protocol.CHUNKS_HEADER] = protocol.write_bits(entry.bits, entry.meta.chunks, chunk)
        if alternates:
            headers[protocol.ALTERNATES_HEADER] = ",".join(alternates)
        return Response(status_code=status, headers=headers)

    async def send(self, answer: "_ChunkAnswer", send: Any) -> None:
        """Send an admitted chunk once it is its turn."""
        entry, chunks, part = answer.entry, answer.chunks, answer.part
        name = common_name(entry.meta.key.text)
        try:
            async with self._sending:
                await send({"type": "http.response.start", "status": 206, "headers": answer.headers})
                await send_slice(part, send)
                await send({"type": "http.response.body", "body": b"", "more_body": False})
        finally:
            entry.unpin(chunks.start, chunks.stop)
            self._admission.ended(name, chunks.start)
        for index in ByteRange(part.offset, part.offset + part.count).chunks(entry.meta.chunk_size):
            if part.count >= len(entry.span(index)):  # Not only a block.
                self._admission.uploaded(name, index, answer.asker)
        self._count(answer.asker, part.count)

    def _count(self, asker: str, sent: int) -> None:
        self._metrics.uploaded.inc(sent)
        if self._zone_of(asker) != self._zone:
            self._metrics.cross_zone_bytes.labels("sent").inc(sent)


@dataclass(frozen=True, slots=True)
class _ChunkAnswer:
    """A response with a chunk or a run, as an ASGI application. `chunks` are pinned."""

    listener: PeerListener
    entry: Entry
    chunks: range
    part: Slice
    headers: list[tuple[bytes, bytes]]
    asker: str

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        await self.listener.send(self, send)


def _has(entry: Entry, span: ByteRange) -> bool:
    return all(map(entry.has, span.chunks(entry.meta.chunk_size)))


def _run_in(entry: Entry, span: ByteRange, until: int) -> range:
    """Return the chunks of `span` and, if that is exactly one, the cached ones after it up to `until`."""
    chunks = span.chunks(entry.meta.chunk_size)
    if span != entry.span(chunks.start):
        return chunks
    until, stop = min(until, span.start + runs.BYTES_MAX), chunks.stop
    stop_max = min(entry.meta.chunks, chunks.start + runs.CHUNKS_MAX)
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
    start, stop = int(first), int(last) + 1
    return ByteRange(start, stop) if 0 < stop - start <= protocol.CHUNK_SIZE_MAX else None
