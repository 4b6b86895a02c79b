"""Learns how many transfers a host accepts at once.

Some download servers answer 503 or 429 while the same address has another connection. Chunks that retried after random pauses would compete, and the
one that a client waits for could fail. So after such a response, transfers wait in order until another one has ended.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable

from app.upstream.policy import Origin
from app.upstream.transport.exchange import Answer

_REFUSALS = frozenset({429, 503})
# With one of these, the host limits requests, not connections.
_LIMIT_HEADERS = ("Retry-After", "RateLimit")
# How long a transfer waits for others. They may take as long as a client reads.
_WAIT_SECONDS_MAX = 30.0
# By how much each successful transfer raises the limit, because the refusal may have had another reason.
_RAISE = 0.25
# How often a transfer is repeated. One refusal may find out the limit, and another one whether it has risen. After that, the file is the reason.
_REPEATS_MAX = 2


class ConnectionLimits:
    """The hosts that have transfers. For use on the event loop only."""

    def __init__(self) -> None:
        self._hosts: dict[Origin, _Host] = {}

    async def run(self, origin: Origin, transfer: Callable[[], Awaitable[Answer]]) -> Answer:
        """Call `transfer`, again if `origin` may have refused it only because of other transfers."""
        host, answer, refusals = self._hosts.setdefault(origin, _Host()), None, 0
        while True:
            is_in_turn = await host.enter(is_next=refusals > 1)
            try:
                if answer is not None and host.is_busy:
                    return answer
                answer = await transfer()
                host.is_busy = answer.status in _REFUSALS and host.running == 1
                if answer.status not in _REFUSALS:
                    host.limit += _RAISE
                    return answer
                has_reason = host.is_busy or any(name in answer.headers for name in _LIMIT_HEADERS)
                if has_reason or not is_in_turn or refusals == _REPEATS_MAX:
                    return answer
                # Before `leave`, which would let the next one try.
                host.limit, refusals = host.running - 1, refusals + 1
            finally:
                host.leave()
                if host.running == 0:  # Nor does any transfer wait.
                    self._hosts.pop(origin, None)


class _Host:
    """The transfers of one host. `is_busy`: whether it has just refused one although there was no other."""

    def __init__(self) -> None:
        self.running = 0
        self.limit = math.inf
        self.is_busy = False
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def enter(self, *, is_next: bool) -> bool:
        """Wait for a place, before all others if `is_next`. Returns False if that took too long, and the transfer begins without one."""
        if not self._waiting and self.running + 1 <= self.limit:
            self.running += 1
            return True
        turn = asyncio.get_running_loop().create_future()
        (self._waiting.appendleft if is_next else self._waiting.append)(turn)
        try:
            async with asyncio.timeout(_WAIT_SECONDS_MAX):
                await turn
        except TimeoutError:
            if turn.cancelled():  # Otherwise it got a place at the last moment.
                self.running += 1
            return False
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.leave()
            raise
        return True

    def leave(self) -> None:
        """Give the place to the next transfer."""
        self.running -= 1
        while self._waiting and (self.running == 0 or self.running + 1 <= self.limit):
            turn = self._waiting.popleft()
            if not turn.done():  # Otherwise it was cancelled.
                self.running += 1
                turn.set_result(None)
