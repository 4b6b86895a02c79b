"""How tests wait for something: `wait_until` in blocking code, and `until` in an event loop.

Deadlines are generous, because machines may be busy, and they cost time only if a test fails. For a node's metrics and
a program's log, see `Node.wait_for_metric`, `Node.counting` and `Program.wait_for_log`.
"""

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from typing import NoReturn

import pytest

WITHIN_SECONDS = 60.0


def wait_until[T](
    look: Callable[[], T],
    what: str = "",
    *,
    holds: Callable[[T], object] = bool,
    seconds: float = WITHIN_SECONDS,
    pause: float | None = None,
    explain: Callable[[], str] = str,
) -> T:
    """Call `look` until `holds` accepts its value, and return that value.

    After `seconds`, the test fails with `what` (by default the source text of `look`), the last value, and the text of
    `explain`. The pauses grow from 20 to 250 ms, unless `pause` sets them.
    """
    __tracebackhide__ = True
    began = time.monotonic()
    while not holds(value := look()):
        waited = time.monotonic() - began
        if waited > seconds:
            _fail(what or _source_of(look), seconds, value, explain())
        time.sleep(pause or min(max(waited / 8, 0.02), 0.25))  # Most looks cost some milliseconds of CPU time.
    return value


async def until[T](
    look: Callable[[], T | Awaitable[T]],
    what: str = "",
    *,
    holds: Callable[[T], object] = bool,
    seconds: float = WITHIN_SECONDS,
) -> T:
    """Like `wait_until`, by the clock of the event loop, which may be virtual, and with shorter pauses.

    `look` may return an awaitable.
    """
    __tracebackhide__ = True
    loop = asyncio.get_running_loop()
    began = loop.time()
    while True:
        value = look()
        if inspect.isawaitable(value):
            value = await value
        if holds(value):
            return value
        waited = loop.time() - began
        if waited > seconds:
            _fail(what or _source_of(look), seconds, value)
        await asyncio.sleep(min(max(waited / 20, 0.001), 0.1))


def hold_until(event: threading.Event, *, seconds: float = WITHIN_SECONDS) -> None:
    """Hold a fake's thread until the test sets `event`. If it never does, the thread continues, and the test fails.

    An exception would not do that: the code under test may take it for a failure of the fake, and recover.
    """
    if not event.wait(seconds):
        error = TimeoutError(f"the test did not release a thread within {seconds:g} s")
        # pytest reports what this hook receives as a warning, and warnings are errors.
        threading.excepthook(threading.ExceptHookArgs((TimeoutError, error, None, threading.current_thread())))


def _source_of(look: Callable[[], object]) -> str:
    return inspect.getsource(look).strip() if inspect.isfunction(look) else repr(look)


def _fail(what: str, seconds: float, value: object, explanation: str = "") -> NoReturn:
    __tracebackhide__ = True
    pytest.fail(f"waited {seconds:g} s in vain: {what}\nlast value: {value!r}\n{explanation}".rstrip())
