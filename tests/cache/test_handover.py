"""Two processes share a cache folder: the old owner still sends while the new one fetches and evicts."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, aclosing
from pathlib import Path

from app.cache.document_table import NameTable
from app.cache.layout import Layout
from app.cache.ownership import is_owned, owned
from app.content.byte_range import ByteRange
from app.content.names import Name, Resolution
from app.content.source import Sink, SourceKind
from tests.cache.unopened import unopened_cache
from tests.content.core import CHUNK, Behaviour, FakeSource, good, pattern, running_core
from tests.support.waiting import hold_until, until

CHUNKS = 200
QUOTA = 250 * CHUNK


async def test_old_owner_continues_reading_while_the_new_one_evicts(tmp_path: Path) -> None:
    data, other = pattern(CHUNKS * CHUNK), pattern(CHUNKS * CHUNK, seed=1)
    async with running_core(tmp_path, [FakeSource(data)], quota=QUOTA) as old:
        content, entry = old.content(data)
        await old.read(content, entry, ByteRange(0, len(data) // 2))
        await old.settled()
        with old.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices()) as slices:
                parts = [await anext(slices)]
                old.cache.hand_over()
                async with running_core(tmp_path, [FakeSource(other)], quota=QUOTA) as new:
                    assert new.cache.used_bytes == len(data) // 2
                    assert await new.read(*new.content(other, name="other")) == other
                    assert new.cache.get(content.key) is None, "evicted"
                    parts += [part async for part in slices]
                    await new.assert_nothing_is_left_behind()
        assert b"".join(part.read() for part in parts) == data


async def test_old_owner_keeps_only_files_in_use_open(tmp_path: Path) -> None:
    """The disk frees a deleted file only when no process has it open."""
    data = pattern(4 * CHUNK)
    async with AsyncExitStack() as old_process:
        old = await old_process.enter_async_context(running_core(tmp_path, [FakeSource(data)]))
        idle = await old.cached(data)
        old.clock.now += 60
        recent = await old.cached(data, name="recent")
        old.cache.hand_over()
        assert open_data_files(tmp_path) == [old.cache.layout.content(recent[0].key) / "data"]
        assert old.cache.used_bytes == len(data)
        assert await old.read(*recent) == data
        assert await old.read(*idle) == data, "fetched again"
        await old_process.aclose()
        assert open_data_files(tmp_path) == [], "although the process still runs and refers to the cache"
        assert len(old.cache) == 2


def open_data_files(folder: Path) -> list[Path]:
    """The files of cached content in `folder` that this process has open."""
    files = [Path(os.path.realpath(entry)) for entry in Path("/proc/self/fd").iterdir()]
    return [file for file in files if file.name == "data" and file.is_relative_to(folder)]


def test_folder_stays_shared_after_two_quick_takeovers(tmp_path: Path) -> None:
    """The second owner looks for the first one's lock even after it has handed the folder over itself."""
    layout = Layout(tmp_path)
    with ExitStack() as first, ExitStack() as second, ExitStack() as third:
        first.enter_context(owned(layout)).hand_over()
        former = second.enter_context(owned(layout))
        assert former.is_shared
        former.hand_over()
        assert former.is_shared
        first.close()
        assert former.is_shared
        owner = third.enter_context(owned(layout))
        assert owner.is_shared, "the second owner still sends"
        second.close()
        assert not owner.is_shared


def test_names_are_loaded_while_the_old_owner_deletes_one(tmp_path: Path) -> None:
    """It does so if upstream does not know the name any more."""

    class DeletesOne(Layout):
        def names(self) -> Iterator[Path]:
            paths = list(super().names())
            paths[0].unlink()
            return iter(paths)

    names, resolution = [Name.of_tag("reg.test", "app", tag) for tag in ("v1", "v2")], Resolution(3)
    for name in names:
        NameTable(unopened_cache(tmp_path)).put(name, resolution)
    cache = unopened_cache(tmp_path)
    cache.layout = DeletesOne(tmp_path)
    table = NameTable(cache)
    assert sorted([table.get(name) for name in names], key=bool) == [None, resolution]


async def test_chunk_fetched_by_both_owners_is_not_overwritten(tmp_path: Path) -> None:
    """The old owner's client has the first bytes in its socket while a peer sends wrong ones to the new owner."""
    data, may_continue = pattern(4 * CHUNK), threading.Event()

    def pauses(_behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        half = span.start + len(span) // 2
        for start in range(span.start, half, CHUNK // 8):
            sink.write(data[start : start + CHUNK // 8])
            time.sleep(0.03)  # Slow bytes are released immediately.
        hold_until(may_continue)
        good(_behaviour, data, ByteRange(half, span.stop), sink)

    async with AsyncExitStack() as old_process:
        old = await old_process.enter_async_context(running_core(tmp_path, [FakeSource(data, [Behaviour(pauses)])]))
        content, entry = old.content(data)
        reading = old_process.enter_context(old.reader.reading(content, entry))
        slices = await old_process.enter_async_context(aclosing(reading.slices(ByteRange(0, CHUNK))))
        first = await anext(slices)
        old.cache.hand_over()
        assert not is_owned(tmp_path)
        liar = FakeSource(bytes(len(data)), kind=SourceKind.PEER)
        async with running_core(tmp_path, [liar, FakeSource(data)]) as new:
            assert is_owned(tmp_path)
            new_entry = new.cache.get(content.key)
            assert new_entry is not None
            assert await new.read(content, new_entry, ByteRange(0, CHUNK)) == data[:CHUNK]
            assert first.read() == data[: first.count], "the socket still refers to these bytes"
            may_continue.set()
            rest = [part async for part in slices]
            assert b"".join(part.read() for part in [first, *rest]) == data[:CHUNK]
            assert new_entry.present == 0
            await old_process.aclose()
            await until(lambda: not new_entry.is_shared)
            new.downloader._in_memory.clear()
            assert await new.read(content, new_entry) == data
            await new.settled()
            assert new_entry.whole
            assert os.pread(new_entry.file().fileno(), len(data), 0) == data
