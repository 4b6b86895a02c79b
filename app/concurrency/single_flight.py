"""Combines concurrent requests for the same thing into one.

The first caller sends the request, and the others get the same result or error. If the first caller is cancelled, the
next one sends the request again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable


class _CallerCancelled(Exception):
    """The caller that sent the request was cancelled."""


class SingleFlight[Key: Hashable, Answer]:
    """Lets concurrent callers with the same key share one request."""

    def __init__(self) -> None:
        self._in_flight: dict[Key, asyncio.Future[Answer]] = {}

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
