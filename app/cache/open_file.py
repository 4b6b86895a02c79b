"""Open files that close themselves when nothing refers to them any more, and the slices of them that are sent.

An entry may be evicted, replaced or renamed while a slow client still reads a slice of it. The slice keeps the file
open, and an open file keeps its data even after it was deleted.
"""

import ctypes
import errno
import mmap
import os
import tempfile
import threading
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Self

from app.cache import linux
from app.cache.memory_chunk import MemoryChunk
from app.concurrency import buffers
from app.content.source import SourceKind

_FALLOC_FL_KEEP_SIZE = 0x01
_FALLOC_FL_PUNCH_HOLE = 0x02
_NOT_SUPPORTED = (errno.EOPNOTSUPP, errno.ENOSYS)

_libc = ctypes.CDLL(None, use_errno=True)


class _Closing:
    """Closes a file descriptor when this object is garbage-collected."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __del__(self) -> None:
        os.close(self._fd)


class OpenFile:
    """A file descriptor that is closed when the last reference to this object is dropped.

    The helper `_Closing` closes the descriptor. A `__del__` in this class would be unsafe, because weak references
    still work while `__del__` runs. Another thread could follow a weak reference, and use the closed descriptor.
    """

    __slots__ = ("__weakref__", "_closing", "_fd", "_writing")

    every: ClassVar[weakref.WeakSet[OpenFile]] = weakref.WeakSet()

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._closing = _Closing(fd)
        # The kernel also lets only one thread write to a file at a time, but the others spin while they wait.
        self._writing = threading.Lock()
        self.every.add(self)

    def fileno(self) -> int:
        """Return the file descriptor, valid as long as this object exists."""
        return self._fd

    def make_read_only(self) -> None:
        """Make all further writes fail, also those of threads that already have the descriptor. Raises OSError."""
        read_only = os.open(f"/proc/self/fd/{self._fd}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.dup2(read_only, self._fd, inheritable=False)
        finally:
            os.close(read_only)

    def view(self, offset: int, count: int) -> memoryview:
        """Read up to `count` bytes at `offset` into a borrowed buffer, and return them. Blocks. Raises OSError.

        The result is empty only at the end of the file.
        """
        buffer = buffers.borrow()[:count]
        return buffer[: os.preadv(self._fd, [buffer], offset)]

    def read(self, offset: int, count: int) -> bytes:
        """Return the `count` bytes at `offset`, or fewer at the end of the file. Blocks. Raises OSError."""
        return os.pread(self._fd, count, offset)

    def read_without_waiting(self, buffer: memoryview, offset: int) -> int:
        """Read bytes that are already in memory into `buffer`, and return their number.

        Raises OSError if no byte can be read without waiting for the disk.
        """
        return linux.read_without_waiting(self._fd, buffer, offset)

    def next_data(self, offset: int) -> int | None:
        """Return the first offset from `offset` on that is not in a hole, or None if no data follows.

        Returns `offset` itself if the file system cannot tell.
        """
        try:
            return os.lseek(self._fd, offset, os.SEEK_DATA)
        except OSError as error:
            return None if error.errno == errno.ENXIO else offset

    def reserve(self, offset: int, length: int) -> None:
        """Allocate disk space for a range at once and contiguously, instead of page by page.

        This also extends the file to the end of the range, because on ext4, `punch` could not free space beyond the end
        of the file.

        Raises OSError if the disk is full. Does nothing if the file system does not support fallocate(2).
        """
        try:
            with self._writing:
                self._fallocate(0, offset, length)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise

    def write(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of `data`.

        Raises OSError. That includes a disk that becomes full midway, for which pwrite(2) only returns a short count.
        """
        with self._writing:
            written = os.pwrite(self._fd, data, offset)
            while written < len(data):
                written += os.pwrite(self._fd, memoryview(data)[written:], offset + written)

    def punch(self, offset: int, length: int) -> bool:
        """Punch a hole: free the disk space of all whole pages in a range. These pages then read as zeros.

        Returns False if the file system cannot punch holes, and raises OSError for other failures.
        """
        start, stop = -(-offset // mmap.PAGESIZE) * mmap.PAGESIZE, (offset + length) // mmap.PAGESIZE * mmap.PAGESIZE
        if start >= stop:
            return True
        try:
            self._fallocate(_FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE, start, stop - start)
        except OSError as error:
            if error.errno in _NOT_SUPPORTED:
                return False
            raise
        return True

    def _fallocate(self, mode: int, offset: int, length: int) -> None:
        while _libc.fallocate(self._fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length)):
            if (code := ctypes.get_errno()) != errno.EINTR:
                raise OSError(code, os.strerror(code))


class MemoryFile(OpenFile):
    """A new file in memory. `name` is only shown in /proc. The constructor raises OSError."""

    __slots__ = ()

    def __init__(self, name: str) -> None:
        super().__init__(linux.memfd_create(name))

    def reserve(self, offset: int, length: int) -> None:
        """Do nothing. Memory is allocated page by page anyway, and a separate pass for that costs CPU time."""

    def read_without_waiting(self, buffer: memoryview, offset: int) -> int:
        """Read into `buffer` with a normal read. A file in memory needs no disk, and does not support RWF_NOWAIT."""
        return os.preadv(self._fd, [buffer], offset)


class DataFile(OpenFile):
    """The data file of an entry.

    While the entry is incomplete, `records` is the open file in which the entry records its cached chunks. Keeping that
    file open saves reopening it for each new chunk.
    """

    __slots__ = ("records",)

    def __init__(self, fd: int) -> None:
        super().__init__(fd)
        self.records: OpenFile | None = None

    @classmethod
    def open(cls, path: str, *, may_create: bool) -> Self:
        """Open a data file. If its disk has become read-only, it can still be read. Raises OSError."""
        try:
            return cls(os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if may_create else 0), 0o644))
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
        return cls(os.open(path, os.O_RDONLY | os.O_CLOEXEC))


def nameless(folder: Path) -> OpenFile:
    """Return a new unnamed file on the disk of `folder`, which is deleted when it is closed. Raises OSError."""
    try:
        return OpenFile(os.open(folder, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600))
    except OSError as error:
        # Not every file system supports O_TMPFILE (open(2)), for example overlayfs before Linux 6.6.
        if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
            raise
    fd, path = tempfile.mkstemp(dir=folder)
    Path(path).unlink()
    return OpenFile(fd)


Storage = OpenFile | MemoryChunk
"""Where the bytes of a chunk are. Both classes have the methods `view`, `read` and `write`."""


@dataclass(frozen=True, slots=True)
class Slice:
    """`count` bytes at `offset` of an open file, or of a chunk in memory.

    `kind` says where the bytes came from, such as the cache or a peer.
    """

    file: Storage
    offset: int
    count: int
    kind: SourceKind

    def read(self) -> bytes:
        """Read the bytes; only for small slices. Blocks. Raises OSError if the file is too short."""
        data = self.file.read(self.offset, self.count)
        if len(data) != self.count:
            raise OSError(errno.EIO, "the file ends before the slice does")
        return data
