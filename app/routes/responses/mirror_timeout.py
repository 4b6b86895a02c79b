"""Limits how long a client waits that can fall back to the registry (`--mirror-timeout`)."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from app.errors import Unobtainable

EXTENDED_SECONDS_MAX = 26.0
"""containerd waits 30 s for a response."""

PEERS_IN_TURN = 3
"""A request may need a witness, a home and a lease holder, one after another."""


@dataclass(frozen=True, slots=True)
class MirrorTimeout:
    """A time-out of `seconds`, extended for each peer by `delay`: how long a silent one may currently be alive.

    In an overloaded crowd, all clients would otherwise ask the registry at the same time, and none would be faster.
    """

    seconds: float
    delay: Callable[[], float] = lambda: 0.0
    extended_max: float = EXTENDED_SECONDS_MAX

    def extended_seconds(self) -> float:
        """The current time-out."""
        return max(self.seconds, min(self.seconds + PEERS_IN_TURN * self.delay(), self.extended_max))

    @asynccontextmanager
    async def limit(self, activity: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
        """End the block with Unobtainable if the result of `activity` has not changed within the time-out."""
        try:
            async with asyncio.timeout(None) as limit:
                checks = _Checks(limit, activity, self)
                try:
                    yield
                finally:
                    checks.stop()
        except TimeoutError as error:
            if not limit.expired():
                raise
            seconds = self.extended_seconds()
            raise Unobtainable(f"no source made progress for {seconds:.1f} s (--mirror-timeout)") from error


class _Checks:
    """Looks for activity periodically, because received data does not always wake the event loop.

    This is an object and not a closure: a closure that refers to itself would keep the content's file open until the
    garbage collector runs.
    """

    def __init__(self, limit: asyncio.Timeout, activity: Callable[[], object], timeout: MirrorTimeout) -> None:
        self._limit = limit
        self._activity = activity
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._seen = activity()
        self._seen_at = self._loop.time()
        self._timer = self._loop.call_later(timeout.seconds / 10, self._check)

    def stop(self) -> None:
        self._timer.cancel()
        del self._timer

    def _check(self) -> None:
        now = self._loop.time()
        if (activity := self._activity()) != self._seen:
            self._seen = activity
            self._seen_at = now
        if (left := self._seen_at + self._timeout.extended_seconds() - now) > 0:
            self._timer = self._loop.call_later(min(left, self._timeout.seconds / 10), self._check)
        else:
            self._limit.reschedule(now)
