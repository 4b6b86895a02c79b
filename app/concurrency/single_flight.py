"""Combines concurrent requests for the same thing into one.

All callers get the same result or error. With `ask`, the first caller sends the request, and if that caller is
cancelled, the next one sends the request again. With `start`, a task sends the request, and outlives its callers.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable


class _CallerCancelled(Exception):
    """The caller that sent the request was cancelled."""


class SingleFlight[Key: Hashable, Answer]:
    """Lets concurrent callers with the same key share one request. `ask` and `start` do not share with each other."""

    def __init__(self) -> None:
        self._in_flight: dict[Key, asyncio.Future[Answer]] = {}
        self._started: dict[Key, asyncio.Task[Answer]] = {}

    def start(self, key: Key, create_task: Callable[[], asyncio.Task[Answer]]) -> asyncio.Task[Answer]:
        """Return the running task for this key, or else a new one from `create_task`.

        Wait for the task with `asyncio.wait` or `asyncio.shield`, so that a cancelled caller does not cancel it for the
        others. Nobody has to wait for it.
        """
        task = self._started.get(key)
        if task is None:
            task = self._started[key] = create_task()
            task.add_done_callback(mark_retrieved)
            task.add_done_callback(lambda _: self._started.pop(key))
        return task

    async def ask(self, key: Key, call: Callable[[], Awaitable[Answer]]) -> Answer:
        """Run `call` once for all concurrent callers with this key, and return its result."""
        while (asked := self._in_flight.get(key)) is not None:
            try:
                return await asyncio.shield(asked)
            except _CallerCancelled:
                continue
            finally:
                del asked
        answer = self._in_flight[key] = asyncio.get_running_loop().create_future()
        answer.add_done_callback(mark_retrieved)
        try:
            found = await call()
        except asyncio.CancelledError:
            answer.set_exception(_CallerCancelled())
            raise
        except BaseException as error:
            answer.set_exception(error)
            raise
        else:
            answer.set_result(found)
            return found
        finally:
            # An error refers to this frame, so `answer` would form a reference cycle that holds files open.
            del self._in_flight[key], answer


def mark_retrieved[Answer](answer: asyncio.Future[Answer]) -> None:
    """Mark a future's error as retrieved, so that asyncio does not log it if no task awaits the future."""
    if not answer.cancelled():
        answer.exception()
