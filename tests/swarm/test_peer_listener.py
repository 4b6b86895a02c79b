"""A node receives exactly the bytes of the announced checksum, whatever is evicted meanwhile."""

import asyncio
import json
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest

from app.cache.entry import Entry
from app.cache.fragments import Fragments
from app.cache.hashing import checksum_of
from app.cache.layout import FRAGMENT_BYTES, Meta
from app.cache.open_file import OpenFile
from app.cache.small_content import store
from app.content.digest import Digest
from app.content.key import ContentKey, common_name
from app.content.source import Content, SourceKind
from app.download.random_reads import BLOCK_BYTES
from app.observability.metrics import Metrics
from app.swarm import protocol
from app.swarm.policy.admission import CROWDED_SECONDS, SENDING_AT_ONCE, Admission
from app.swarm.policy.bitfields import Bitfields
from app.swarm.policy.leases import Leases
from app.swarm.server.peer_listener import PeerListener
from tests.content.core import FakeSource, RunningCore, pattern, running_core
from tests.support.clock import Clock

CHUNK = 4096
"""One disk block, the smallest unit that eviction can free."""


def listener_of(
    it: RunningCore, admission: Admission | None = None, bitfields: Bitfields | None = None
) -> PeerListener:
    return PeerListener(
        it.cache,
        it.downloader,
        lambda _: None,
        admission=admission or Admission(uploads_max=16, rate_max=None, clock=time.monotonic),
        leases=Leases(),
        bitfields=bitfields or Bitfields(random.Random(1)),
        threads=it.threads,
        metrics=Metrics("node-0"),
        zone_of=lambda _: "",
        me="node-0",
        zone="",
        vouches=lambda _digest, host: host == "reg.test",
    )


async def cached(it: RunningCore, data: bytes) -> tuple[Content, Entry]:
    content, entry = it.content(data)
    assert await it.read(content, entry) == data
    await it.settled()
    return content, entry


class Asker:
    """A node that requests several chunks in one request, and reads the response once `may_take` is set."""

    def __init__(self, listener: PeerListener, key: ContentKey, first: int, stop: int, until: str = "") -> None:
        self.may_take = asyncio.Event()
        self._listener = listener
        self._scope = {
            "type": "http",
            "method": "GET",
            "path": f"/contents/{key}",
            "query_string": b"",
            "headers": [
                (b"range", f"bytes={first * CHUNK}-{stop * CHUNK - 1}".encode()),
                (b"x-ms-peerd-run", until.encode()),
            ],
        }
        self._headers: dict[bytes, bytes] = {}
        self.got = bytearray()

    async def ask(self) -> None:
        await self._listener(self._scope, None, self._send)

    async def _send(self, message: Any) -> None:
        if message["type"] == "http.response.start":
            self._headers = dict(message["headers"])
            await self.may_take.wait()
        elif "slice" in message:
            self.got += message["slice"].read()

    @property
    def announced_checksums(self) -> list[bytes]:
        return protocol.parse_checksums(self._headers[protocol.CHECKSUM_HEADER.encode()].decode())


async def run_from(listener: PeerListener, key: ContentKey, data: bytes, first: int, until: str) -> int:
    """Request a run, check its bytes and checksums, and return its number of chunks."""
    asker = Asker(listener, key, first, first + 1, until)
    asker.may_take.set()
    await asker.ask()
    assert asker.got == data[first * CHUNK :][: len(asker.got)]
    chunks = [asker.got[start : start + CHUNK] for start in range(0, len(asker.got), CHUNK)]
    assert asker.announced_checksums == list(map(checksum_of, chunks))
    return len(chunks)


@pytest.mark.parametrize(
    ("first", "until", "expected"),
    [
        pytest.param(0, "", 1, id="no header"),
        pytest.param(0, "many", 1, id="invalid"),
        pytest.param(0, str(3 * CHUNK), 3, id="as requested"),
        pytest.param(0, str(3 * CHUNK - 1), 2, id="only whole chunks"),
        pytest.param(0, str(1 << 60), 16, id="the longest run"),
        pytest.param(17, str(1 << 60), 3, id="up to a missing chunk"),
        pytest.param(24, str(1 << 60), 3, id="up to the end"),
    ],
)
async def test_length_of_a_run(tmp_path: Path, first: int, until: str, expected: int) -> None:
    data, clock = pattern(26 * CHUNK + 5), Clock()
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK, clock=clock) as it:
        content, entry = await cached(it, data)
        it.cache.drop(entry, range(20, 21))
        assert await run_from(listener_of(it), content.key, data, first, until) == expected
        await it.assert_nothing_is_left_behind()


