"""Memory and the quota follow the bytes that the cache has, not the sizes that upstream states."""

import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.hashing import ChunkHash, checksum_of
from app.cache.layout import CHUNKS_MAX, DATA_FILE, Meta
from app.concurrency.threads import Threads
from app.content.key import ContentKey

MIB = 1 << 20
QUOTA = 20 * MIB
FILES = 50
LAST = CHUNKS_MAX - 1
FOOTER = b"PAR1"


@asynccontextmanager
async def opened(folder: Path) -> AsyncIterator[ChunkCache]:
    async with Threads() as threads, ChunkCache(folder, quota=QUOTA, chunk_size=MIB, threads=threads).open() as cache:
        yield cache


def huge_file(cache: ChunkCache, number: int) -> Entry:
    return cache.create(Meta(ContentKey(f"url:{number}"), LAST * MIB + len(FOOTER), MIB))


@contextmanager
def little_memory() -> Iterator[None]:
    """Less than one bit for each chunk of the files."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < FILES * CHUNKS_MAX // 8
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("has_footer", [False, True], ids=["size only", "footer"])
async def test_huge_files_take_little_memory_also_after_a_restart(tmp_path: Path, has_footer: bool) -> None:
    with little_memory():
        async with opened(tmp_path) as cache:
            for number in range(FILES):
                entry = huge_file(cache, number)
                if has_footer:
                    entry.file().write(FOOTER, LAST * MIB)
                    cache.commit(entry, LAST, checksum_of(FOOTER))
        async with opened(tmp_path) as cache:
            assert [await cache.check(entry, LAST) for entry in cache] == [has_footer] * FILES
            cache.hand_over()


async def test_incomplete_chunks_count_for_the_quota(tmp_path: Path) -> None:
    async with opened(tmp_path) as cache:
        for number in range(FILES):
            entry = huge_file(cache, number)
            cache.reserve(MIB)
            entry.file().reserve(0, MIB)
            cache.leave(entry, 0, 1, ChunkHash())
            cache.release(MIB)
        assert sum((folder / DATA_FILE).stat().st_size for folder in cache.layout.contents()) <= QUOTA
