"""Thread pools for work that would block the event loop: hashing, disk access and blocking sockets.

The pools `upstream` and `peers` receive bytes, and `disk` reads, hashes, copies and deletes files. The pools are
separate so that one kind of work cannot use up the threads of another. For example, a request to a peer may last until
that peer has received the bytes from upstream. Such requests must not take the threads with which this node fetches
from upstream, because other nodes may be waiting for those fetches.

Threads are started when they are needed, and most of them wait. `upstream` has more threads than
`app.download.host_queues` allows transfers, so that transfers need not wait for a thread.
"""

import asyncio
import ctypes
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self, Unpack

DISK_THREADS = 16
"""The size of the `disk` pool. Hashing a file takes one thread, so at most this many files are hashed in parallel."""

_M_ARENA_MAX = -8


class Threads:
    """Owns the thread pools.

    Leaving the `async with` block cancels all queued calls, and waits for the running calls of the `disk` pool.
    """

    def __init__(self, *, upstream: int = 640, peers: int = 64, disk: int = DISK_THREADS) -> None:
        self.upstream = ThreadPoolExecutor(upstream, "upstream")
        self.peers = ThreadPoolExecutor(peers, "peers")
        self._disk = ThreadPoolExecutor(disk, "disk")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        loop = asyncio.get_running_loop()
        for pool in (self.upstream, self.peers, self._disk):
            pool.shutdown(wait=False, cancel_futures=True)
        # Joined in a thread, because the pool's threads may still need the event loop.
        await loop.run_in_executor(None, self._disk.shutdown)

    async def disk[*Arguments, Result](
        self, function: Callable[[Unpack[Arguments]], Result], *args: *Arguments
    ) -> Result:
        """Run a function that reads, hashes or deletes in a thread of the disk pool, and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._disk, function, *args)


async def in_daemon_thread[Result](call: Callable[[], Result]) -> Result:
    """Call a function in a new thread. Unlike a pool's thread, it cannot delay the node's exit if the call hangs."""
    result: Future[Result] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


def share_heap() -> None:
    """Let all future threads allocate from one heap (mallopt(3)).

    glibc creates up to eight heaps per processor, and each keeps the memory that its threads once needed. Separate
    heaps would hardly reduce lock contention here, because most allocations happen under Python's global lock.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:  # musl has none, and only one heap.
        mallopt(_M_ARENA_MAX, 1)
