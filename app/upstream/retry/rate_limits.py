"""Holds back requests that a host would refuse, as its earlier responses show. For use on the event loop only."""

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import TypeVar
from weakref import WeakValueDictionary

from cachetools import LRUCache, TTLCache

from app.errors import PeerdError, UpstreamRefused, UpstreamUntrusted, anew, without_frames
from app.upstream.messages import Answer, Hop, Send
from app.upstream.policy import Origin

log = logging.getLogger(__name__)

Found = TypeVar("Found")

_QUOTAS_MAX = 1000
# The pause after a 429 without `Retry-After`. It doubles each time, minus a random part of up to a half, so that many
# nodes do not retry together.
_PAUSE_SECONDS, _PAUSE_SECONDS_MAX = 0.25, 4.0
# So that a wrong date does not exclude a host forever.
_RETRY_AFTER_SECONDS_MAX = 3600.0
_UNTRUSTED_SECONDS = 10.0
# Clients repeat requests that got a 404 or 401, and those of many nodes send the same ones. Newly pushed content must
# still appear quickly.
_FAILURE_SECONDS, _FAILURES_MAX = 2.0, 4096

_BUSY = frozenset({429, 503})
# With one of these, the host limits requests, not connections.
_LIMIT_HEADERS = ("Retry-After", "RateLimit")
# How long a transfer waits for others. They may take as long as a client reads.
_TURN_SECONDS_MAX = 30.0
# By how much each successful transfer raises the limit, because the refusal may have had another reason.
_RAISE = 0.25
# How often a transfer is repeated. One refusal may find out the limit, and another one whether it has risen. After
# that, the file is the reason.
_REPEATS_MAX = 2


@dataclass(slots=True)
class Pause:
    """A time without requests, after a 429 or an untrusted certificate. A 503 causes none: it may be about one file.

    Attributes:
        since, until: start of the first consecutive pause, and end of the latest.
        has_retry_after: whether the host sent `Retry-After`.
        error: raised for requests meanwhile; None if they may wait.
        count: how many pauses there were before this one.
        probe: held by the one request that is sent afterwards, while the others wait for its result.
    """

    since: float
    until: float
    has_retry_after: bool = False
    error: PeerdError | None = None
    count: int = 0
    probe: asyncio.Lock = field(default_factory=asyncio.Lock, repr=False)


class Gates:
    """The gates of all hosts. They share their tables, so that clients who name many hosts cannot fill the memory.

    Attributes:
        pauses: by `Hop.quota`. A pause stays after its time is over, until a request is not refused.
    """

    def __init__(self, clock: Callable[[], float], rng: random.Random) -> None:
        self.pauses: LRUCache[Hashable, Pause] = LRUCache(_QUOTAS_MAX)
        self._clock = clock
        self._rng = rng
        self._failures: TTLCache[Hashable, PeerdError] = TTLCache(_FAILURES_MAX, _FAILURE_SECONDS, clock)
        self._transfers: WeakValueDictionary[Origin, _Transfers] = WeakValueDictionary()

    def limited(self, quota: Hashable, retry_after_seconds: float | None) -> None:
        """Pause after a 429."""
        now, before = self._clock(), self.pauses.get(quota)
        if before is not None and before.until > now and not retry_after_seconds:
            return  # This request was sent before the pause began.
        since, count = (now, 0) if before is None else (before.since, before.count + 1)
        if retry_after_seconds:
            seconds = min(retry_after_seconds, _RETRY_AFTER_SECONDS_MAX)
        else:
            seconds = min(_PAUSE_SECONDS * 2 ** min(count, 10), _PAUSE_SECONDS_MAX) * self._rng.uniform(0.5, 1)
        self.pauses[quota] = Pause(since, now + seconds, bool(retry_after_seconds), count=count)

    def untrusted(self, quota: Hashable, error: UpstreamUntrusted) -> None:
        """Pause after an untrusted certificate, and log the error if it is new."""
        now, before = self._clock(), self.pauses.get(quota)
        self.pauses[quota] = Pause(now, now + _UNTRUSTED_SECONDS, error=without_frames(error))
        if before is None or str(before.error) != str(error):
            log.warning("%s", error)

    async def unless_failed(self, key: Hashable, kind: type[PeerdError], ask: Callable[[], Awaitable[Found]]) -> Found:
        """Call `ask`. After an error of this `kind`, calls with the same `key` raise it for a while without a request.

        `key` must include the credential, because another one may have more permissions.
        """
        if (known := self._failures.get(key)) is not None:
            raise anew(known)
        try:
            return await ask()
        except kind as error:
            if not isinstance(error, UpstreamRefused) or error.status == 401:  # A 403 may apply to a single image.
                self._failures[key] = without_frames(error)
            raise

    async def transfer(self, hop: Hop, send: Send) -> Answer:
        """Call `send` when the host has room for a transfer, and again if it refuses only because of other ones."""
        return await self._transfers.setdefault(hop.url.origin, _Transfers()).run(hop, send)


class _Transfers:
    """Learns how many transfers one host accepts at once.

    Some download servers answer 503 or 429 while the same address has another connection. Chunks that retried after
    random pauses would compete, and the one that a client waits for could fail. So they wait in order instead.
    """

    def __init__(self) -> None:
        self._running = 0
        self._limit = math.inf
        self._is_busy = False  # Whether the host has just refused a transfer although there was no other.
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def run(self, hop: Hop, send: Send) -> Answer:
        answer, refusals = None, 0
        while True:
            is_in_turn = await self._enter(is_next=refusals > 1)
            try:
                if answer is not None and self._is_busy:
                    return answer
                answer = await send(hop)
                self._is_busy = answer.status in _BUSY and self._running == 1
                if answer.status not in _BUSY:
                    self._limit += _RAISE
                    return answer
                has_reason = self._is_busy or any(name in answer.headers for name in _LIMIT_HEADERS)
                if has_reason or not is_in_turn or refusals == _REPEATS_MAX:
                    return answer
                # Before `_leave`, which would let the next one try.
                self._limit, refusals = self._running - 1, refusals + 1
            finally:
                self._leave()

    async def _enter(self, *, is_next: bool) -> bool:
        """Wait for a place, before all others if `is_next`.

        Returns False if that took too long, and the transfer begins without one.
        """
        if not self._waiting and self._running + 1 <= self._limit:
            self._running += 1
            return True
        turn = asyncio.get_running_loop().create_future()
        (self._waiting.appendleft if is_next else self._waiting.append)(turn)
        try:
            async with asyncio.timeout(_TURN_SECONDS_MAX):
                await turn
        except TimeoutError:
            if turn.cancelled():  # Otherwise it got a place at the last moment.
                self._running += 1
            return False
        except asyncio.CancelledError:
            if not turn.cancelled():
                self._leave()
            raise
        return True

    def _leave(self) -> None:
        """Give the place to the next transfer."""
        self._running -= 1
        while self._waiting and (self._running == 0 or self._running + 1 <= self._limit):
            turn = self._waiting.popleft()
            if not turn.done():  # Otherwise it was cancelled.
                self._running += 1
                turn.set_result(None)
        if self._running == 0:  # Nor does any transfer wait. The traceback of an error may keep this object alive.
            self._limit = math.inf