@pytest.mark.parametrize(("stored", "right", "expected"), [(0, 0, 8), (5, 5, 8), (5, 3, 3)])
async def test_run_comes_from_memory_and_from_the_correct_part_of_the_file_of_containerd(
    tmp_path: Path, stored: int, right: int, expected: int
) -> None:
    data, ingest = pattern(8 * CHUNK), tmp_path / "ingest"
    async with running_core(tmp_path / "cache", [FakeSource(data)], chunk_size=CHUNK) as it:
        content, entry = it.content(data)
        ingest.touch()
        it.cache.transit.begin(entry, OpenFile(os.open(ingest, os.O_RDONLY)))
        await it.read(content, entry)
        await it.settled()
        ingest.write_bytes(data[: right * CHUNK].ljust(stored * CHUNK, b"?"))
        it.cache.transit.note_progress(entry)
        assert (len(entry.elsewhere), sum(map(entry.is_foreign, range(8)))) == (8, stored)
        assert await run_from(listener_of(it), content.key, data, 0, str(len(data))) == expected


@pytest.mark.parametrize("key_of", [ContentKey.of_unverified, ContentKey.of_private])
async def test_incomplete_variant_does_not_hide_the_verified_blob(
    tmp_path: Path, key_of: Callable[[Digest, str], ContentKey]
) -> None:
    data = pattern(CHUNK)
    digest = Digest.of(data)
    key = key_of(digest, "registry.test")
    async with running_core(tmp_path, [], chunk_size=CHUNK) as it:
        it.cache.create(Meta(key, CHUNK, CHUNK, digest))
        store(it.cache, Meta(ContentKey.of_digest(digest), CHUNK, CHUNK, digest), data)
        assert await run_from(listener_of(it), key, data, 0, "") == 1


async def test_node_that_has_declined_a_request_sends_single_chunks_for_a_while(tmp_path: Path) -> None:
    data, clock = pattern(4 * CHUNK), Clock()
    admission = Admission(uploads_max=1, rate_max=None, clock=clock)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as it:
        content, _entry = await cached(it, data)
        assert [admission.admit("other", 0, CHUNK) for _ in range(2)] == [True, False]
        admission.ended("other", 0)
        listener = listener_of(it, admission)
        assert await run_from(listener, content.key, data, 0, str(len(data))) == 1
        clock.now += CROWDED_SECONDS
        assert await run_from(listener, content.key, data, 0, str(len(data))) == 4


