"""Checksums of chunks: 32 bytes of BLAKE3, on disk and between nodes (docs/development/decisions/0013).

Whole blobs are verified with the hash function of their digest instead (`app.content.digest`).
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from blake3 import blake3 as ChunkHash  # noqa: N812 -- a class, whatever the library calls it

from app.cache.open_file import Slice, Storage
from app.content.byte_range import ByteRange

if TYPE_CHECKING:
    from hashlib import _Hash

__all__ = ["ChunkHash", "checksum_of", "hash_of", "read_buffers", "updated"]


_BUFFER_BYTES = 256 << 10
"""Number of bytes that are read from a file at once."""


def checksum_of(data: bytes | bytearray | memoryview) -> bytes:
    """Return the checksum of a chunk with these bytes."""
    return ChunkHash(data).digest()


def hash_of(file: Storage, span: ByteRange) -> bytes | None:
    """Return the checksum of a range of an open file, or None if the file is too short. Blocks; call it in a thread."""
    checksum = ChunkHash()
    try:
        for data in read_buffers(file, span):
            checksum.update(data)
    except EOFError:
        return None
    return checksum.digest()


def read_buffers(file: Storage, span: ByteRange) -> Iterator[memoryview]:
    """Yield a range of an open file in buffers. Blocks; call it in a thread. Raises EOFError if it is too short."""
    position = span.start
    while position < span.stop:
        data = file.view(position, min(_BUFFER_BYTES, span.stop - position))
        if not data:
            raise EOFError(f"the file ends at {position}, before {span.stop}")
        yield data
        position += len(data)


def updated[Running: (_Hash, ChunkHash)](running: Running, parts: Sequence[Slice]) -> Running:
    """Update the hash `running` with the bytes of the slices, and return it. Raises OSError.

    Blocks; call it in a thread.
    """
    try:
        for one in parts:
            for data in read_buffers(one.file, ByteRange(one.offset, one.offset + one.count)):
                running.update(data)
    except EOFError as error:
        raise OSError(f"a cached file is too short: {error}") from error
    return running
