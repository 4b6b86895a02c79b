"""A file that a peer has reaches its client without waiting for a slow disk, and is cached later."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from app.cache import advertised
from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.open_file import OpenFile
from app.cache.transit.states import (
    CALM_SECONDS,
    LISTING_SECONDS_MAX,
    READING_STALL_SECONDS,
    REFETCH_FAILURES_MAX,
    REFETCH_SECONDS,
)
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Candidate, Content, Demand, Sink, SourceKind
from app.download.prefetch import IDLE_SECONDS
from app.download.standalone_selector import StandaloneSelector
from app.errors import DigestMismatch
from tests.content.core import SIGNED, Behaviour, FakeSource, InRuns, RunningCore, pattern, running_core
from tests.support.waiting import until

CHUNK = 4096
CHUNKS, WINDOW_CHUNKS = 120, 32
DATA = pattern(CHUNKS * CHUNK - 7)
HALF = CHUNKS // 2
CLIENT_SECONDS = 0.15
"""How long the client needs for a chunk."""

SYNC_SECONDS = 2.0
"""How long a sync of the slow disk takes."""

WRITTEN_MAX = 36
"""The chunks that a slow disk may get during a read: before it has lagged, and at the end of the file."""


def with_checksums(_behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    for start in range(span.start, span.stop, CHUNK):
        sink.expect_checksum(checksum_of(data[start : start + CHUNK]))
    sink.write(data[span.start : span.stop])


class Cluster(StandaloneSelector):
    """A peer with the whole file, and upstream. `crowd` is how many other nodes fetch the file."""

    def __init__(self) -> None:
        self.peer = FakeSource(DATA, [Behaviour(with_checksums)], kind=SourceKind.PEER)
        self.upstream = FakeSource(DATA)
        self.has_peer = True
        self.crowd = 0

    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        if self.has_peer:
            yield from InRuns(self.peer).candidates(content, chunk)
        if content.location is not None:
            yield from InRuns(self.upstream).candidates(content, chunk)

    def others(self, content: Content) -> int:
        return self.crowd

    def is_whole_nearby(self, content: Content) -> bool:
        return self.has_peer


@dataclass
class Disk:
    seconds: float = SYNC_SECONDS
    syncs: int = 0

    def sync(self, _fd: int) -> None:
        self.syncs += 1
        time.sleep(self.seconds)


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr(os, "fdatasync", (disk := Disk()).sync)
    return disk


class Advertised(set[str]):
    advertise = set.update
    withdraw = set.difference_update


@dataclass
class Model:
    """A file in a cache, and its sources."""

    core: RunningCore
    cluster: Cluster
    content: Content
    entry: Entry
    keys: Advertised
    sent: bytearray = field(default_factory=bytearray)

    async def load(self, chunks: int = CHUNKS, content: Content | None = None) -> bytes:
        """Ask for the whole file, and leave after this many chunks. `sent` has the bytes of the latest client."""
        sent = self.sent = bytearray()
        with self.core.reader.reading(content or self.content, self.entry) as reading:
            async with aclosing(reading.slices()) as slices:
                async for part in slices:
                    await asyncio.sleep(CLIENT_SECONDS * part.count / CHUNK)
                    sent += part.read()
                    assert len(self.core.cache.transit._window) <= WINDOW_CHUNKS
                    if len(sent) >= chunks * CHUNK:
                        break
        return bytes(sent)

    async def half_loaded(self) -> asyncio.Task[bytes]:
        """Start a client, and return its task once it has half of the file."""
        loading = asyncio.create_task(self.load())
        await until(lambda: len(self.sent) >= HALF * CHUNK)
        assert self.entry.skipped_bytes
        return loading

    async def ended(self, seconds: float = 120) -> None:
        for _ in range(int(seconds)):
            if not len(self.core.cache.transit):
                break
            await asyncio.sleep(1)
        assert not len(self.core.cache.transit)
        assert not self.entry.elsewhere
        await self.core.assert_nothing_is_left_behind()

    async def assert_ends_cached(self) -> None:
        await self.ended()
        assert (self.entry.whole, self.entry.verified) == (True, True)
        assert (self.entry.folder / "data").read_bytes() == DATA
        assert advertised.whole(self.entry.meta.key) in self.keys

    @property
    def written(self) -> int:
        """How many chunks the data file has."""
        data = (self.entry.folder / "data").read_bytes()
        return sum(any(data[start : start + CHUNK]) for start in range(0, len(data), CHUNK))

    @property
    def from_peer(self) -> int:
        return self.core.counts.received[SourceKind.PEER]

    @property
    def from_upstream(self) -> int:
        return self.core.counts.received[SourceKind.UPSTREAM]


@asynccontextmanager
async def new_model(folder: Path, *, quota: int = 1000, prefetch: bool = False) -> AsyncIterator[Model]:
    cluster, keys = Cluster(), Advertised()
    async with running_core(
        folder, cluster, quota=quota * CHUNK, chunk_size=CHUNK, clock=time.monotonic, listener=keys, prefetch=prefetch
    ) as core:
        core.cache.transit.window_chunks = WINDOW_CHUNKS
        core.cache.memory_chunks = 2 * WINDOW_CHUNKS
        known = next(iter(core.cache), None)
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        if known is not None and known is not entry:
            core.cache.forget(entry)
            content, entry = replace(content, key=known.meta.key), known
        yield Model(core, cluster, content, entry, keys)


async def test_file_passes_a_slow_disk_and_is_cached_later(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        assert await model.load() == DATA
        await asyncio.sleep(CALM_SECONDS - 1)
        entry = model.entry
        assert model.written == entry.present <= WRITTEN_MAX
        assert (entry.verified, entry.is_known, model.from_peer) == (True, True, len(DATA))
        assert model.keys == {advertised.partial(entry.meta.key, 0)}
        await model.assert_ends_cached()
        assert (model.from_peer, model.from_upstream) == (len(DATA) + entry.skipped_bytes, 0)


async def test_fast_disk_gets_each_chunk_at_once(tmp_path: Path, disk: Disk) -> None:
    disk.seconds = 0.3
    async with new_model(tmp_path) as model:
        assert await model.load() == DATA
        assert (model.written, model.from_peer) == (CHUNKS, len(DATA))
        await model.assert_ends_cached()


UNCHANGED: dict[str, Callable[[Model], object]] = {
    "no peer": lambda model: setattr(model.cluster, "has_peer", False),
    "crowd": lambda model: setattr(model.cluster, "crowd", 1),
    "kept": lambda model: model.core.cache.keep(frozenset([model.entry.meta.content_id])),
    "pre-pull": lambda model: setattr(model, "content", replace(model.content, is_background=True)),
    "signed URL": lambda model: setattr(model, "content", replace(model.content, location=SIGNED)),
    "no digest": lambda model: setattr(model, "content", replace(model.content, digest=None)),
    "download limit": lambda model: setattr(model.core.downloader.context.limits.download, "rate", 1 << 30),
}


@pytest.mark.parametrize("case", UNCHANGED)
async def test_other_downloads_are_written_at_once(tmp_path: Path, disk: Disk, case: str) -> None:
    async with new_model(tmp_path) as model:
        UNCHANGED[case](model)
        assert await model.load() == DATA
        assert (model.written, model.from_peer + model.from_upstream, disk.syncs) == (CHUNKS, len(DATA), 0)


async def test_wrong_file_is_not_completed(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        model.cluster.peer.data = DATA[: HALF * CHUNK] + bytes(CHUNK) + DATA[(HALF + 1) * CHUNK :]
        with pytest.raises(DigestMismatch):
            await model.load()
        assert model.entry.skipped_bytes
        assert len(model.sent) < len(DATA)
        await model.ended(CALM_SECONDS)
        assert not len(model.core.cache)


async def test_peer_cannot_send_other_bytes_the_second_time(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        present = model.entry.present
        model.cluster.peer.data = pattern(len(DATA), seed=1)
        await asyncio.sleep(2 * CALM_SECONDS)
        assert model.core.counts.corrupt[SourceKind.PEER]
        assert model.entry.present == present
        model.cluster.peer.data = DATA
        await model.assert_ends_cached()


async def test_upstream_sends_only_the_rest_if_the_peer_leaves_midway(tmp_path: Path) -> None:
    """With `--prefetch`, prefetching outlasts the client, and may ask upstream."""
    async with new_model(tmp_path, prefetch=True) as model:
        loading = await model.half_loaded()
        model.cluster.has_peer = False
        assert await loading == DATA
        await asyncio.sleep(IDLE_SECONDS)
        assert model.from_peer + model.from_upstream == len(DATA)
        assert all(map(model.entry.has, range(HALF + 1, CHUNKS)))
        from_upstream = model.from_upstream
        model.cluster.has_peer = True
        await model.assert_ends_cached()
        assert model.from_upstream == from_upstream


async def test_skipped_chunks_are_given_up_without_a_peer(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        model.cluster.has_peer = False
        await model.ended((REFETCH_FAILURES_MAX + 1) * REFETCH_SECONDS)
        assert (model.entry.whole, model.from_upstream) == (False, 0)
        assert await model.load() == DATA
        await model.assert_ends_cached()
        assert model.from_upstream == model.entry.skipped_bytes


async def test_nothing_is_skipped_while_a_second_client_reads(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        first = await model.half_loaded()
        second = asyncio.create_task(model.load())
        await asyncio.sleep(0)
        skipped = model.entry.skipped_bytes
        assert await first == DATA
        assert model.entry.skipped_bytes == skipped
        assert await second == DATA
        await model.assert_ends_cached()
        assert model.from_upstream == 0


async def test_client_that_comes_during_the_second_download_does_not_wait_for_the_disk(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        await until(lambda: model.from_peer > len(DATA))
        written = model.written
        assert await model.load() == DATA
        assert model.written < written + WRITTEN_MAX
        await model.assert_ends_cached()


async def test_pre_pull_that_joins_ends_with_the_whole_file(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        loading = await model.half_loaded()
        assert await model.core.read(replace(model.content, is_background=True), model.entry) == DATA
        assert await loading == DATA
        assert model.entry.whole
        await model.assert_ends_cached()


async def test_file_that_becomes_kept_skips_no_more(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        loading = await model.half_loaded()
        model.core.cache.keep(frozenset([model.entry.meta.content_id]))
        skipped = model.entry.skipped_bytes
        await model.core.cache.transit.wait_if_kept(model.entry)
        assert await loading == DATA
        assert (model.entry.skipped_bytes, model.entry.elsewhere) == (skipped, {})


async def test_only_skipped_chunks_are_fetched_after_the_client_has_left(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load(HALF)
        await model.ended()
        assert all(map(model.entry.has, range(HALF)))
        assert model.written == model.entry.present < HALF + WINDOW_CHUNKS


async def test_client_that_stalls_frees_the_window(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        with model.core.reader.reading(model.content, model.entry) as reading:
            async with aclosing(reading.slices()) as slices:
                while not model.entry.skipped_bytes:
                    await anext(slices)
                    await asyncio.sleep(CLIENT_SECONDS)
                assert model.entry.elsewhere
                await asyncio.sleep(READING_STALL_SECONDS + 1)
                assert not model.entry.elsewhere


async def test_second_download_waits_for_pulls_but_not_forever(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        for _ in range(int(LISTING_SECONDS_MAX / 5) - 1):
            model.core.cache.transit.note_pulls([[]])
            await asyncio.sleep(5)
        assert model.from_peer == len(DATA)
        for _ in range(2):
            model.core.cache.transit.note_pulls([[]])
            await asyncio.sleep(5)
        assert model.from_peer > len(DATA)


async def test_file_that_no_longer_fits_is_not_fetched_again(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        model.core.cache.evictor.quota = CHUNKS * CHUNK
        await asyncio.sleep(2 * CALM_SECONDS)
        assert model.from_peer == len(DATA)


async def test_skipped_chunks_are_missing_after_a_restart(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        await model.load()
        written = model.written
    async with new_model(tmp_path) as model:
        assert (model.entry.verified, model.entry.present) == (True, written)
        assert await model.load() == DATA
        await model.assert_ends_cached()


async def test_nothing_is_written_or_fetched_again_after_a_handover(tmp_path: Path) -> None:
    async with new_model(tmp_path) as model:
        loading = await model.half_loaded()
        data = model.entry.folder / "data"
        model.core.cache.hand_over()
        before = data.read_bytes()
        assert await loading == DATA
        await until(lambda: not len(model.core.cache.transit), seconds=CALM_SECONDS)
        assert (data.read_bytes(), model.from_peer) == (before, len(DATA))


async def test_containerd_takes_over_a_file_in_transit(tmp_path: Path) -> None:
    async with new_model(tmp_path / "cache") as model:
        await model.load()
        (ingest := tmp_path / "ingest").write_bytes(DATA)
        model.core.cache.transit.begin(model.entry, OpenFile(os.open(ingest, os.O_RDONLY)))
        assert await model.core.read(model.content, model.entry) == DATA
        assert model.from_peer == len(DATA)