async def test_run_stays_within_the_upload_limit(tmp_path: Path) -> None:
    data = pattern(10 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as it:
        content, _entry = await cached(it, data)
        listener = listener_of(it, Admission(uploads_max=16, rate_max=3 * CHUNK, clock=Clock()))
        assert await run_from(listener, content.key, data, 0, str(len(data))) == 3


async def test_chunks_of_waiting_requests_are_not_evicted(tmp_path: Path) -> None:
    chunks = SENDING_AT_ONCE + 4
    data = pattern(chunks * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=len(data), chunk_size=CHUNK) as it:
        content, _entry = await cached(it, data)
        listener = listener_of(it)
        askers = [Asker(listener, content.key, chunk, chunk + 1) for chunk in range(chunks)]
        asking = [asyncio.create_task(asker.ask()) for asker in askers]
        await asyncio.sleep(0.05)
        it.cache.make_room(4 * CHUNK)
        for asker in askers:
            asker.may_take.set()
        await asyncio.gather(*asking)
        assert b"".join(asker.got for asker in askers) == data
        await it.assert_nothing_is_left_behind()


async def test_chunks_are_not_evicted_while_the_next_one_of_a_request_is_checked(tmp_path: Path) -> None:
    data, clock = pattern(2 * CHUNK), Clock()
    async with running_core(tmp_path, [FakeSource(data)], quota=3 * CHUNK, chunk_size=CHUNK, clock=clock) as it:
        content, entry = await cached(it, data)
        clock.now += 700.0  # The chunks are verified again.
        asker = Asker(listener_of(it), content.key, 0, 2)
        asker.may_take.set()
        asking = asyncio.create_task(asker.ask())
        while entry.table.checked_at(0) != clock.now:
            await asyncio.sleep(0)
        it.cache.make_room(2 * CHUNK)
        await asking
        assert asker.got == data
        assert asker.announced_checksums == [checksum_of(data)]
        await it.assert_nothing_is_left_behind()


@pytest.mark.parametrize("lease", [None, {"without": []}])
@pytest.mark.parametrize("last", [str(protocol.CHUNK_SIZE_MAX), "99999999999999999999", "9" * 5000])
async def test_a_range_larger_than_any_chunk_is_refused(tmp_path: Path, lease: object, last: str) -> None:
    """A blob that containerd shares would be read into memory as a whole."""
    data = pattern(CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=CHUNK, chunk_size=CHUNK) as it:
        content, _ = it.content(data)
        assert (await ask(listener_of(it), content.key, f"0-{last}", lease)).status_code == 416


async def ask(
    listener: PeerListener, key: ContentKey, span: str, lease: object = None, **headers: str
) -> httpx.Response:
    """Send a request, and return the response without its body."""
    named = {"Range": f"bytes={span}"} | {f"X-MS-Peerd-{name}": value for name, value in headers.items()}
    scope = {
        "type": "http",
        "method": "GET" if lease is None else "POST",
        "path": f"/contents/{key}{'' if lease is None else '/lease'}",
        "query_string": b"",
        "headers": [(name.lower().encode(), value.encode()) for name, value in named.items()],
    }
    messages = []

    async def receive() -> Any:
        return {"type": "http.request", "body": json.dumps(lease).encode()}

    async def send(message: Any) -> None:
        messages.append(message)

    await listener(scope, receive, send)
    return httpx.Response(messages[0]["status"], headers=messages[0]["headers"])


async def test_request_of_a_waiting_client_is_held_until_the_chunk_has_arrived(tmp_path: Path) -> None:
    upstream = FakeSource(pattern(CHUNK), gate=asyncio.Event())
    async with running_core(tmp_path, [upstream], chunk_size=CHUNK) as it:
        (content, entry), listener, span = it.content(upstream.data), listener_of(it), f"0-{CHUNK - 1}"
        it.downloader.join(content, entry, 0)
        await asyncio.sleep(0)
        assert (await ask(listener, content.key, span)).status_code == 202
        assert (await ask(listener, content.key, span, Wait="10")).status_code == 202
        asyncio.get_running_loop().call_later(0.05, upstream.gate.set)
        held = await ask(listener, content.key, span, Wait="20000")
        assert held.status_code == 206
        assert int(held.headers[protocol.WAIT_HEADER]) > 0
        await it.assert_nothing_is_left_behind()


async def test_one_request_gets_the_leases_up_to_one_of_another_node(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], chunk_size=CHUNK) as it:
        listener, key, plain = listener_of(it), ContentKey("url:test"), {"without": []}
        assert (await ask(listener, key, f"{3 * CHUNK}-{3 * CHUNK}", plain, Node="a")).status_code == 409
        granted = await ask(listener, key, "0-0", plain | {"until": 8 * CHUNK}, Node="b")
        assert (granted.status_code, granted.headers[protocol.RUN_HEADER]) == (409, str(3 * CHUNK))
        taken = await ask(listener, key, f"{2 * CHUNK}-{2 * CHUNK}", plain, Node="c")
        assert (taken.status_code, taken.headers[protocol.ALTERNATES_HEADER]) == (423, "b")


async def test_block_of_a_rotten_chunk_is_not_sent(tmp_path: Path) -> None:
    data, clock = pattern(CHUNK), Clock()
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK, clock=clock) as it:
        content, entry = await cached(it, data)
        entry.file().write(b"rot", 5)
        clock.now += 3
        assert (await ask(listener_of(it), content.key, "0-99")).status_code == 404


