"""Runs background tasks, and cancels them when their `async with` block ends.

Unlike with asyncio's TaskGroup, a failing task does not end the others. If a bug breaks one fetch, it is logged, and
the node continues to serve. If it breaks a loop that the node needs all the time, that loop starts again.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Self

log = logging.getLogger(__name__)


RESTART_SECONDS = 10.0
"""The pause before a failed loop starts again, so that a lasting defect neither floods the log nor occupies the CPU."""


class Tasks:
    """Background tasks. Leaving the `async with` block cancels them."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def create_task[T](self, work: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
        """Run `work` in the background, and return its task. The task need not be awaited: its error is logged."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def keep_running(self, loop: Callable[[], Awaitable[None]], *, name: str) -> None:
        """Run `loop` in the background, and call it again after each error. `loop` must be safe to call repeatedly."""
        self.create_task(_restarting(loop, name), name=name)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("%s failed", task.get_name(), exc_info=error)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)


async def for_each[Item, Result](
    items: Iterable[Item], call: Callable[[Item], Awaitable[Result]], *, at_once: int | None
) -> list[Result]:
    """Run `call` concurrently for all items, and return the results.

    With a limit `at_once`, the next item is taken only when its call can start, and the results are in any order.
    """

    async def in_turn(some: Iterable[Item]) -> list[Result]:
        return [await call(item) for item in some]

    queues: list[Iterable[Item]] = [[item] for item in items] if at_once is None else [iter(items)] * at_once
    return [result for some in await asyncio.gather(*map(in_turn, queues)) for result in some]


async def _restarting(loop: Callable[[], Awaitable[None]], name: str) -> None:
    while True:
        try:
            await loop()
        except Exception:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise  # The error has replaced the cancellation, and the owner is waiting for this task to end.
            log.exception("%s failed, and starts again in %.0f s", name, RESTART_SECONDS)
            await asyncio.sleep(RESTART_SECONDS)
        else:
            return
