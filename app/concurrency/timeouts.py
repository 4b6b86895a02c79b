"""A sleep that an event can end, and a timeout that does not blame others for this process's lack of CPU time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

STEPS = 10
"""The event loop runs at least this many iterations before a timeout expires. Opening a connection needs about five."""


async def sleep_until_set(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait until `event` is set, but for `seconds` at most. Return False if the time has run out. None is no limit."""
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        return False
    return True


@asynccontextmanager
async def stepped_timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but the time passes in STEPS equal steps, each of which begins when the last has ended.

    In a process that is starved of CPU time, one iteration of the event loop can take seconds. An ordinary timeout
    would then expire before the block has even read a response that arrived long ago.
    """
    async with asyncio.timeout(None) as limit:
        countdown = _Countdown(limit, seconds / STEPS)
        try:
            yield
        finally:
            countdown.stop()


class _Countdown:
    """Makes `limit` expire after STEPS timers, one after the other."""

    def __init__(self, limit: asyncio.Timeout, step_seconds: float) -> None:
        self._limit = limit
        self._step_seconds = step_seconds
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(step_seconds, self._step, STEPS - 1)

    def stop(self) -> None:
        self._timer.cancel()
        del self._timer  # It refers to this object, which would be a reference cycle.

    def _step(self, left: int) -> None:
        if left:
            self._timer = self._loop.call_later(self._step_seconds, self._step, left - 1)
        else:
            self._limit.reschedule(self._loop.time())
