"""Shares *access traces* between nodes: the order in which a program has read a lazily loaded blob.

A trace lists *fragments*, ranges of 32 KiB. A node that starts the same program gets the trace from a peer, and then
fetches these fragments from that peer ahead of its own reads. This module has both sides of the protocol.

If a trace is wrong, the asking node needlessly downloads at most `app.cache.fragments.FRAGMENTS_MAX` fragments.
"""

import json
import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.fragments import parse_fragments
from app.cache.hashing import checksum_of
from app.cache.layout import CHECKSUM_SIZE, FRAGMENT_BYTES
from app.cache.open_file import Slice
from app.concurrency.threads import Threads
from app.content.byte_range import chunk_range
from app.content.key import common_name
from app.content.source import Content, PeerTrace
from app.download.random_reads import BATCH_FRAGMENTS_MAX
from app.errors import SourceLied
from app.swarm import protocol
from app.swarm.client import ASKED_MAX, Peers, asking
from app.swarm.policy import Admission
from app.swarm.routes import route
from app.swarm.swarm import keys_of
from peerd_gossip import Member

log = logging.getLogger(__name__)

_FRAGMENTS = -1
"""The chunk number that is passed to `Admission` for an upload of fragments. `Admission` needs a chunk number for each
upload, but the fragments may be from several chunks."""

FRESH_SECONDS = 2.0


async def check_anew(cache: ChunkCache, entry: Entry, index: int) -> bool:
    """Return whether a chunk is cached and intact (`ChunkCache.check`), before some of its bytes are sent to a peer.

    The peer gets only a part of the chunk, so it cannot detect corruption with the chunk's checksum. This node
    therefore hashes the chunk again if its last check is more than FRESH_SECONDS old.
    """
    if cache.clock() - entry.table.checked_at(index) > FRESH_SECONDS:
        entry.distrust(index, index + 1)
    return await cache.check(entry, index)


async def find_trace(peers: Peers, content: Content) -> PeerTrace | None:
    """Return the order in which a program has read the blob on a peer, or None if no peer sends such a trace."""
    path = protocol.content_path(content.key, protocol.ORDER, is_unproven=content.is_unproven)

    async def ask(member: Member) -> PeerTrace | None:
        order = await peers.document(member, path, lambda text: parse_fragments(text, content.size))
        return _RemoteTrace(peers, member, content, order) if order else None

    for key in keys_of(content):
        holders = peers.holders((advertised.whole(key), advertised.partial(key, 0)), path)
        if (trace := await asking.first(holders[:ASKED_MAX], ask, peers.delays.next_seconds)) is not None:
            return trace
    return None


@dataclass(frozen=True, slots=True)
class _RemoteTrace:
    peers: Peers
    member: Member
    content: Content
    order: Sequence[int]

    async def fetch(self, fragments: Sequence[int]) -> list[memoryview]:
        def divide(body: bytes) -> list[memoryview]:
            data = memoryview(body)[CHECKSUM_SIZE:]
            found = []
            sizes = [len(chunk_range(fragment, self.content.size, FRAGMENT_BYTES)) for fragment in fragments]
            if len(data) != sum(sizes) or checksum_of(data) != body[:CHECKSUM_SIZE]:
                raise SourceLied("sent parts with a wrong length or checksum")
            for size in sizes:
                found.append(data[:size])
                data = data[size:]
            return found

        path = protocol.content_path(self.content.key, protocol.FRAGMENTS, is_unproven=self.content.is_unproven)
        return await self.peers.post(self.member, path, json.dumps(fragments).encode(), divide)


@dataclass(frozen=True, slots=True)
class TraceRoutes:
    """The routes that send peers a blob's access trace (its read order), and the fragments that the trace lists.

    `uploaded` is called with the name of the asking node and the number of bytes sent.
    """

    cache: ChunkCache
    find: Callable[[Request], Entry | None]
    admission: Admission
    threads: Threads
    uploaded: Callable[[str, int], None]

    @property
    def routes(self) -> list[Route]:
        """The routes to add to the peer listener."""
        return [
            route("GET", protocol.content_route(protocol.ORDER), self._get_order),
            route("POST", protocol.content_route(protocol.FRAGMENTS), self._get_fragments),
        ]

    async def _get_order(self, request: Request, _body: bytes) -> bytes | str:
        entry = self.find(request)
        return "[]" if entry is None else entry.access_trace.to_json()

    async def _get_fragments(self, request: Request, wanted: bytes) -> Response | None:
        if (entry := self.find(request)) is None:
            return None
        if len(fragments := parse_fragments(wanted, entry.meta.size)) > BATCH_FRAGMENTS_MAX:
            raise ValueError(f"more than {BATCH_FRAGMENTS_MAX} parts")
        name = common_name(entry.meta.key.text)
        if not self.admission.admit(name, _FRAGMENTS, len(fragments) * FRAGMENT_BYTES):
            return Response(status_code=503)
        try:
            body = await self._read(entry, fragments)
        except OSError as error:
            log.debug("parts of %s are not sent: %s", entry.meta.key, error)
            return None
        finally:
            self.admission.ended(name, _FRAGMENTS)
        self.uploaded(request.headers.get(protocol.NODE_HEADER, ""), len(body) - CHECKSUM_SIZE)
        return Response(body, media_type="application/octet-stream")

    async def _read(self, entry: Entry, fragments: Sequence[int]) -> bytes:
        """Return one checksum for all `fragments`, followed by their bytes.

        Raises OSError if a fragment cannot be read or is not cached.
        """
        slices: list[Slice] = []
        with ExitStack() as stack:
            for fragment in fragments:
                span = chunk_range(fragment, entry.meta.size, FRAGMENT_BYTES)
                if entry.fragments is not None and (found := entry.fragments.slice(span)) is not None:
                    slices.append(found)
                    continue
                chunks = span.chunks(entry.meta.chunk_size)
                entry.pin(chunks.start, chunks.stop)
                stack.callback(entry.unpin, chunks.start, chunks.stop)
                for index in chunks:
                    if not await check_anew(self.cache, entry, index):
                        raise FileNotFoundError(f"chunk {index} is not cached")
                slices += entry.slices(span)
            return await self.threads.disk(_with_checksum, slices)


def _with_checksum(slices: Sequence[Slice]) -> bytes:
    data = b"".join(one.read() for one in slices)
    return checksum_of(data) + data
