"""Clients read a chunk while a thread still receives it."""

import asyncio
import os
import random
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.layout import Meta
from app.cache.open_file import OpenFile
from app.content.key import ContentKey
from app.content.source import SourceKind
from app.download.fill import NOTIFY_BYTES, NOTIFY_SECONDS, Fill, FillSink
from app.errors import SourceUnavailable

SIZE = 8 * NOTIFY_BYTES + 1000
DATA = random.Random(1).randbytes(SIZE)


@pytest.fixture
async def fill() -> Fill:
    meta = Meta(key=ContentKey("url:" + 64 * "a"), size=SIZE, chunk_size=SIZE)
    return Fill(Entry(meta, None), 0, location=None, loop=asyncio.get_running_loop())


def open_sink(fill: Fill, kind: SourceKind = SourceKind.UPSTREAM) -> FillSink:
    return fill.sink(cast("Any", SimpleNamespace(kind=kind, trusted=kind is SourceKind.UPSTREAM)))


async def read(fill: Fill) -> bytes:
    """Read the whole chunk like a client, each time that more bytes are released."""
    got = b""
    while len(got) < SIZE:
        await fill.wait_beyond(len(got))
        got += fill.slice(len(got), fill.released).read()
    return got


async def test_readers_get_all_bytes_while_others_leave(fill: Fill) -> None:
    sink = open_sink(fill)

    def write_all() -> None:
        rng, position = random.Random(2), 0
        while position < SIZE:
            step = rng.randrange(1, NOTIFY_BYTES)
            sink.write(DATA[position : position + step])
            position += step

    readers = [asyncio.create_task(read(fill)) for _ in range(20)]
    await asyncio.sleep(0)
    for leaver in readers[::3]:
        leaver.cancel()
    async with asyncio.timeout(30):
        await asyncio.to_thread(write_all)
        for number, reader in enumerate(readers):
            if number % 3:
                assert await reader == DATA
    assert fill.waiting == 0


async def test_two_writes_before_the_loop_runs_cause_one_notification(fill: Fill) -> None:
    sink, notifications = open_sink(fill), 0
    loop = asyncio.get_running_loop()

    def counting(*_: object) -> None:
        nonlocal notifications
        notifications += 1
        loop.call_soon(fill._notify)

    fill._loop = cast("Any", SimpleNamespace(call_soon_threadsafe=counting, create_future=loop.create_future))
    reader = asyncio.create_task(fill.wait_beyond(0))
    await asyncio.sleep(0)
    sink.write(DATA[:NOTIFY_BYTES])
    sink.write(DATA[NOTIFY_BYTES : 2 * NOTIFY_BYTES])
    assert notifications == 1
    await reader
    assert fill.released == 2 * NOTIFY_BYTES
    follower = asyncio.create_task(fill.wait_beyond(fill.released))
    await asyncio.sleep(0)
    sink.write(DATA[2 * NOTIFY_BYTES : 3 * NOTIFY_BYTES])
    assert notifications == 2
    await follower


async def test_bytes_of_a_peer_are_released_after_verification(fill: Fill) -> None:
    sink = open_sink(fill, SourceKind.PEER)
    reader = asyncio.create_task(read(fill))
    await asyncio.to_thread(sink.write, DATA)
    await asyncio.sleep(0)
    assert not reader.done()
    assert fill.released == 0
    fill.finish()
    assert await reader == DATA


async def received(fill: Fill, start: int = 0, stop: int = SIZE) -> bytes:
    """Return the bytes that a client receives from `start` up to `stop`."""
    got, position = bytearray(), start
    while position < stop:
        await fill.wait_beyond(position)
        until = min(stop, fill.released)
        if position == until:
            assert fill.error is not None
            break
        got += fill.slice(position, until).read()
        position = until
    return bytes(got)


def write_in_pieces(sink: FillSink, stop: int = SIZE) -> None:
    """Write the first `stop` bytes in pieces; called in a thread."""
    for position in range(0, stop, NOTIFY_BYTES):
        sink.write(DATA[position : min(position + NOTIFY_BYTES, stop)])


async def test_range_is_complete_before_the_chunk_is(fill: Fill) -> None:
    sink = open_sink(fill)
    reading = asyncio.create_task(received(fill, 100, NOTIFY_BYTES + 7))
    await asyncio.to_thread(write_in_pieces, sink, 2 * NOTIFY_BYTES)
    async with asyncio.timeout(30):
        assert await reading == DATA[100 : NOTIFY_BYTES + 7]


