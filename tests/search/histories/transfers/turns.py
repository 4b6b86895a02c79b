"""Threads that take turns with the event loop, so that they can block on the virtual clock in the middle of a body.

Only the thread or the loop runs at any time, so each run is the same. Histories cannot use this, because they fork.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

from tests.search.histories.loop import Loop

Wait = Callable[[], Awaitable[Any]]

_QUEUES: ContextVar[tuple[SimpleQueue[Wait | None], SimpleQueue[Future[Any]]]] = ContextVar("queues")


def in_loop(wait: Wait) -> Any:
    """Block this thread until the event loop has the result of `wait`."""
    waits, results = _QUEUES.get()
    waits.put(wait)
    return results.get().result()


async def in_thread(function: Callable[[], Any]) -> Any:
    """The result of a function that may call `in_loop`. Cancelling aborts its waits, as closing its socket would."""
    waits, results, outcome = SimpleQueue[Wait | None](), SimpleQueue[Future[Any]](), Future[Any]()

    def run() -> None:
        _QUEUES.set((waits, results))
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)
        waits.put(None)

    threading.Thread(target=copy_context().run, args=(run,), daemon=True).start()
    is_cancelled = False
    while (wait := waits.get()) is not None:
        result = Future[Any]()
        try:
            if not is_cancelled:
                result.set_result(await wait())
        except asyncio.CancelledError:
            is_cancelled = True
        except Exception as error:
            result.set_exception(error)
        if is_cancelled:
            result.set_exception(ConnectionAbortedError())
        results.put(result)
    if is_cancelled:
        raise asyncio.CancelledError
    return outcome.result()


def wait_for_futures(futures: list[Future[Any]], seconds: float) -> Any:
    """As `concurrent.futures.wait`."""
    with suppress(ConnectionAbortedError):
        in_loop(lambda: asyncio.wait(map(asyncio.wrap_future, futures), timeout=seconds))
    return SimpleNamespace(done=[one for one in futures if one.done()])


class Event(asyncio.Event):
    """As `threading.Event`."""

    def wait(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            in_loop(partial(self._wait, seconds))
        return self.is_set()

    async def _wait(self, seconds: float) -> None:
        async with asyncio.timeout(seconds):
            await super().wait()


class LoopWithThreads(Loop):
    """Gives each request to a peer a thread."""

    def run_in_executor(self, executor, func, *args) -> asyncio.Future[Any]:
        if executor is not None and (
            executor._thread_name_prefix == "peers" or getattr(func, "__name__", "") == "write"
        ):
            return self.create_task(in_thread(partial(func, *args)))
        return super().run_in_executor(executor, func, *args)
