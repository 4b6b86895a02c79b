"""Sends large ranges of files to clients from threads, so that concurrent downloads can use several cores.

A thread writes to the client's socket for at most TURN_SECONDS, and the event loop does not write to that socket
meanwhile. The thread reports no errors, only the number of bytes that it has sent. If the thread has sent no bytes, the
event loop sends the next bytes itself. The event loop is therefore the only place that handles a stalled client, a
closed connection or an unreadable file.
"""

import asyncio
import os
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from app.cache.open_file import OpenFile, Storage
from app.content.byte_range import ByteRange

THREADS = 16
"""The number of copying threads. While all are busy, the event loop serves further clients itself."""

TURN_SECONDS = 0.2
"""A thread stops copying after this time, and reports the bytes that it has sent. That keeps the byte counters current.
The thread then also closes its duplicate of the socket, which would otherwise keep the connection open after the event
loop has closed it."""

_THREADS = ThreadPoolExecutor(THREADS, "copying")
_FREE_THREADS = threading.Semaphore(THREADS)


async def copy_in_thread(file: Storage, span: ByteRange, socket_fd: int) -> int:
    """Send bytes from the start of `span` to a non-blocking socket, and return their number, which may be 0.

    Nothing else may write to the socket meanwhile. After an error or a cancellation, it is unknown how many bytes were
    sent, so the caller must close the connection. The file may change as soon as this call has ended, even if the
    thread is still running, because the thread discards any bytes that it reads after that.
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
        del connection  # An exception would refer to this frame, and so keep the connection open.
        return await turn
    finally:
        has_ended.set()
        _FREE_THREADS.release()


def _copy(file: Storage, span: ByteRange, connection: OpenFile, has_ended: threading.Event) -> int:
    """Send bytes from the start of `span` for at most TURN_SECONDS, and return their number. This call blocks."""
    deadline = time.monotonic() + TURN_SECONDS
    writable = select.poll()
    writable.register(connection, select.POLLOUT)
    position = span.start
    unsent = memoryview(b"")
    with suppress(OSError):
        while position < span.stop and (seconds := deadline - time.monotonic()) > 0 and writable.poll(1000 * seconds):
            if not unsent:
                unsent = file.view(position, span.stop - position)
            # Check this after the read: once the caller has ended, the bytes may have been evicted and be wrong.
            if not unsent or has_ended.is_set():
                break
            count = os.write(connection.fileno(), unsent)
            unsent = unsent[count:]
            position += count
    return position - span.start
