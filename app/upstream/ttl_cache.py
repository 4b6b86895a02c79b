"""A cache of upstream's answers, which joins concurrent requests for the same value.

It combines aiocache (values with a time to live) with `SingleFlight`, and limits the number of entries. If a hundred chunks of a blob need a
token at the same moment, one request is sent.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from aiocache import SimpleMemoryCache

from app.concurrency.single_flight import SingleFlight

Value = TypeVar("Value")

# Keys contain names from clients, so their number must be limited.
_ENTRIES_MAX = 4096


class Remembered(Generic[Value]):
    """Values by key, each with its own time to live. For use on the event loop only."""

    def __init__(self, *, entries_max: int = _ENTRIES_MAX) -> None:
        self._entries_max = entries_max
        self._values = SimpleMemoryCache(timeout=0)  # With a time-out, each access would create a task.
        self._oldest_first: OrderedDict[str, None] = OrderedDict()
        self._requests: SingleFlight[str, Value] = SingleFlight()

    async def get(self, key: str) -> Value | None:
        """The value of `key`, if there is one."""
        if key not in self._oldest_first:  # Most are missing, and aiocache is slow to find out.
            return None
        value: Value | None = await self._values.get(key)
        return value

    async def put(self, key: str, value: Value, ttl_seconds: float) -> None:
        """Store `value` for `ttl_seconds`, unless that is 0 or less. Evicts the oldest entry if there are too many."""
        if ttl_seconds <= 0:
            return
        await self._values.set(key, value, ttl=ttl_seconds)
        self._oldest_first[key] = None
        self._oldest_first.move_to_end(key)
        while len(self._oldest_first) > self._entries_max:
            oldest, _ = self._oldest_first.popitem(last=False)
            await self._values.delete(oldest)

    async def forget(self, key: str) -> None:
        """Delete the value of `key`, if there is one."""
        self._oldest_first.pop(key, None)
        await self._values.delete(key)

    async def once(self, key: str, ask: Callable[[], Awaitable[Value]]) -> Value:
        """Call `ask`. Concurrent calls for the same `key` get the same result or error."""
        return await self._requests.ask(key, ask)
