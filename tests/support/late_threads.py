"""`pytest --late-threads`: results of threads reach their event loop some milliseconds late.

A busy machine does this rarely: it stops a thread that has done its work, such as sending the last byte, before the
thread can tell the event loop. With this switch it happens all the time, so a test that looks too early fails at once.

Every way from a thread to a loop ends in `call_soon_threadsafe`, also `run_in_executor` and `to_thread`. The calling
thread sleeps there, as if the kernel had stopped it. So only orders of events occur that are possible in reality.

It applies to the tests' processes, and to all that they run as `forked_peerd()`. The fork server imports this module
by its file name, so it imports nothing from `tests`.
"""

import asyncio
import random
import threading
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any

import uvloop

DELAY_SECONDS_MAX = 0.01
SHARE_OF_TIME = 0.25
"""All delays of a process together take at most this share of the time. Otherwise large transfers would crawl."""
SAVED_SECONDS_MAX = 0.2
"""Time for delays that a process can save up, so that a short test has all its results delayed."""

LOOPS = (asyncio.SelectorEventLoop, uvloop.Loop)
"""Without their subclasses: those have virtual clocks, and must stay deterministic."""


class Delays:
    """Draws random delays, as long as they stay within `SHARE_OF_TIME`."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._random = random.SystemRandom()  # It differs between forked processes, and leaves the tests' seeds alone.
        self._lock = threading.RLock()  # The garbage collector may run a finalizer, which calls the loop, at any time.
        self._saved = SAVED_SECONDS_MAX
        self._saved_at = clock()

    def draw(self) -> float:
        """The seconds of the next delay; 0 if too little time is saved up."""
        seconds = self._random.uniform(0, DELAY_SECONDS_MAX)
        with self._lock:
            now = self._clock()
            self._saved = min(self._saved + (now - self._saved_at) * SHARE_OF_TIME, SAVED_SECONDS_MAX)
            self._saved_at = now
            if self._saved < DELAY_SECONDS_MAX:
                return 0.0
            self._saved -= seconds
        return seconds


def late(call_soon_threadsafe: Callable[..., Any], delay: Callable[[], object]) -> Callable[..., Any]:
    """A loop's method, with calls of `delay` around it if another thread is the caller."""

    def call_late(loop: asyncio.AbstractEventLoop, *arguments: Any, **options: Any) -> Any:
        if type(loop) not in LOOPS or asyncio._get_running_loop() is not None:
            return call_soon_threadsafe(loop, *arguments, **options)
        delay()
        handle = call_soon_threadsafe(loop, *arguments, **options)
        delay()  # The loop has the result, but the thread still holds its files and references.
        return handle

    return call_late


def switch_on(report: Callable[[float], object] = lambda _: None) -> None:
    """Delay the threads of this process from now on. `report` is called with the seconds of each delay."""
    delays = Delays()

    def delay() -> None:
        if seconds := delays.draw():
            report(seconds)
            sleep(seconds)

    for loop in LOOPS:
        loop.call_soon_threadsafe = late(loop.call_soon_threadsafe, delay)


def is_on() -> bool:
    """Whether this process delays its threads."""
    return uvloop.Loop.call_soon_threadsafe.__name__ == "call_late"
