"""Implements `--mirror-timeout`: fails a request that makes no progress, so that its client can try the registry."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from app.errors import Overloaded, Unobtainable

HEADERS_SECONDS = 20.0
"""The longest time that containerd waits for the headers of a blob, while this node is still getting that blob.

Since version 2.3, containerd falls back to the registry after 30 s without headers, but waits minutes within a body.
So it gets the headers after this time, even without the first bytes. If they are not known yet because nodes are
overloaded, the node makes it repeat its request. If the download has stalled, it gets an error, so that it falls back.
"""

LATE_SHARE = 0.6
"""An overloaded node responds earlier than HEADERS_SECONDS, by this share of the time that a peer may need. It reads
requests late, and its timers are late too, so its response would otherwise come after containerd has given up."""

EXTENDED_SECONDS_MAX = 26.0
"""The maximum seconds to which `--mirror-timeout` is extended while peers are slow.

Since version 2.3, containerd itself gives up after 30 s, and should get this node's error before that.
"""

PEERS_IN_TURN = 3
"""The number of peers that one request may wait for in sequence. The timeout is extended once for each of them.

The first peer is asked who may read the content. The second decides which node downloads the chunk from upstream, and
the third downloads it.
"""

_TIMER_SECONDS_MIN = 0.001


@dataclass(frozen=True, slots=True)
class MirrorTimeout:
    """A timeout of `seconds`, which is extended while peers are slow to respond.

    `delay` returns how many seconds a live peer may currently need to respond. The timeout grows by that much for each
    of PEERS_IN_TURN peers, up to a total of `extended_max` seconds.

    Peers are slow when many nodes pull at the same time. Without the extension, the clients of all these nodes would
    time out and fall back to the registry together, which would be no faster.

    If the extension exceeds HEADERS_SECONDS, the nodes are *overloaded*. With `is_repeated`, a request then ends before
    that time with `Overloaded`, and the client repeats it. containerd does so five times, and then falls back.
    """

    seconds: float
    delay: Callable[[], float] = lambda: 0.0
    extended_max: float = EXTENDED_SECONDS_MAX
    is_repeated: bool = False

    def extended_seconds(self) -> float:
        """Return the current timeout, including the extension for slow peers."""
        return max(self.seconds, min(self._needed_seconds(), self.extended_max))

    def _needed_seconds(self) -> float:
        return self.seconds + PEERS_IN_TURN * self.delay()

    def wants_repetition(self) -> bool:
        """Return whether the client should repeat a request that takes too long, instead of falling back."""
        return self.is_repeated and self.seconds < HEADERS_SECONDS < self._needed_seconds()

    def late_seconds(self) -> float:
        """Return by how many seconds the headers are due earlier than usual, because this node may send them late."""
        return LATE_SHARE * self.delay() if self.wants_repetition() else 0.0

    def error(self, message: str) -> Unobtainable:
        """Return the error for a request that has taken too long. `message` is for one that should not be repeated."""
        if self.wants_repetition():
            return Overloaded("this node or its peers are overloaded, and are still getting the blob")
        return Unobtainable(message)

    @asynccontextmanager
    async def limit(self, activity: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
        """Cancel the block and raise Unobtainable if the result of `activity` does not change within the timeout."""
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
            raise self.error(f"no source made progress for {seconds:.1f} s (--mirror-timeout)") from error


class _Checks:
    """Polls `activity`, and makes `limit` expire when the result has not changed for the timeout.

    Polling is needed because received data does not always wake the event loop. This is a class and not a closure,
    because a closure that refers to itself would keep the content's file open until the garbage collector runs.
    """

    def __init__(self, limit: asyncio.Timeout, activity: Callable[[], object], timeout: MirrorTimeout) -> None:
        self._limit = limit
        self._activity = activity
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._seen = activity()
        self._began = self._seen_at = self._loop.time()
        self._timer = self._loop.call_later(timeout.seconds / 10, self._check)

    def stop(self) -> None:
        self._timer.cancel()
        del self._timer

    def _check(self) -> None:
        now = self._loop.time()
        if (activity := self._activity()) != self._seen:
            self._seen = activity
            self._seen_at = now
        deadline = self._seen_at + self._timeout.extended_seconds()
        if self._timeout.wants_repetition():
            deadline = self._began + HEADERS_SECONDS - self._timeout.late_seconds()
        # The deadline recedes while the delays of peers fall, so ever shorter timers might never reach it.
        if (left := deadline - now) > _TIMER_SECONDS_MIN:
            self._timer = self._loop.call_later(min(left, self._timeout.seconds / 10), self._check)
        else:
            self._limit.reschedule(now)
