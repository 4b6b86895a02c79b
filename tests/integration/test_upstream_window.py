"""How many chunks a node requests from upstream concurrently, while a client reads a complete file."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import Node
from tests.support.origin import Origin, file
from tests.upstream.conversation import Asked, Wire

CHUNKS = 48
SIZE = CHUNKS << 20
AWAITED, AT_FIRST, BEHIND, AT_MOST = 1, 2, 7, 8
"""Numbers of chunks. The one that the client waits for is requested immediately, and may be one of the prefetched
chunks."""
TIMEOUT_SECONDS = 30


@pytest.fixture
def node(cluster: Cluster) -> Node:
    """One of two nodes. The other has no clients."""
    return cluster(2)[0]


class Held:
    """A file of which only the chunks that a test allows are sent, in the order of the requests.

    Requests count as concurrent until their response begins. Its end would be too late, because a node that has
    received the last byte of a chunk may request the next chunk before this server notices the end.
    """

    def __init__(self, data: bytes) -> None:
        self._send = file(data, ETag='"1"')
        self._queue: list[Wire] = []
        self._allowed = threading.Semaphore(0)
        self.asked = self.at_once_max = 0

    @property
    def waiting(self) -> int:
        return len(self._queue)

    async def __call__(self, asked: Asked, wire: Wire) -> None:
        first, _, last = asked.headers.get("range", "").removeprefix("bytes=").partition("-")
        if asked.method != "GET" or not last or int(last) - int(first) < 1000:  # The request that finds the size.
            await self._send(asked, wire)
            return
        self._queue.append(wire)
        self.asked += 1
        self.at_once_max = max(self.at_once_max, self.waiting)
        try:
            while not (self._queue[0] is wire and self._allowed.acquire(blocking=False)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await wire.gone()
                    return
        finally:
            self._queue.remove(wire)
        await self._send(asked, wire)

    def wait_for(self, waiting: int) -> None:
        _until(lambda: self.waiting >= waiting, f"there are no {waiting} concurrent requests")

    def allow(self, chunks: int) -> None:
        self._allowed.release(chunks)

    def allow_one(self) -> None:
        """Send one chunk, and wait until the node requests another one."""
        asked = self.asked
        self.allow(1)
        _until(lambda: self.asked > asked, "the node requests no more chunks")


def _until(condition: Callable[[], bool], message: str) -> None:
    began = time.monotonic()
    while not condition():
        assert time.monotonic() - began < TIMEOUT_SECONDS, message
        time.sleep(0.01)


def test_window_grows_by_one_for_each_received_chunk(node: Node, origin: Origin) -> None:
    data = made.content("window", SIZE)
    held = Held(data)
    url = origin.at("/disk.img", held)
    with ThreadPoolExecutor(1) as client:
        try:
            reply = client.submit(node.ask, f"/blobs/{url}")
            held.wait_for(AT_FIRST)
            time.sleep(1)
            assert held.waiting <= AWAITED + AT_FIRST
            for came in range(1, BEHIND - AT_FIRST + 1):
                held.allow_one()
                held.wait_for(AT_FIRST + came)
            for _ in range(2 * AT_MOST):
                held.allow_one()
        finally:
            held.allow(CHUNKS)
        assert reply.result(TIMEOUT_SECONDS).body == data
    assert held.at_once_max <= AWAITED + AT_MOST
