"""Virtual time: a queue of scheduled calls."""

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any


class Events:
    """A heap of scheduled calls. Every run makes the same calls in the same order."""

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count()
        self.loop = _Loop(self)

    def clock(self) -> float:
        """Return the time, for code that needs a clock."""
        return self.now

    def at(self, when: float, call: Callable[..., object], *args: Any) -> None:
        """Schedule `call(*args)` at time `when`, in seconds."""
        heappush(self._heap, (when, next(self._numbers), call, args))

    def after(self, delay: float, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call in `delay` seconds."""
        heappush(self._heap, (self.now + delay, next(self._numbers), call, args))

    def run(self, finished: Callable[[], bool], *, until: float) -> None:
        """Make calls until `finished` returns True, or no call is left before `until`."""
        heap = self._heap
        asyncio._set_running_loop(self.loop)
        try:
            while heap and heap[0][0] <= until and not finished():
                self.now, _, call, args = heappop(heap)
                call(*args)
        finally:
            asyncio._set_running_loop(None)


class _Loop(asyncio.BaseEventLoop):
    """Runs asyncio's tasks and timers as events. Its own scheduler would take several times as long for each."""

    def __init__(self, events: Events) -> None:
        super().__init__()
        self._events = events

    def __del__(self) -> None:
        """There is nothing to close."""

    def time(self) -> float:
        return self._events.now

    def call_soon[*Ts](self, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None) -> asyncio.Handle:
        return self.call_at(self._events.now, callback, *args, context=context)

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._events.at(when, lambda: None if handle.cancelled() else callback(*args))
        return handle
