"""A file is closed when its last reference is dropped, in any thread, and cannot be used after that."""

import gc
import os
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from app.cache import open_file as descriptor
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.open_file import OpenFile, nameless
from app.content.key import ContentKey
from tests.support.waiting import hold_until

SECONDS_MAX = 20


def is_open(fd: int) -> bool:
    try:
        os.fstat(fd)
    except OSError:
        return False
    return True


def test_dropping_the_last_reference_closes_the_file(tmp_path: Path) -> None:
    file = nameless(tmp_path)
    fd, other = file.fileno(), file
    del file
    assert is_open(fd)
    del other
    assert not is_open(fd)


def test_garbage_collection_closes_a_file_in_a_cycle(tmp_path: Path) -> None:
    class Holder:
        pass

    holder = Holder()
    holder.itself, holder.file = holder, nameless(tmp_path)  # type: ignore[attr-defined]
    fd = holder.file.fileno()  # type: ignore[attr-defined]
    del holder
    gc.collect()
    assert not is_open(fd)


@contextmanager
def while_closing(held: list[OpenFile]) -> Iterator[None]:
    """Another thread drops the file, and its close(2) blocks, as on a disk that must write first."""
    begun, may_end, close = threading.Event(), threading.Event(), os.close

    def slow_close(fd: int) -> None:
        begun.set()
        hold_until(may_end)
        close(fd)

    with patch.object(descriptor.os, "close", slow_close), ThreadPoolExecutor(1) as thread:
        thread.submit(held.clear)
        assert begun.wait(SECONDS_MAX)
        yield
        may_end.set()


def test_weak_reference_is_dead_while_the_file_closes(tmp_path: Path) -> None:
    held = [nameless(tmp_path)]
    reference: weakref.ref[OpenFile] = weakref.ref(held[0])
    with while_closing(held):
        seen = reference()
    assert seen is None


def test_entry_reopens_its_file_while_another_thread_closes_it(tmp_path: Path) -> None:
    entry = Entry.create(Meta(ContentKey("url:x"), 100, 100), tmp_path / "x")
    held = [entry.file()]
    with while_closing(held):
        file = entry.file()
    os.pwrite(file.fileno(), b"right", 0)
    assert (tmp_path / "x" / "data").read_bytes() == b"right"


def test_reserved_space_is_allocated_until_punched(tmp_path: Path) -> None:
    file = nameless(tmp_path)
    file.reserve(1 << 20, 1 << 20)
    assert os.fstat(file.fileno()).st_blocks * 512 >= 1 << 20
    assert os.pread(file.fileno(), 8, 1 << 20) == bytes(8)
    file.punch(1 << 20, 1 << 20)
    assert os.fstat(file.fileno()).st_blocks * 512 < 1 << 20


def test_reserving_more_than_the_disk_has_fails(tmp_path: Path) -> None:
    file = nameless(tmp_path)
    with pytest.raises(OSError, match=r"No space|too large"):
        file.reserve(0, 1 << 60)
