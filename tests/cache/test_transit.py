"""A layer that containerd stores is not written to the cache, unless the cache needs its own copy."""

import asyncio
import errno
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import pytest

from app.cache.capacity import NO_RESERVE
from app.cache.entry import Entry
from app.cache.hashing import hash_of
from app.cache.layout import disk_of
from app.cache.open_file import DataFile, OpenFile
from app.cache.transit import files, layers
from app.cache.transit.layers import RETRY_SECONDS, SAME_PULL_SECONDS
from app.cache.transit.states import CALM_SECONDS, LISTING_SECONDS_MAX, STALL_SECONDS
from app.cache.transit.window import WINDOW_BYTES_MAX, window_bytes
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Content, Sink, SourceKind
from app.download.range_sizes import NEARBY_CHUNKS
from app.download.standalone_selector import StandaloneSelector
from app.errors import DigestMismatch, NotCached
from app.resolver.documents import bytes_of
from app.settings.values import Reserve
from tests.content.core import (
    Behaviour,
    FakeSource,
    InRuns,
    RunningCore,
    dies,
    good,
    no_file_left_open,
    pattern,
    running_core,
)
from tests.support.disks import memory_disk
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("quick_polls")

CHUNK = 4096
CHUNKS, WINDOW_CHUNKS = 100, 48
DATA = pattern(CHUNKS * CHUNK - 7)
HALF = CHUNKS // 2
PAUSE_SECONDS = 0.002


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layers, "LOOK_SECONDS", PAUSE_SECONDS)