@pytest.mark.parametrize(("kind", "status"), [(SourceKind.PEER, 409), (SourceKind.UPSTREAM, 202)])
@pytest.mark.parametrize("without", [[], ["former home"]], ids=["lease holder", "after another home"])
async def test_owner_does_not_let_a_node_wait_that_it_may_be_waiting_for(
    tmp_path: Path, kind: SourceKind, status: int, without: list[str]
) -> None:
    source = FakeSource(pattern(CHUNK), kind=kind, gate=asyncio.Event())
    async with running_core(tmp_path, [source], chunk_size=CHUNK) as it:
        (content, entry), listener, span = it.content(source.data), listener_of(it), f"0-{CHUNK - 1}"
        if not without:
            assert (await ask(listener, content.key, span, {"without": []}, Node="a")).status_code == 409
        it.downloader.join(content, entry, 0)
        await asyncio.sleep(0)
        assert (await ask(listener, content.key, span, {"without": without}, Node="a")).status_code == status


@pytest.mark.parametrize(("has_arrived", "status"), [(False, 409), (True, 206)])
async def test_first_to_ask_for_a_block_does_not_wait_for_the_owner(
    tmp_path: Path, has_arrived: bool, status: int
) -> None:
    data = pattern(4 * FRAGMENT_BYTES)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=len(data)) as it:
        content, entry = it.content(data)
        entry.fragments = Fragments()
        entry.fragments.expect([0], asyncio.get_running_loop().create_future())
        if has_arrived:
            entry.fragments.add(0, data[:FRAGMENT_BYTES], SourceKind.PEER, is_from_disk=True)
        answer = await ask(listener_of(it), content.key, "0-99", {"without": [], "chunk": 0}, Node="a")
        assert answer.status_code == status


@pytest.mark.parametrize(
    ("span", "said"),
    [("0-99", "true"), (f"0-{FRAGMENT_BYTES}", None), (f"{BLOCK_BYTES}-{BLOCK_BYTES + 99}", None)],
    ids=["in memory", "partly from another node's disk", "in a cached chunk"],
)
async def test_block_says_whether_it_was_on_no_disk(tmp_path: Path, span: str, said: str | None) -> None:
    data = pattern(2 * BLOCK_BYTES)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=BLOCK_BYTES) as it:
        content, entry = it.content(data)
        await it.downloader.wait_for_chunk(content, entry, 1)
        entry.fragments = Fragments()
        entry.fragments.add(0, data[:FRAGMENT_BYTES], SourceKind.PEER, is_from_disk=False)
        entry.fragments.add(1, data[FRAGMENT_BYTES : 2 * FRAGMENT_BYTES], SourceKind.PEER, is_from_disk=True)
        answer = await ask(listener_of(it), content.key, span, None, Node="a")
    assert answer.status_code == 206
    assert answer.headers.get(protocol.FROM_MEMORY_HEADER) == said


@pytest.mark.parametrize(
    ("held", "holders"), [(protocol.write_bits(0b100, 4, 0), ["asker"]), ("invalid", []), ("", [])]
)
async def test_a_fetching_node_learns_the_chunks_of_those_that_ask_it(
    tmp_path: Path, held: str, holders: list[str]
) -> None:
    data, gate, bitfields = pattern(4 * CHUNK), asyncio.Event(), Bitfields(random.Random(1))
    async with running_core(tmp_path, [FakeSource(data, gate=gate)], chunk_size=CHUNK) as it:
        content, entry = it.content(data)
        it.downloader.join(content, entry, 0)
        headers = {"Range": f"bytes=0-{CHUNK - 1}", protocol.NODE_HEADER: "asker", protocol.CHUNKS_HEADER: held}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(listener_of(it, bitfields=bitfields))) as client:
            response = await client.get(f"http://node.test{protocol.content_path(content.key)}", headers=headers)
        gate.set()
        await it.settled()
    assert response.status_code == 202
    assert bitfields.holders(common_name(content.key.text), 2) == holders
