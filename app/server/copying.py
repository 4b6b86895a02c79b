"""Copies large slices of files to clients in threads, so that several clients do not share the event loop's core.

A thread takes a short *turn*: it writes to the client's socket while the event loop does not. It reports only how many
bytes it has sent. If that is none, the event loop sends the next piece itself. So it is always the event loop that
waits for a client that has paused, and that meets a closed connection or an unreadable file.
"""

import asyncio
import os
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from app.cache.open_file import OpenFile
from app.concurrency.buffers import borrowed
from app.content.byte_range import ByteRange

THREADS = 16
"""The event loop serves further clients itself."""

TURN_SECONDS = 0.2
"""A turn ends after this time, so that progress is counted, and a connection that the node has closed ends."""

_THREADS = ThreadPoolExecutor(THREADS, "copying")
_FREE_THREADS = threading.Semaphore(THREADS)


async def copy_in_thread(file: OpenFile, span: ByteRange, socket_fd: int) -> int:
    """Send the first bytes of `span` to a non-blocking socket, and return their number, which may be 0.

    Nothing else may write to the socket meanwhile. After an error or a cancellation the number is unknown, so the
    connection must be closed; the file may then change immediately.
    """
    if not _FREE_THREADS.acquire(blocking=False):
        return 0
    has_ended = threading.Event()
    try:
        try:
            # The event loop may close its descriptor at any time, and another connection would get that number.
            connection = OpenFile(os.dup(socket_fd))
        except OSError:  # Too many open files.
            return 0
        turn = asyncio.get_running_loop().run_in_executor(_THREADS, _copy, file, span, connection, has_ended)
        del connection  # An error refers to this frame, and would keep the connection open.
        return await turn
    finally:
        has_ended.set()
        _FREE_THREADS.release()


def _copy(file: OpenFile, span: ByteRange, connection: OpenFile, has_ended: threading.Event) -> int:
    """One turn. Blocks."""
    deadline = time.monotonic() + TURN_SECONDS
    writable = select.poll()
    writable.register(connection, select.POLLOUT)
    position = span.start
    with borrowed() as buffer, suppress(OSError):
        unsent = buffer[:0]
        while position < span.stop and (seconds := deadline - time.monotonic()) > 0 and writable.poll(1000 * seconds):
            if not unsent:
                unsent = buffer[: os.preadv(file.fileno(), [buffer[: span.stop - position]], position)]
            # After the read: bytes are only known to be right if the caller still kept them from being evicted.
            if not unsent or has_ended.is_set():
                break
            count = os.write(connection.fileno(), unsent)
            unsent = unsent[count:]
            position += count
    return position - span.start
