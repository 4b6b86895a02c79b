"""A chunk in memory has the bytes that were written to it, and no others."""

import pytest

from app.cache.memory_chunk import MemoryChunk
from app.concurrency.buffers import borrow
from app.content.byte_range import ByteRange

SIZE = 1 << 20
START = 3 * SIZE
SPAN = ByteRange(START, START + SIZE)


def test_whole_chunk_stays_in_the_buffer_that_received_it() -> None:
    chunk, received = MemoryChunk(SPAN), borrow()[:SIZE]
    received[7:11] = b"here"
    chunk.write(received, START)
    assert chunk.view(START + 7, 4) == b"here"
    assert chunk.view(START, 1).obj is received.obj


def test_buffer_that_its_owner_reuses_is_copied() -> None:
    chunk, reused = MemoryChunk(SPAN), bytearray(SIZE)
    chunk.write(memoryview(reused), START)
    reused[0] = 1
    assert chunk.read(START, SIZE) == bytes(SIZE)


def test_pieces_are_joined_and_nothing_beyond_them_can_be_read() -> None:
    borrow()[:20] = b"another one's secret"
    chunk = MemoryChunk(SPAN)
    assert chunk.read(START, 20) == b""
    chunk.write(b"first ", START)
    released = chunk.view(START, 6)
    chunk.write(b"wrong bytes", START + 6)
    chunk.write(b"last", START + 6)
    assert (released, chunk.read(START, 20)) == (b"first ", b"first last")
    with pytest.raises(ValueError, match="does not continue"):
        chunk.write(b"gap", START + 11)
