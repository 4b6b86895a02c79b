"""Requests for chunks, and the homes of chunks (docs/development/design.md, Formats)."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from app.cache.layout import Meta
from app.cache.small_content import store
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import Content, Stat
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.access_traces import find_trace
from app.swarm.client import ChunkRequest, Declined, PeerClient, Peers
from app.swarm.client.peer_client import ProgressSink
from app.swarm.policy import Admission, Bitfields, Leases, LiveMembers, Ranking, Reply, ReplyKind, chunk_hash
from app.swarm.policy.failover import lease_name
from app.swarm.policy.owners import Rendezvous
from app.swarm.server.peer_listener import PeerListener
from peerd_gossip import Member
from tests.content.core import running_core
from tests.swarm.members import BufferSink, Gossip, members

KEY = ContentKey("url:1")
CHUNK = b"data"
CHECKSUM = "28a249c2e4d3a92bc0a16ed8f1b5cf83ca20415ee12e502b096624902bbc97bd"
"""Of CHUNK."""


def test_headers() -> None:
    assert {name: value for name, value in vars(protocol).items() if name.endswith("_HEADER")} == {
        "FROM_PEER_HEADER": "X-MS-Peerd-RequestFromPeer",
        "NODE_HEADER": "X-MS-Peerd-Node",
        "CHUNKS_HEADER": "X-MS-Peerd-Chunks",
        "ALTERNATES_HEADER": "X-MS-Peerd-Alternates",
        "RECEIVED_HEADER": "X-MS-Peerd-Received",
        "CHECKSUM_HEADER": "X-MS-Peerd-Checksum",
        "RUN_HEADER": "X-MS-Peerd-Run",
        "WAIT_HEADER": "X-MS-Peerd-Wait",
        "FROM_MEMORY_HEADER": "X-MS-Peerd-FromMemory",
    }


def test_name_of_a_failover_lease() -> None:
    assert lease_name("sha256:a") == "detour:sha256:a"


def test_name_in_certificates() -> None:
    assert protocol.CERTIFICATE_SUFFIX == ".peerd"


def test_path_of_a_private_key() -> None:
    assert protocol.content_path(ContentKey("sha256:a@!hub.test:443")) == "/contents/sha256:a@%21hub.test:443"


def test_sizes_above_which_nodes_reject_a_request() -> None:
    assert protocol.CHUNK_SIZE_MAX == 64 << 20
    assert protocol.DOCUMENT_SIZE_MAX == 64 << 10
    assert protocol.FIELD_CHUNKS_MAX == 32_768


def test_checksums_of_a_run_are_read() -> None:
    assert protocol.parse_checksums(f"{'01' * 32},{'02' * 32}") == [b"\x01" * 32, b"\x02" * 32]


def test_bit_fields() -> None:
    assert protocol.write_bits(0b10_0000_0101, 10, 0) == "0:BQI="
    assert protocol.read_bits("8:BQI=") == 0b10_0000_0101 << 8
    assert protocol.write_bits(1, 100_000, 50_000).startswith("33616:zlib:")
    assert protocol.read_bits("16:zlib:eAFjBQAABgAG") == 0b101 << 16


def test_order_of_owners() -> None:
    chunk = chunk_hash(KEY.text, 3)
    assert chunk == 0x1B8157968821ADC8
    assert [one.name for one in Rendezvous(members(8)).order(chunk, zone=None, first=8)] == [
        "node-4",
        "node-6",
        "node-2",
        "node-3",
        "node-0",
        "node-7",
        "node-5",
        "node-1",
    ]


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        (128, {"cells": [], "homes": ["node-4", "node-35"]}),
        (130, {"cells": [22], "homes": ["node-108", "node-4", "node-35"]}),
        (2100, {"cells": [12, 260], "homes": ["node-110", "node-672", "node-716", "node-1657"]}),
    ],
    ids=["zones", "cells", "two levels of cells"],
)
def test_cells_and_owners(count: int, expected: dict[str, list[object]]) -> None:
    me, *others = members(count, zones=2)
    live_members = LiveMembers.of(me, others)
    owners = live_members.owners(chunk_hash(KEY.text, 3))
    assert {
        "cells": [len(cell.members) for cell in live_members.cells],
        "homes": [one.name for one in owners],
    } == expected


# The asking side


@asynccontextmanager
async def answered_with(response: bytes) -> AsyncIterator[tuple[PeerClient, Member, list[str]]]:
    """A client, a node that sends this response, and the lines of the request that it gets."""
    lines: list[str] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            length = next((line.split()[1] for line in head if line.startswith("Content-Length:")), "0")
            body = await reader.readexactly(int(length))
            lines.extend(line for line in (*head, body.decode()) if line and not line.startswith("Host:"))
            writer.write(response)

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with ThreadPoolExecutor(1) as executor, closing(PeerClient("node-0", None, executor)) as client:
            client.delays.add(60)  # As on an overloaded node, so that the time-outs are long.
            yield client, Member("node-1", 1, address, address), lines


async def test_chunk_is_requested_and_read() -> None:
    head = (
        "HTTP/1.1 206 Partial Content\r\nContent-Length: 4\r\nContent-Range: bytes 4-7/16\r\n"
        f"X-MS-Peerd-Checksum: {CHECKSUM}\r\nX-MS-Peerd-Chunks: 0:Aw==\r\nX-MS-Peerd-FromMemory: true\r\n\r\n"
    )
    sink = BufferSink()
    progress_sink = ProgressSink(sink)
    async with answered_with(head.encode() + CHUNK) as (client, member, lines):
        request = ChunkRequest(member, KEY, KEY.text, ByteRange(4, 8), wait_seconds=0.25, held="0:AQ==")
        reply = await client.get_chunk(request, ByteRange(4, 16), progress_sink)
    assert lines == [
        "GET /contents/url:1 HTTP/1.1",
        "X-MS-Peerd-RequestFromPeer: true",
        "X-MS-Peerd-Node: node-0",
        "Range: bytes=4-7",
        "X-MS-Peerd-Run: 16",
        "X-MS-Peerd-Wait: 250",
        "X-MS-Peerd-Chunks: 0:AQ==",
    ]
    assert (sink.data, sink.checksums) == (CHUNK, [bytes.fromhex(CHECKSUM)])
    assert (reply.chunks, progress_sink.is_from_memory) == (0b11, True)


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (202, ReplyKind.COMING),
        (404, ReplyKind.LACKS),
        (409, ReplyKind.LEASE),
        (423, ReplyKind.TAKEN),
        (503, ReplyKind.BUSY),
    ],
)
async def test_lease_is_requested_and_the_reply_is_read(status: int, kind: ReplyKind) -> None:
    head = (
        f"HTTP/1.1 {status} -\r\nContent-Length: 0\r\nX-MS-Peerd-Alternates: a,b\r\nX-MS-Peerd-Received: 7\r\n"
        "X-MS-Peerd-Wait: 250\r\nX-MS-Peerd-Chunks: 0:AQ==\r\nX-MS-Peerd-Run: 12\r\n\r\n"
    )
    async with answered_with(head.encode()) as (client, member, lines):
        request = ChunkRequest(member, KEY, KEY.text, ByteRange(4, 8), frozenset("ba"), block_of=0, lease_until=16)
        with pytest.raises(Declined) as declined:
            await client.get_chunk(request, request.chunk, ProgressSink(None))
    assert lines == [
        "POST /contents/url:1/lease HTTP/1.1",
        "X-MS-Peerd-RequestFromPeer: true",
        "X-MS-Peerd-Node: node-0",
        "Range: bytes=4-7",
        "Content-Length: 48",
        '{"without": ["a", "b"], "chunk": 0, "until": 16}',
    ]
    assert declined.value.reply == Reply(kind, ["a", "b"], 7, 0.25, 0b1, 12)


async def test_documents_are_requested_and_read() -> None:
    answers = {
        ("/contents/url:1/stat", None): b'{"size":4,"media_type":"text/plain"}',
        ("/names/abcd", None): b'{"size": 4}',
        ("/contents/url:1/order", None): b"[0]",
        ("/contents/url:1/parts", b"[0]"): bytes.fromhex(CHECKSUM) + CHUNK,
    }
    client = Mock(call=AsyncMock(side_effect=lambda _member, path, read, body=None: read(answers[path, body])))
    rng = random.Random(1)
    peers = Peers(Gossip(members(2)), client, Ranking(time.monotonic, rng), Bitfields(rng), metrics=Metrics("node-0"))
    client.delays.next_seconds.return_value = 60
    assert await peers.find([KEY]) == Stat(4, None, media_type="text/plain")
    assert await peers.resolve(Name("abcd")) == Resolution(4)
    trace = await find_trace(peers, Content(KEY, None, 4, Stat(4, None), None))
    assert trace is not None
    assert await trace.fetch(trace.order) == [CHUNK]


# The answering side


@pytest.fixture
async def listener(tmp_path: Path) -> AsyncIterator[PeerListener]:
    """That of a node that has CHUNK twice under KEY."""
    async with running_core(tmp_path, [], chunk_size=len(CHUNK)) as core:
        entry = store(core.cache, Meta(KEY, 2 * len(CHUNK), len(CHUNK), media_type="text/plain"), 2 * CHUNK)
        entry.access_trace.note(0, 1)
        yield PeerListener(
            core.cache,
            core.downloader,
            {Name("abcd"): Resolution(4)}.get,
            admission=Admission(uploads_max=16, rate_max=None, clock=time.monotonic),
            leases=Leases(),
            bitfields=Bitfields(random.Random(1)),
            threads=core.threads,
            metrics=Metrics("node-0"),
            zone_of=lambda _: "",
            me="node-0",
            zone="",
            vouches=lambda _digest, _host: False,
        )


async def response_to(listener: PeerListener, line: str, headers: dict[str, str], body: bytes = b"") -> tuple:
    """Status, headers in lower case, and the body unless it is sent from a file."""
    method, path = line.split()
    raw_headers = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope: dict[str, Any] = {
        "type": "http",
        "method": method,
        "path": path,
        "query_string": b"",
        "headers": raw_headers,
    }
    send = AsyncMock()
    await listener(scope, AsyncMock(return_value={"type": "http.request", "body": body}), send)
    head, *rest = (call.args[0] for call in send.call_args_list)
    sent = {name.decode().lower(): value.decode() for name, value in head["headers"]}
    return head["status"], sent, b"".join(message.get("body", b"") for message in rest)


async def test_chunks_are_sent(listener: PeerListener) -> None:
    status, headers, _ = await response_to(
        listener, "GET /contents/url:1", {"range": "bytes=0-3", "x-ms-peerd-run": "8"}
    )
    first, second = headers.pop("x-ms-peerd-checksum").split(",")
    assert first == CHECKSUM
    assert (status, second) == (206, first)
    assert headers == {
        "content-type": "application/octet-stream",
        "content-length": "8",
        "content-range": "bytes 0-7/8",
        "x-ms-peerd-chunks": "0:Aw==",
    }


async def test_lease_is_granted_to_the_first_node_only(listener: PeerListener) -> None:
    async def ask(node: str, body: bytes) -> tuple:
        headers = {"range": "bytes=0-3", "x-ms-peerd-node": node}
        return (await response_to(listener, "POST /contents/url:2/lease", headers, body))[:2]

    assert await ask("node-1", b'{"without": [], "chunk": null, "until": 12}') == (
        409,
        {"content-length": "0", "x-ms-peerd-run": "12"},
    )
    assert await ask("node-2", b'{"without": []}') == (
        423,
        {"x-ms-peerd-alternates": "node-1", "content-length": "0"},
    )
    assert (await ask("node-2", b'{"without": ["node-1"]}'))[0] == 409


async def test_documents_are_sent(listener: PeerListener) -> None:
    async def body_of(line: str, body: bytes = b"") -> bytes:
        return (await response_to(listener, line, {}, body))[2]

    assert await body_of("GET /contents/url:1/stat") == b'{"size":8,"media_type":"text/plain"}'
    assert await body_of("GET /contents/url:1/order") == b"[0]"
    checksum = bytes.fromhex("13c74580c5004ebe15bb1f6fc1d79cd5aca6578f165989fbea2cee0d3865a2f8")
    assert await body_of("POST /contents/url:1/parts", b"[0]") == checksum + 2 * CHUNK
    assert Resolution.from_json(await body_of("GET /names/abcd")) == Resolution(4)
