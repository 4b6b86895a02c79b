"""A chunk whose bytes are in memory, because containerd will soon store them or because the disk has refused them."""

from app.concurrency import buffers
from app.content.byte_range import ByteRange


class MemoryChunk:
    """The bytes of the chunk at `span`, which are read and written at the blob's offsets, like those of a data file.

    One thread at a time writes the chunk in order, and any thread may read the written bytes. The memory is freed when
    nothing refers to it any more, so a reader can finish after the cache has dropped the chunk.
    """

    __slots__ = ("__weakref__", "_buffer", "_span", "_written")

    def __init__(self, span: ByteRange) -> None:
        self._span = span
        self._buffer = self._written = memoryview(b"")

    def write(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Append `data` to the bytes before `offset`, and discard any later bytes. Raises OSError.

        If the whole chunk arrives at once, as from a fast peer, the buffer that has received it is kept. Smaller pieces
        are copied together, because each of them would occupy a whole buffer.
        """
        data = memoryview(data)
        start = offset - self._span.start
        stop = start + len(data)
        if not 0 <= start <= len(self._written):  # A gap would have the bytes of the buffer's previous user.
            raise ValueError(f"offset {offset} does not continue the chunk at {self._span.start}")
        if len(data) == len(self._span) and buffers.may_keep(data):
            self._buffer = data
        else:
            self._buffer = self._buffer or buffers.of_size(len(self._span))
            self._buffer[start:stop] = data
        self._written = self._buffer[:stop]

    def view(self, offset: int, count: int) -> memoryview:
        """Return the `count` bytes at `offset` without copying them, or fewer if the rest was not written."""
        start = offset - self._span.start
        return self._written[start : start + count]

    def read(self, offset: int, count: int) -> bytes:
        """Return a copy of the `count` bytes at `offset`, or fewer if the rest was not written."""
        return bytes(self.view(offset, count))
