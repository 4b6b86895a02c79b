"""Divides the slots for prefetched chunks among the files that a node is fetching.

Every other slot that becomes free goes to the file that was started first, the rest to all files in turn. With turns
only, all layers of an image would be complete at the same time: nothing would be left to prefetch while the client
starts with its next layers, and a client that unpacks layers in order would wait as long for the first as for the last.
If all slots went to the first file, all nodes that start at the same time would look for the same few chunks.
`python -m bench.swarm --lines layers` compares this with turns only.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Generic, TypeVar

Waiter = TypeVar("Waiter")


class SlotQueue(Generic[Waiter]):
    """Fetches that wait for a slot. It does no I/O."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, Waiter]] = []
        self._in_turn = False

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, begun: int, waiter: Waiter) -> None:
        """Add a fetch for the file that was started as number `begun`."""
        self._waiting.append((begun, waiter))

    def take(self) -> Waiter:
        """Remove and return the next fetch: alternately the oldest request, and one of the first file.

        Raises IndexError if empty.
        """
        self._in_turn = not self._in_turn
        place = 0 if self._in_turn else min(range(len(self._waiting)), key=lambda place: self._waiting[place][0])
        return self._waiting.pop(place)[1]


class Slots:
    """A limited number of slots."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._queue: SlotQueue[asyncio.Future[None]] = SlotQueue()

    @asynccontextmanager
    async def one(self, begun: int) -> AsyncIterator[None]:
        """Hold a slot within this block, for the file that was started as number `begun`."""
        if self._free:
            self._free -= 1
        else:
            given = asyncio.get_running_loop().create_future()
            self._queue.put(begun, given)
            try:
                await given
            except asyncio.CancelledError:
                if not given.cancelled():  # The slot was granted at the same moment.
                    self._give_back()
                raise
        try:
            yield
        finally:
            self._give_back()

    def _give_back(self) -> None:
        while self._queue:
            given = self._queue.take()
            if not given.cancelled():
                given.set_result(None)
                return
        self._free += 1
