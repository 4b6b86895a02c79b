"""Virtual time: a queue of scheduled calls."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any


class Events:
    """A heap of scheduled calls. Every run makes the same calls in the same order."""

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = count()

    def clock(self) -> float:
        """Return the time, for code that needs a clock."""
        return self.now

    def at(self, when: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule `call(*args)` at time `when`, in seconds."""
        heappush(self._heap, (when, next(self._numbers), call, args))

    def after(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call in `delay` seconds."""
        heappush(self._heap, (self.now + delay, next(self._numbers), call, args))

    def run(self, finished: Callable[[], bool], *, until: float) -> None:
        """Make calls until `finished` returns True, or no call is left before `until`."""
        heap = self._heap
        while heap and not finished():
            when, _, call, args = heappop(heap)
            if when > until:
                return
            self.now = when
            call(*args)
