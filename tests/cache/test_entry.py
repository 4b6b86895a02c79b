"""What a cache entry stores on disk, with its data file open or closed."""

import logging
import os
from pathlib import Path

import pytest

from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.layout import ABSENT, GONE, PRESENT, Meta
from app.content.key import ContentKey

CHUNK, CHUNKS = 1000, 4
CHECKSUM = checksum_of(b"")


@pytest.fixture
def entry(tmp_path: Path) -> Entry:
    meta = Meta(key=ContentKey("url:" + 64 * "a"), size=CHUNK * CHUNKS, chunk_size=CHUNK)
    entry = Entry.create(meta, tmp_path / "content")
    entry.file().write(bytes(meta.size), 0)
    return entry


def states_of(entry: Entry) -> list[int]:
    return [PRESENT if entry.has(index) else GONE if entry.checksum(index) else ABSENT for index in range(CHUNKS)]


def states_on_disk(entry: Entry) -> list[int]:
    """The chunk states that the next process would load."""
    assert entry.folder is not None
    return states_of(Entry.load(entry.folder))


@pytest.mark.parametrize("is_open", [True, False])
def test_chunk_states_survive_a_restart(entry: Entry, is_open: bool, caplog: pytest.LogCaptureFixture) -> None:
    held = entry.file() if is_open else None
    entry.commit(0, CHECKSUM, 1.0)
    entry.commit(1, CHECKSUM, 1.0)
    entry.record_checksum(2, CHECKSUM)
    entry.drop(range(1, 2))
    assert states_on_disk(entry) == states_of(entry) == [PRESENT, GONE, GONE, ABSENT]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    del held


def test_files_close_when_no_longer_used(entry: Entry) -> None:
    before = len(os.listdir("/proc/self/fd"))
    held = entry.file()
    for index in range(CHUNKS - 1):
        entry.commit(index, CHECKSUM, 1.0)
    assert len(os.listdir("/proc/self/fd")) == before + 2
    entry.commit(CHUNKS - 1, CHECKSUM, 1.0)
    assert len(os.listdir("/proc/self/fd")) == before + 1, "a complete entry has no more chunk states to write"
    del held
    assert len(os.listdir("/proc/self/fd")) == before
