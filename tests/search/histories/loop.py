"""One event loop for all nodes of a history, with virtual clocks and without threads."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

from tests.support.virtual_time import VirtualLoop

PROCESS: ContextVar[Any] = ContextVar("process", default=None)
"""The process of the node whose code is running."""

TICK_SECONDS = 1e-9

_RESULTS: ContextVar[list[asyncio.Future[Any]]] = ContextVar("results")


def replace_clocks() -> None:
    """Let the module `time` follow a running loop. Call it before importing code that stores its functions."""

    def following(real: Callable[[], float], start: float) -> Callable[[], float]:
        return lambda: real() if Loop.running is None else start + Loop.running.read_clock()

    time.time = following(time.time, 4e9)
    time.monotonic = following(time.monotonic, 1000.0)
    time.perf_counter = following(time.perf_counter, 1000.0)


class _Blocked(BaseException):
    def __init__(self, wait: Callable[[], Awaitable[Any]]) -> None:
        self.wait = wait


def blocking(wait: Callable[[], Awaitable[Any]]) -> Any:
    """The result of `wait`, for a function that was meant for a thread.

    The function is aborted here, and called again when the result is there.
    """
    if not (results := _RESULTS.get()):
        raise _Blocked(wait)
    return results.pop(0).result()


class _Task(asyncio.Task[Any]):
    """Its place in a set depends on its number instead of its address, so that each run of a seed is the same."""

    def __init__(self, number: int, *arguments: Any, **options: Any) -> None:
        self._number = number
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class Loop(VirtualLoop):
    """Runs the functions of threads itself, and tells each process about its tasks, so that they can be killed."""

    running: Loop | None = None
    """`asyncio.get_running_loop` costs a system call."""

    def __init__(self) -> None:
        super().__init__()
        self._task_numbers = itertools.count()
        self._jumping.select = self._jump
        self._last_reading = 0.0
        self._iterations = 0

    get_debug = staticmethod(bool)
    """Always False. asyncio calls it for each callback and future, and a built-in function is the quickest."""

    def turn(self) -> object:
        """Return a value that stays the same only until the running task waits, or lets time pass."""
        return self._iterations, asyncio.current_task(self), self._jumping.now

    def read_clock(self) -> float:
        """Each reading is later than the one before, as on a real machine. Nodes order events by them."""
        self._last_reading = max(self._jumping.now, self._last_reading + TICK_SECONDS)
        return self._last_reading

    def _jump(self, seconds: float | None) -> list[Any]:
        """In place of the selector's system call. No socket or thread can wake this loop."""
        assert seconds is not None, "no task can continue, and none sleeps"
        self._iterations += 1
        self._jumping.now += seconds
        return []

    def run_forever(self) -> None:
        Loop.running = self
        try:
            super().run_forever()
        finally:
            Loop.running = None

    def create_task(self, coro, *, name=None, context=None) -> asyncio.Task[Any]:
        task = _Task(next(self._task_numbers), coro, loop=self, name=name, context=context)
        if (process := PROCESS.get() if context is None else context.get(PROCESS)) is not None:
            process.tasks[task] = None
            task.add_done_callback(process.tasks.pop)
        return task

    def cancel_timers(self, process: Any) -> None:
        """Those of a process that has ended would still write to its disk."""
        for timer in self._scheduled:
            if timer._context.get(PROCESS) is process:
                timer.cancel()

    def run_in_executor(self, executor, func, *args) -> asyncio.Future[Any]:
        outcome, results = self.create_future(), []

        def call(*waited: asyncio.Future[Any]) -> None:
            results.extend(waited)
            if outcome.done() or any(one.cancelled() for one in waited):
                [one.cancelled() or one.exception() for one in waited]
                outcome.cancel()
                return
            _RESULTS.set(results.copy())
            try:
                finish = partial(outcome.set_result, func(*args))
            except _Blocked as blocked:
                self.create_task(blocked.wait()).add_done_callback(call)
                return
            except Exception as error:
                finish = partial(outcome.set_exception, error)
            if not outcome.cancelled():  # As in asyncio. The function itself may have ended the task that waits for it.
                finish()

        self.call_soon(call)
        return outcome

    def call_soon(self, callback, *args, context=None) -> asyncio.Handle:
        """Without the checks for threads and for debugging."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon
