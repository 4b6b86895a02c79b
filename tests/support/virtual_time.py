"""An event loop with a virtual clock.

When all tasks sleep, the clock jumps to the next deadline, so results do not depend on the machine's load.

Use it for simulations without sockets and threads, whose work this clock does not wait for. It is much quicker than
the clock of all other unit tests (unit_time.py), and begins at 0.
"""

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine


class _Jumping(selectors.DefaultSelector):
    """Returns immediately, and advances the clock by the time that it would have waited."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "no task can continue, and none sleeps: the loop would wait forever"
        self.now += timeout
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._jumping = _Jumping()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now

    def skip(self, seconds: float) -> None:
        """Advance the clock without running anything, as if the machine were suspended."""
        self._jumping.now += seconds


def in_virtual_time(test: Callable[..., Coroutine[None, None, None]]) -> Callable[..., None]:
    """Run the test in a new event loop with a virtual clock. The clock, `time()` of the loop, starts at 0."""

    @functools.wraps(test)
    def run(*args, **kwargs) -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(test(*args, **kwargs))

    return run