@pytest.mark.parametrize("seed", range(5))
async def test_remaining_readers_get_every_byte(fill: Fill, seed: int) -> None:
    sink, rng = open_sink(fill), random.Random(seed)
    readers = [asyncio.create_task(received(fill)) for _ in range(6)]
    writing = asyncio.create_task(asyncio.to_thread(write_in_pieces, sink))
    for reader in readers:
        if rng.random() < 0.4:
            await asyncio.sleep(rng.random() * 0.003)
            reader.cancel()
    await writing
    fill.finish()
    async with asyncio.timeout(30):
        await asyncio.wait(readers)
    assert all(reader.cancelled() or reader.result() == DATA for reader in readers)
    assert fill.waiting == 0


async def test_reader_gets_what_arrived_before_the_source_failed(fill: Fill) -> None:
    sink = open_sink(fill)
    reading = asyncio.create_task(received(fill))
    await asyncio.to_thread(write_in_pieces, sink, NOTIFY_BYTES)
    fill.fail(SourceUnavailable("gone"))
    assert await reading == DATA[:NOTIFY_BYTES]


async def test_unreleased_bytes_are_dropped_from_the_checksum(fill: Fill) -> None:
    """Closing the sink releases the last bytes from upstream, but not those from a peer."""
    half, end = 3 * NOTIFY_BYTES, 3 * NOTIFY_BYTES + 1234
    upstream = FillSink(fill, trusted=True, expected=[], clock=lambda: 0.0)
    upstream.write(DATA[:half])
    upstream.write(DATA[half:end])
    assert fill.released == half
    upstream.close()
    assert fill.released == fill.position == end

    peer = open_sink(fill, SourceKind.PEER)
    peer.write(b"\0" * (SIZE - end))
    assert fill.released == end
    peer.close()
    assert fill.position == end

    retry = open_sink(fill)
    retry.write(DATA[end:])
    assert fill.complete(retry) == checksum_of(DATA)


async def test_slow_bytes_are_released_after_a_time(fill: Fill) -> None:
    now = 0.0
    sink = FillSink(fill, trusted=True, expected=[], clock=lambda: now)
    sink.write(DATA[:1000])
    assert fill.released == 0
    now += NOTIFY_SECONDS
    sink.write(DATA[1000:2000])
    assert fill.released == 2000
    sink.write(DATA[2000:3000])
    assert fill.released == 2000
    now += NOTIFY_SECONDS
    sink.write(DATA[3000:4000])
    assert fill.released == 4000
    assert fill.slice(0, 4000).read() == DATA[:4000]


async def test_failed_chunk_keeps_only_the_space_of_received_bytes(fill: Fill, tmp_path: Path) -> None:
    """Otherwise an upstream that sends one byte of each chunk would fill the disk without the cache counting it."""
    fill.file = OpenFile(os.open(tmp_path / "data", os.O_RDWR | os.O_CREAT))
    open_sink(fill).write(DATA[:5000])
    reserved = os.fstat(fill.file.fileno()).st_blocks * 512
    fill.fail(SourceUnavailable("gone"))
    left = os.fstat(fill.file.fileno()).st_blocks * 512
    assert reserved >= SIZE
    assert left <= 16 << 10
    assert os.pread(fill.file.fileno(), 5000, 0) == DATA[:5000]


async def test_bytes_written_while_a_chunk_fails_are_kept(fill: Fill, monkeypatch: pytest.MonkeyPatch) -> None:
    """An upstream without range support continues to send, although no client waits for this chunk any more."""
    sink = open_sink(fill)
    sink.write(DATA[:NOTIFY_BYTES])
    writing = threading.Thread(target=sink.write, args=(DATA[NOTIFY_BYTES : 2 * NOTIFY_BYTES],))
    punch = OpenFile.punch

    def slowly(self: OpenFile, offset: int, length: int) -> bool:
        writing.start()
        time.sleep(1)  # The write must wait until `punch` has returned.
        return punch(self, offset, length)

    monkeypatch.setattr(OpenFile, "punch", slowly)
    fill.fail(SourceUnavailable("gone"))
    writing.join()
    assert fill.released == 2 * NOTIFY_BYTES
    assert fill.slice(0, fill.released).read() == DATA[: fill.released]
