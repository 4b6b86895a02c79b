"""Queues requests to upstream.

Chunks for which a client waits go first. `window` decides how many requests run at the same time.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from app.content.source import Want
from app.swarm.policy import Window


@dataclass(slots=True, eq=False)
class _Waiting:
    want: Want
    others: Callable[[], int]
    called: "asyncio.Future[None]"


class UpstreamQueue:
    """The queue for one upstream."""

    def __init__(self) -> None:
        self._window = Window()
        self._waiting: list[_Waiting] = []

    @property
    def is_idle(self) -> bool:
        """Whether no request is running."""
        return self._window.is_idle

    @asynccontextmanager
    async def turn(self, want: Want, others: Callable[[], int]) -> AsyncIterator[None]:
        """Wait for this chunk's turn; the chunk is fetched within this block.

        An exception means that it did not arrive.

        `others` returns how many other nodes are known to fetch the same blob.
        """
        if want.awaited or (not self._waiting and self._window.has_room(others())):
            self._window.begin(time.monotonic())
        else:
            await self._wait(_Waiting(want, others, asyncio.get_running_loop().create_future()))
        received = False
        try:
            yield
            received = True
        finally:
            self._end(received=received)

    async def _wait(self, waiting: _Waiting) -> None:
        self._waiting.append(waiting)
        try:
            await waiting.called
        except asyncio.CancelledError:
            if not waiting.called.cancelled():  # It was already its turn.
                self._end(received=False)
            elif waiting in self._waiting:
                self._waiting.remove(waiting)
            raise

    def _end(self, *, received: bool) -> None:
        self._window.end(time.monotonic(), received=received)
        while self._waiting:
            chosen = next((one for one in self._waiting if one.want.awaited), self._waiting[0])
            if not chosen.want.awaited and not self._window.has_room(chosen.others()):
                return
            self._waiting.remove(chosen)
            if chosen.called.cancelled():  # It was cancelled and has not run since.
                continue
            self._window.begin(time.monotonic())
            chosen.called.set_result(None)
