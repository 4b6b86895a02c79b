"""A file is closed when its last reference is dropped, in any thread, and cannot be used after that."""

import gc
import os
import threading
import weakref
from pathlib import Path

import pytest

from app.cache import open_file as descriptor
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.open_file import OpenFile, nameless
from app.content.key import ContentKey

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


class SlowClose:
    """A close(2) that blocks, as on a disk that must write first, while other threads run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun, self.may_end = threading.Event(), threading.Event()
        self._close = os.close
        monkeypatch.setattr(descriptor.os, "close", self)

    def __call__(self, fd: int) -> None:
        self.begun.set()
        assert self.may_end.wait(SECONDS_MAX)
        self._close(fd)


def test_weak_reference_is_dead_while_the_file_closes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held = [nameless(tmp_path)]
    reference: weakref.ref[OpenFile] = weakref.ref(held[0])
    slow = SlowClose(monkeypatch)
    closing = threading.Thread(target=held.clear)
    closing.start()
    assert slow.begun.wait(SECONDS_MAX)
    seen = reference()
    slow.may_end.set()
    closing.join()
    assert seen is None


def test_entry_reopens_its_file_while_another_thread_closes_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = Entry.create(Meta(ContentKey("url:x"), 100, 100), tmp_path / "x")
    held = [entry.file()]
    slow = SlowClose(monkeypatch)
    closing = threading.Thread(target=held.clear)
    closing.start()
    assert slow.begun.wait(SECONDS_MAX)
    file = entry.file()
    slow.may_end.set()
    closing.join()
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
