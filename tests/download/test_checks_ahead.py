"""Chunks whose checks have expired are hashed before a client reaches them."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

import pytest

from app.cache.checks_ahead import AHEAD_CHUNKS
from app.cache.chunk_cache import TRUST_SECONDS
from app.cache.entry import Entry
from app.cache.open_file import Slice
from app.content.byte_range import ByteRange
from app.content.source import Content
from tests.content.core import CHUNK, FakeSource, RunningCore, pattern, running_core

CHUNKS = 3 * AHEAD_CHUNKS
DATA = pattern(CHUNKS * CHUNK)


async def expired(core: RunningCore) -> tuple[Content, Entry]:
    content, entry = await core.cached(DATA)
    core.clock.now += TRUST_SECONDS
    return content, entry


async def checked(core: RunningCore, entry: Entry) -> list[int]:
    """The chunks with a valid check, after all groups have ended."""
    for index in range(CHUNKS):
        await core.cache.checks_ahead.wait(entry, index)
    return [index for index in range(CHUNKS) if core.cache.is_fresh(entry, index)]


async def rest_of(slices: AsyncGenerator[Slice]) -> bytes:
    return b"".join([part.read() async for part in slices])


async def test_checks_stay_a_limited_distance_ahead_of_a_paused_client(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = await expired(core)
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices()) as slices:
                first = (await anext(slices)).read()
                assert await checked(core, entry) == list(range(1 + AHEAD_CHUNKS))
                assert first + await rest_of(slices) == DATA
        await core.assert_nothing_is_left_behind()


@pytest.mark.parametrize("stop", [2, 20])
async def test_nothing_is_checked_beyond_the_requested_range(tmp_path: Path, stop: int) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = await expired(core)
        assert await core.read(content, entry, ByteRange(0, stop * CHUNK)) == DATA[: stop * CHUNK]
        assert await checked(core, entry) == list(range(stop))


@pytest.mark.parametrize("damaged", [1, 5, AHEAD_CHUNKS + 1, CHUNKS - 1])
async def test_only_a_damaged_chunk_is_fetched_again(tmp_path: Path, damaged: int) -> None:
    source = FakeSource(DATA)
    async with running_core(tmp_path, [source]) as core:
        content, entry = await expired(core)
        entry.file().write(b"damage", damaged * CHUNK)
        source.fetched.clear()
        assert await core.read(content, entry) == DATA
        assert [index for index, _ in source.fetched] == [damaged]
        await core.assert_nothing_is_left_behind()


async def test_chunks_that_are_evicted_during_their_check_are_fetched_again(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = await expired(core)
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices()) as slices:
                first = (await anext(slices)).read()
                core.cache.drop(entry, range(4, 20))
                assert await checked(core, entry) == [*range(4), *range(20, 1 + AHEAD_CHUNKS)]
                assert first + await rest_of(slices) == DATA
        await core.assert_nothing_is_left_behind()
