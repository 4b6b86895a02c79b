"""A pool of buffers for content that is being received, hashed or sent.

New memory costs more than the read that fills it, so buffers are reused. A buffer returns to the pool by itself, when
no `memoryview` of it is left. So a buffer is never reused while a socket, a cancelled thread or the cache still needs
its bytes. The buffer that was returned last is used first, because it may still be in the processor's cache.
"""

import ctypes
import mmap
from collections import deque
from contextlib import suppress

BUFFER_BYTES = 1 << 20
"""The size of each buffer: that of a chunk, by default."""

SPARE_MAX = 6
"""How many unused buffers an idle node has. The pool may have one more for each buffer in use, because a pull takes
and returns many buffers at a time."""


class _Pool:
    """The memory of all buffers. Any thread may use it without a lock, which a finalizer could not safely take."""

    def __init__(self) -> None:
        self._unused: deque[mmap.mmap] = deque()
        self._in_use: set[mmap.mmap] = set()

    def take(self) -> mmap.mmap:
        try:
            memory = self._unused.pop()
        except IndexError:
            memory = _allocate(BUFFER_BYTES)
        self._in_use.add(memory)
        return memory

    def give_back(self, memory: mmap.mmap) -> None:
        self._in_use.remove(memory)
        self._unused.append(memory)
        with suppress(IndexError):  # Another thread may empty the pool meanwhile.
            while len(self._unused) > SPARE_MAX + len(self._in_use):
                self._unused.popleft()


_pool = _Pool()


class _Loan(ctypes.c_ubyte * BUFFER_BYTES):  # type: ignore[misc]  # mypy does not know array types.
    """The use of one buffer. Each `memoryview` of the buffer refers to this object, so it is deleted after the last."""

    pool: _Pool
    memory: mmap.mmap

    def __del__(self) -> None:
        self.pool.give_back(self.memory)


def borrow() -> memoryview:
    """Return a buffer of BUFFER_BYTES with arbitrary contents. Any thread may call this. Raises OSError.

    A caller that passes bytes of the buffer to other code must not change them afterwards, because that code may keep
    them instead of copying them.
    """
    memory = _pool.take()
    loan = _Loan.from_buffer(memory)
    loan.pool, loan.memory = _pool, memory
    return memoryview(loan).cast("B")


def of_size(size: int) -> memoryview:
    """Return a buffer of `size` bytes with arbitrary contents, which may be kept for long. Raises OSError."""
    return borrow()[:size] if _suits_pool(size) else memoryview(_allocate(size))


def may_keep(data: memoryview) -> bool:
    """Return whether `data` may be kept instead of being copied: it is in a borrowed buffer, and fills most of that."""
    return isinstance(data.obj, _Loan) and _suits_pool(len(data))


def _suits_pool(size: int) -> bool:
    """Return whether `size` bytes fit into a buffer of the pool, and would waste at most a tenth of it."""
    return 0.9 * BUFFER_BYTES <= size <= BUFFER_BYTES


def _allocate(size: int) -> mmap.mmap:
    # Unlike memory from malloc(3), a mapping returns to the system when it is dropped. Getting all its pages at once
    # costs much less than a page fault for each.
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
