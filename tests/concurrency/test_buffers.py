"""Buffers that are borrowed, and return to their pool when the last view of them is gone."""

import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.concurrency import buffers
from app.concurrency.buffers import BUFFER_BYTES, SPARE_MAX, borrow, may_keep, of_size


@pytest.fixture(autouse=True)
def new_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffers, "_pool", buffers._Pool())


def test_another_thread_reuses_a_returned_buffer() -> None:
    borrow()[:4] = b"used"
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(borrow).result()[:4] == b"used"


def test_buffer_is_not_reused_while_any_view_of_it_exists() -> None:
    view = borrow()[5:][:4]
    view[:] = b"mine"
    for _ in range(3 * SPARE_MAX):
        borrow()[:9] = bytes(9)
    assert view == b"mine"


def test_many_buffers_are_remembered_only_while_many_are_in_use() -> None:
    views = [borrow() for _ in range(6 * SPARE_MAX)]
    memories = weakref.WeakSet(view.obj.memory for view in views)
    del views[3 * SPARE_MAX :]
    assert len(memories) == 6 * SPARE_MAX
    views.clear()
    assert len(memories) == SPARE_MAX


@pytest.mark.parametrize("size", [1, 64 << 10, 1 << 20, BUFFER_BYTES, 4 << 20])
def test_buffer_of_a_size_occupies_hardly_more(size: int) -> None:
    buffer = of_size(size)
    assert len(buffer) == size
    assert memoryview(buffer.obj).nbytes <= 1.12 * size


def test_only_a_borrowed_buffer_that_is_nearly_full_may_be_kept() -> None:
    assert may_keep(borrow()[: 1 << 20])
    assert not may_keep(borrow()[: 512 << 10])
    assert not may_keep(memoryview(bytearray(1 << 20))), "its owner may reuse it"
