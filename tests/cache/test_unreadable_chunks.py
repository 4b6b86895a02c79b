"""The disk cannot read chunks that were correct a moment ago, so a response from them is aborted."""

import os
from contextlib import aclosing
from pathlib import Path

import pytest

from tests.content.core import CHUNK, FakeSource, pattern, running_core


async def test_unreadable_chunks_are_fetched_again_for_the_next_request(tmp_path: Path) -> None:
    data = pattern(5 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)]) as core:
        content, entry = await core.cached(data)
        os.truncate(f"{entry.folder}/data", 2 * CHUNK)
        with core.reader.reading(content, entry) as reading, pytest.raises(OSError, match="the file ends"):
            slices = reading.slices()
            async for part in slices:
                try:
                    part.read()
                except OSError as error:
                    await slices.athrow(error)
        assert await core.read(content, entry) == data


async def test_chunks_are_not_hashed_again_after_a_client_has_left(tmp_path: Path) -> None:
    """containerd requests a layer from several positions to its end, and reads only a part of each response."""
    data = pattern(5 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)]) as core:
        content, entry = await core.cached(data)
        with core.reader.reading(content, entry) as reading:
            async with aclosing(reading.slices()) as slices:
                await anext(slices)
        assert all(core.cache.is_fresh(entry, index) for index in range(5))