def refuse(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def takes_time(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    """Send the bytes after a pause, so that the order of the runs does not depend on how threads are scheduled."""
    time.sleep(PAUSE_SECONDS)
    good(behaviour, data, span, sink)


@dataclass
class Layer:
    """A layer in a cache, and a stand-in for containerd, which writes it to `path`."""

    core: RunningCore
    content: Content
    entry: Entry
    path: Path

    async def pull(self, chunks: int = CHUNKS, *, changed: bytes = b"") -> None:
        """Continue the file up to this chunk, and leave. With `changed`, the file gets those bytes instead."""
        stop = min(chunks * CHUNK, len(DATA))
        with self.path.open("ab", buffering=0) as file, self.core.reader.reading(self.content, self.entry) as reading:
            self.begin()
            async with aclosing(reading.slices(ByteRange(file.tell(), len(DATA)))) as slices:
                while file.tell() < stop:
                    data = (await anext(slices)).read()[: stop - file.tell()]
                    file.write(changed[file.tell() :][: len(data)] or data)
                    await asyncio.sleep(1.5 * PAUSE_SECONDS)  # containerd is slower than the source.
        await self.core.settled()
        await self.looked()

    def begin(self) -> None:
        self.core.cache.transit.begin(self.entry, OpenFile(os.open(self.path, os.O_RDONLY)))

    def another(self, name: str) -> Layer:
        """A layer of the same size in the same cache."""
        content, entry = self.core.content(DATA, digest=Digest.of(name.encode()))
        return Layer(
            self.core,
            replace(content, is_for_containerd=True, is_verified_by_client=True),
            entry,
            self.path.with_name(name),
        )

    async def looked(self) -> None:
        """Wait until the task of a layer has made a whole round."""
        transit = self.core.cache.transit
        with patch.object(transit, "_situation", wraps=transit._situation) as look:
            await until(lambda: not len(transit) or look.call_count > 2 * len(transit))
            look.reset_mock()  # Its calls refer to the layer's files.

    async def after(self, seconds: float) -> None:
        self.core.clock.now += seconds
        await self.looked()

    async def delete(self) -> None:
        self.path.unlink()
        await until(lambda: all(layer.file is None for layer in self.core.cache.transit._layers.values()))

    async def keep(self) -> None:
        self.core.cache.keep(frozenset([self.entry.meta.content_id]))
        await self.core.cache.transit.wait_if_kept(self.entry)

    async def ended(self) -> None:
        await until(lambda: not any(task.get_name().startswith("transit of") for task in asyncio.all_tasks()))
        assert not len(self.core.cache.transit)
        assert not self.entry.elsewhere
        await until(lambda: not self.core.cache.transit._window)
        assert self.core.cache.usage.deleted_bytes == 0

    @property
    def written(self) -> int:
        """How many chunks the data file has."""
        data = (self.entry.folder / "data").read_bytes()
        return sum(any(data[start : start + CHUNK]) for start in range(0, len(data), CHUNK))

    @property
    def received(self) -> int:
        return self.core.counts.received[SourceKind.UPSTREAM]

    async def read(self) -> bytes:
        """What another client gets."""
        return await self.core.read(
            replace(self.content, is_for_containerd=False, is_verified_by_client=False), self.entry
        )


@asynccontextmanager
async def new_layer(
    folder: Path, source: FakeSource | None = None, quota: int = 1000, min_free: Reserve = NO_RESERVE
) -> AsyncIterator[Layer]:
    """One thread fetches, so that chunks arrive in order."""
    source = source or FakeSource(DATA, [Behaviour(takes_time)])
    with ThreadPoolExecutor(1) as source.executor:
        async with running_core(
            folder / "cache", [source], quota=quota * CHUNK, min_free=min_free, chunk_size=CHUNK
        ) as core:
            core.cache.transit.window_chunks = WINDOW_CHUNKS
            content, entry = core.content(DATA, digest=Digest.of(DATA))
            yield Layer(
                core, replace(content, is_for_containerd=True, is_verified_by_client=True), entry, folder / "ingest"
            )


@pytest.mark.parametrize("right", [None, 1000], ids=["at once", "from two sources"])
async def test_layer_larger_than_the_window_is_served_but_not_written(tmp_path: Path, right: int | None) -> None:
    source = FakeSource(DATA, [Behaviour(dies, right), Behaviour(takes_time)]) if right else None
    async with new_layer(tmp_path, source) as layer:
        await layer.pull()
        assert layer.path.read_bytes() == DATA
        layer.path.rename(tmp_path / "blob")
        await layer.after(LISTING_SECONDS_MAX - 1)
        assert await layer.read() == bytes_of(layer.entry) == DATA
        assert (layer.written, layer.received, layer.entry.verified) == (0, len(DATA), True)
        assert not layer.core.cache.transit._window


@pytest.fixture
def no_polls(quick_polls: None, monkeypatch: pytest.MonkeyPatch) -> None:
    for timer in ("app.cache.transit.layers.LOOK_SECONDS", "app.download.prefetch.CHECK_SECONDS"):
        monkeypatch.setattr(timer, 3600)


@pytest.mark.usefixtures("no_polls")
async def test_progress_of_containerd_drives_the_window_and_prefetching(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("app.download.range_sizes.PULLED_RANGE_BYTES_MAX", 4 * CHUNK)
    async with new_layer(tmp_path) as layer:
        transit = layer.core.cache.transit
        with (
            layer.path.open("ab", buffering=0) as file,
            layer.core.reader.reading(layer.content, layer.entry) as reading,
        ):
            layer.begin()
            async for part in reading.slices():
                await asyncio.sleep(1)
                assert layer.entry.present >= min(CHUNKS, file.tell() // CHUNK + WINDOW_CHUNKS // 2)
                assert len(transit._window) <= WINDOW_CHUNKS
                file.write(part.read())
        assert (layer.path.read_bytes(), layer.written, layer.received) == (DATA, 0, len(DATA))


class WithWholePeer(StandaloneSelector):
    def is_whole_nearby(self, content: Content) -> bool:
        return True


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize(
    ("fetch_seconds", "ahead"), [(0.001, NEARBY_CHUNKS), (0.1, 3 * NEARBY_CHUNKS)], ids=["a fast peer", "a slow peer"]
)
async def test_layer_from_a_peer_is_fetched_only_as_far_ahead_as_a_fetch_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fetch_seconds: float, ahead: int
) -> None:
    def sends(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        time.sleep(fetch_seconds)
        good(behaviour, data, span, sink)

    monkeypatch.setattr("app.download.range_sizes.STORED_BYTES_PER_S", 245 * CHUNK)
    source = FakeSource(DATA, [Behaviour(sends)])
    async with running_core(tmp_path / "cache", WithWholePeer([], source), chunk_size=CHUNK) as core:
        content, entry = core.content(DATA, digest=Digest.of(DATA))
        layer = Layer(
            core, replace(content, is_for_containerd=True, is_verified_by_client=True), entry, tmp_path / "ingest"
        )
        with layer.path.open("ab", buffering=0) as file, core.reader.reading(layer.content, entry) as reading:
            layer.begin()
            async for part in reading.slices():
                await asyncio.sleep(1)
                if (stored := file.tell() // CHUNK) >= NEARBY_CHUNKS:  # The first fetch was not timed.
                    assert min(CHUNKS, stored + ahead) <= entry.present < stored + ahead + NEARBY_CHUNKS
                file.write(part.read())
    assert layer.path.read_bytes() == DATA
    assert {len(span) for _, span in source.fetched[:-1]} == {NEARBY_CHUNKS * CHUNK}


async def test_layer_is_not_hashed_while_containerd_unpacks_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.digest_verification.LEFT_SECONDS", 0.001)
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        await layer.after(LISTING_SECONDS_MAX - 1)
        await layer.core.settled()
        assert not layer.entry.verified
        await layer.delete()
        await until(lambda: layer.entry.verified)


async def test_runs_are_short_enough_for_the_window(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.download.range_sizes.PULLED_RANGE_BYTES_MAX", 2 * CHUNK)
    source = FakeSource(DATA)
    async with running_core(tmp_path / "cache", [InRuns(source)], chunk_size=CHUNK) as core:
        await Layer(core, *core.content(DATA), tmp_path / "ingest").pull()
    assert max(len(span) for _, span in source.fetched) == 2 * CHUNK


async def test_files_are_closed_when_the_entry_is_replaced(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        with no_file_left_open() as are_closed:
            await layer.pull()
            with layer.core.reader.reading(layer.content, layer.entry):
                layer.core.cache.forget(layer.entry)
                await layer.looked()
                assert await layer.read() == DATA, "a client can finish"
            await layer.ended()
            assert layer.received == len(DATA)
            layer.entry.close()
            await until(are_closed)


@pytest.mark.system
class TestContainerdWithItsOwnDisk:
    MIN_FREE = 2 * CHUNKS * CHUNK

    @asynccontextmanager
    async def new_layer(self, folder: Path, min_free: int = MIN_FREE, burst: int = CHUNK) -> AsyncIterator[Layer]:
        """By default, `BURST_BYTES` is scaled down with the disk, so that the reserve decides."""
        (folder / "ssd").mkdir()
        with memory_disk(folder / "ssd", 2 * self.MIN_FREE) as disk, patch.object(files, "BURST_BYTES", burst):
            async with new_layer(folder, min_free=Reserve(size=min_free)) as layer:
                yield replace(layer, path=disk / "ingest")

    def take_reserve(self, layer: Layer) -> None:
        free = disk_of(layer.path.parent).free
        layer.path.with_name("snapshot").write_bytes(bytes(free - self.MIN_FREE + 1))

    async def test_deleted_file_counts_until_it_is_copied(self, tmp_path: Path) -> None:
        async with self.new_layer(tmp_path) as layer:
            await layer.pull()
            await layer.delete()
            await layer.looked()
            assert (layer.written, layer.core.cache.usage.disk_bytes) == (0, len(DATA))
            await layer.after(CALM_SECONDS)
            await layer.ended()
            assert (await layer.read(), layer.received) == (DATA, len(DATA))
            await until(lambda: disk_of(layer.path.parent).free == 2 * self.MIN_FREE)

    async def test_deleted_file_gives_the_reserve_back(self, tmp_path: Path) -> None:
        async with self.new_layer(tmp_path) as layer:
            await layer.pull()
            self.take_reserve(layer)
            await layer.looked()
            assert layer.entry.whole, "closing the file would free nothing yet"
            await layer.delete()
            await layer.ended()
            await until(lambda: disk_of(layer.path.parent).free > self.MIN_FREE)

    async def test_cache_without_a_reserve_causes_no_disk_pressure(self, tmp_path: Path) -> None:
        async with self.new_layer(tmp_path, min_free=0) as layer:
            await layer.pull()
            disk = disk_of(layer.path.parent)
            threshold = int(0.15 * disk.size)
            layer.path.with_name("snapshot").write_bytes(bytes(disk.free - threshold))
            await layer.delete()
            await until(lambda: disk_of(layer.path.parent).free > threshold)

    async def test_pull_that_fills_a_small_disk_between_two_measurements_fits(self, tmp_path: Path) -> None:
        async with self.new_layer(tmp_path, min_free=0, burst=files.BURST_BYTES) as layer:
            await layer.pull()
            await layer.delete()
            await layer.looked()
            layer.path.with_name("snapshot").write_bytes(bytes(2 * self.MIN_FREE))  # Blocks the layer's task.
            assert (await layer.read(), layer.received) == (DATA, len(DATA))

    async def test_layer_is_cached_if_its_file_could_not_stay_open(self, tmp_path: Path) -> None:
        async with self.new_layer(tmp_path) as layer:
            self.take_reserve(layer)
            await layer.pull()
            assert (layer.path.read_bytes(), layer.written) == (DATA, CHUNKS)


async def test_chunks_beyond_the_window_are_written(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        layer.path.touch()
        layer.begin()
        assert await layer.read() == DATA
        await layer.core.settled()
        assert layer.written == CHUNKS - WINDOW_CHUNKS
        with layer.core.reader.reading(layer.content, layer.entry):
            await layer.after(STALL_SECONDS)
            assert layer.written == CHUNKS - WINDOW_CHUNKS, "containerd may be waiting for the disk"
        await layer.ended()
        assert layer.written == CHUNKS


@pytest.mark.parametrize("reason", ["discarded", "never listed", "kept"])
async def test_cache_gets_its_own_copy(tmp_path: Path, reason: str) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        if reason == "kept":
            await layer.keep()
            assert layer.written == CHUNKS
        elif reason == "discarded":
            await layer.delete()
            await layer.after(CALM_SECONDS - 1)
            assert (layer.written, layer.core.cache.used_bytes) == (0, len(DATA)), "the pod starts first"
            await layer.after(1)
        else:
            await layer.after(LISTING_SECONDS_MAX)
        await layer.ended()
    async with new_layer(tmp_path, FakeSource(DATA, [])) as restarted:
        assert await restarted.read() == DATA


@pytest.mark.parametrize("pause", [0, STALL_SECONDS, CALM_SECONDS])
@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "resumed"])
async def test_cancelled_pull_is_repeated_without_upstream(tmp_path: Path, is_deleted: bool, pause: float) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull(HALF)
        if is_deleted:
            await layer.delete()
        await layer.after(pause)
        await layer.pull()
        assert (layer.path.read_bytes(), layer.received) == (DATA, len(DATA))
        await until(lambda: all(os.fstat(file.fileno()).st_nlink for file in layer.entry.elsewhere.values()))
        assert await layer.read() == DATA


async def test_resumed_pull_finds_the_chunks_of_a_former_process(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull(HALF)
    async with new_layer(tmp_path) as layer:
        assert not layer.entry.present
        await layer.pull()
        assert await layer.read() == layer.path.read_bytes() == DATA
        assert layer.received == len(DATA) - HALF * CHUNK


@pytest.mark.parametrize("is_kept", [False, True], ids=["read", "kept"])
async def test_other_bytes_in_the_file_of_containerd_are_never_served(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_kept: bool
) -> None:
    """Otherwise a client that names the digest of a private layer would get that from containerd's file."""
    caplog.set_level("INFO")
    wrong = HALF // 4
    async with new_layer(tmp_path) as layer:
        await layer.pull(wrong, changed=pattern(len(DATA), seed=1))
        if is_kept:
            await layer.keep()
            assert not any(map(layer.entry.has, range(wrong)))
        assert await layer.read() == DATA
        await layer.after(STALL_SECONDS)
        await layer.ended()
        assert (await layer.read(), layer.received) == (DATA, len(DATA) + wrong * CHUNK)
        assert "differs in containerd's file" in caplog.text


@pytest.mark.parametrize("is_asked_at_once", [False, True], ids=["later", "at once"])
async def test_truncated_file_is_not_read(tmp_path: Path, is_asked_at_once: bool) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull(HALF)
        layer.path.write_bytes(b"")
        if not is_asked_at_once:
            await until(lambda: not layer.entry.has(0))
        await layer.pull()
        assert await layer.read() == layer.path.read_bytes() == DATA


@asynccontextmanager
async def layer_in_window(folder: Path) -> AsyncIterator[Layer]:
    """The first WINDOW_CHUNKS chunks are in memory, and containerd's file is empty."""
    async with new_layer(folder) as layer:
        layer.path.touch()
        layer.begin()
        await layer.read()
        await layer.core.settled()
        yield layer


async def test_pinned_chunk_stays_where_it_was_checked(tmp_path: Path) -> None:
    async with layer_in_window(tmp_path) as layer:
        with layer.entry.pinned(0, 1):
            layer.path.write_bytes(bytes(len(DATA)))
            await layer.looked()
            assert layer.entry.file_of(0).read(0, CHUNK) == DATA[:CHUNK]
            assert (len(layer.core.cache.transit._window), layer.written) == (1, CHUNKS - WINDOW_CHUNKS)
        await layer.looked()
        assert not layer.core.cache.transit._window


@pytest.mark.parametrize("is_ahead", [False, True], ids=["for a client", "ahead of a client"])
async def test_check_does_not_count_for_a_chunk_that_moves_meanwhile(tmp_path: Path, is_ahead: bool) -> None:
    """Chunk n moves to a file with other bytes, n turns of the event loop after its check has begun."""

    async def at_once(function: Callable[..., object], *arguments: object) -> object:
        result = function(*arguments)
        await asyncio.sleep(0)
        return result

    async def read_if_right(index: int) -> bytes | None:
        if is_ahead:
            cache.checks_ahead.start(entry, range(index, index + 1))
            await cache.checks_ahead.wait(entry, index)
        return entry.file_of(index).read(index * CHUNK, CHUNK) if await cache.check(entry, index) else None

    async with layer_in_window(tmp_path) as layer:
        cache, entry = layer.core.cache, layer.entry
        with patch.object(layer.core.threads, "disk", at_once):
            for index in range(12):
                entry.distrust(index, index + 1)
                reading = asyncio.create_task(read_if_right(index))
                for _ in range(index):
                    await asyncio.sleep(0)
                os.truncate(layer.path, (index + 1) * CHUNK)
                cache.transit.note_progress(entry)
                assert await reading in (DATA[index * CHUNK :][:CHUNK], None)


async def test_dropped_chunk_keeps_its_bytes_and_its_place_in_the_window_for_a_reader(tmp_path: Path) -> None:
    async with layer_in_window(tmp_path) as layer:
        (being_sent,) = layer.entry.slices(ByteRange(0, CHUNK))
        layer.core.cache.drop(layer.entry, range(1))
        assert await layer.read() == DATA
        assert being_sent.read() == DATA[:CHUNK]
        assert 0 not in layer.entry.elsewhere, "the window was still full"
        del being_sent
        assert len(layer.core.cache.transit._window) == WINDOW_CHUNKS - 1


async def test_deleted_file_is_not_copied_while_another_image_is_pulled(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        await layer.delete()
        await layer.after(CALM_SECONDS - 1)
        layer.core.cache.transit.note_pulls([[layer.another("second").entry]])
        await layer.after(CALM_SECONDS - 1)
        await layer.looked()
        assert layer.written == 0
        await layer.after(1)
        await until(lambda: layer.written == CHUNKS)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["stored", "discarded"])
async def test_early_layer_of_a_long_pull_is_copied_only_after_that_pull(tmp_path: Path, is_deleted: bool) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        if is_deleted:
            await layer.delete()
        layer.core.clock.now += 2 * LISTING_SECONDS_MAX
        layer.core.cache.transit.note_pulls([[layer.entry]])
        await layer.looked()
        assert layer.written == 0
        layer.core.clock.now += LISTING_SECONDS_MAX
        layer.core.cache.transit.note_pulls([[layer.another("of another image").entry]])
        await layer.ended()
        assert layer.written == CHUNKS


async def test_wrong_layer_is_found_in_the_file_of_containerd(tmp_path: Path) -> None:
    async with new_layer(tmp_path, FakeSource(b"?" + DATA[1:])) as layer:
        await layer.pull()
        await layer.delete()
        with pytest.raises(DigestMismatch):
            await layer.pull()
        await layer.ended()
        assert len(layer.core.cache) == 0


async def test_deleted_file_is_the_only_copy_until_its_space_is_needed(tmp_path: Path) -> None:
    async with new_layer(tmp_path, quota=150) as layer:
        await layer.pull()
        await layer.delete()
        await layer.after(LISTING_SECONDS_MAX)
        assert await layer.read() == DATA
        assert (layer.written, layer.received, layer.core.cache.used_bytes) == (0, len(DATA), len(DATA))
        layer.core.cache.make_room(60 * CHUNK)
        await layer.ended()
        assert layer.core.cache.used_bytes == 0


@pytest.mark.parametrize(("quota", "written"), [(250, 0), (310, CHUNKS)])
async def test_copy_evicts_no_layer_in_transit(tmp_path: Path, quota: int, written: int) -> None:
    async with new_layer(tmp_path, quota=quota) as first:
        second = first.another("second")
        await first.pull()
        await first.after(1)
        await second.pull()
        first.path.unlink()
        await second.delete()
        await first.after(CALM_SECONDS)
        await (first.ended() if written else first.looked())
        assert [(one.entry.present, one.written) for one in (first, second)] == [(CHUNKS, written)] * 2


@pytest.mark.parametrize("is_older", [False, True], ids=["of the same pull", "older"])
async def test_copy_evicts_only_older_content(tmp_path: Path, is_older: bool) -> None:
    async with new_layer(tmp_path, quota=250) as copied:
        await copied.pull()
        await copied.delete()
        await copied.after(CALM_SECONDS)
        await copied.ended()
        await copied.after(SAME_PULL_SECONDS if is_older else 0)
        layer = copied.another("second")
        await layer.pull()
        await layer.delete()
        await layer.after(CALM_SECONDS)
        await (layer.ended() if is_older else layer.looked())
        assert layer.entry.whole
        assert (layer.written, copied.entry.whole) == ((CHUNKS, False) if is_older else (0, True))


async def test_deleted_file_that_exceeds_the_cache_is_closed(tmp_path: Path) -> None:
    async with new_layer(tmp_path, quota=32) as layer:
        await layer.pull()
        assert (layer.path.read_bytes(), layer.written, layer.received) == (DATA, 0, len(DATA))
        await layer.delete()
        await layer.ended()


@pytest.mark.parametrize("reason", ["copied", "evicted", "forgotten"])
async def test_deleted_file_is_not_closed_on_the_event_loop(tmp_path: Path, reason: str) -> None:
    closed_by: list[threading.Thread] = []
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        await layer.delete()
        weakref.finalize(layer.entry.elsewhere[0], lambda: closed_by.append(threading.current_thread()))
        if reason == "copied":
            layer.core.clock.now += CALM_SECONDS
        elif reason == "evicted":
            layer.core.cache.make_room(layer.core.cache.limit - CHUNK * HALF)
        else:
            layer.core.cache.forget(layer.entry)
        await until(lambda: closed_by)
        assert closed_by != [threading.current_thread()]


async def test_deleted_file_counts_with_its_whole_size(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.core.read(layer.content, layer.entry, ByteRange(0, HALF * CHUNK))
        await layer.pull()
        await layer.delete()
        usage = layer.core.cache.usage
        await until(lambda: usage.disk_bytes > len(DATA) + (HALF - 1) * CHUNK)
        await layer.after(CALM_SECONDS)
        await layer.ended()
        assert usage.disk_bytes == len(DATA)


async def test_copy_that_the_disk_refuses_is_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        await layer.delete()
        with monkeypatch.context() as full:
            full.setattr(DataFile, "write", refuse)
            await layer.after(CALM_SECONDS)
            await layer.ended()
        assert layer.core.cache.used_bytes == 0
        assert await layer.read() == DATA


@pytest.mark.parametrize("is_asked_again", [False, True], ids=["later", "when asked again"])
async def test_kept_layer_that_the_disk_refuses_stays_and_is_copied(tmp_path: Path, is_asked_again: bool) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        await layer.delete()
        with patch.object(DataFile, "write", side_effect=refuse) as write:
            with pytest.raises(NotCached, match="No space left"):
                await layer.keep()
            await layer.after(RETRY_SECONDS - 1)
            assert (layer.entry.present, write.call_count) == (CHUNKS, 1)
        await (layer.keep() if is_asked_again else layer.after(1))
        await layer.ended()
        assert (await layer.read(), layer.written, layer.received) == (DATA, CHUNKS, len(DATA))


async def test_kept_chunk_overwrites_its_place_when_nobody_reads_that(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull()
        with layer.entry.pinned(0, 1):
            layer.core.cache.drop(layer.entry, range(1))
        await layer.delete()
        layer.path.write_bytes(DATA)
        layer.begin()
        await layer.looked()
        assert (layer.entry.whole, layer.entry.has_free_place(0)) == (True, False)
        with layer.entry.pinned(0, 1):
            keeping = asyncio.create_task(layer.keep())
            await until(lambda: list(layer.entry.elsewhere) == [0])
        await keeping
        assert (layer.entry.present, layer.written) == (CHUNKS, CHUNKS)


async def test_transit_that_fails_leaves_nothing_open(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull(HALF)
        await layer.delete()
        entry, cache = layer.entry, layer.core.cache
        deleted = weakref.ref(entry.elsewhere[0])
        layer.path.touch()
        layer.begin()
        last = CHUNKS - 1
        cache.drop(entry, range(last, CHUNKS))
        cache.transit.place(entry, last)
        with entry.pinned(last, CHUNKS), patch.object(cache.transit, "_look", refuse):  # As a fetch that is under way.
            await until(lambda: not len(cache.transit))
            assert list(entry.elsewhere) == [last]
            entry.elsewhere[last].write(DATA[last * CHUNK :], last * CHUNK)
            cache.commit(entry, last, hash_of(entry.elsewhere[last], entry.span(last)))
        await until(lambda: not (entry.elsewhere or deleted()))
        await layer.ended()
        assert "loses the chunks" in caplog.text
        assert await layer.read() == DATA


async def test_nothing_is_written_after_a_handover(tmp_path: Path) -> None:
    async with new_layer(tmp_path) as layer:
        await layer.pull(HALF)
        data = layer.entry.folder / "data"
        with layer.core.reader.reading(layer.content, layer.entry):
            layer.core.cache.hand_over()
            await layer.delete()
            await layer.after(LISTING_SECONDS_MAX)
            assert await layer.read() == DATA
        await layer.ended()
        assert not data.read_bytes()


@pytest.mark.parametrize(
    ("cgroups", "limits", "mib"),
    [
        pytest.param("0::/", {"memory.max": 256 << 20}, 64, id="container"),
        pytest.param("0::/a/b", {"a/memory.max": 128 << 20, "a/b/memory.max": "max"}, 32, id="limit of an ancestor"),
        pytest.param("2:cpu:/\n1:memory:/pod", {"memory/memory.limit_in_bytes": 256 << 20}, 64, id="version 1"),
        pytest.param("0::/", {"memory.max": "max"}, WINDOW_BYTES_MAX >> 20, id="no limit"),
    ],
)
def test_window_fits_into_the_memory_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cgroups: str, limits: dict[str, object], mib: int
) -> None:
    monkeypatch.setattr("app.cache.transit.window.HOST_SHARE", 1.0)
    texts = {"proc/self/cgroup": cgroups} | {f"sys/fs/cgroup/{name}": value for name, value in limits.items()}
    for name, value in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    assert window_bytes(tmp_path) == mib << 20
