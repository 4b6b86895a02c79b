"""Holds back requests that a host would refuse, as its earlier responses show. For use on the event loop only."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import TypeVar

from cachetools import LRUCache, TTLCache

from app.errors import PeerdError, UpstreamRefused, UpstreamUntrusted, anew, without_frames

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


@dataclass(slots=True)
class Embargo:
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
        self.pauses: LRUCache[Hashable, Embargo] = LRUCache(_QUOTAS_MAX)
        self._clock = clock
        self._rng = rng
        self._failures: TTLCache[Hashable, PeerdError] = TTLCache(_FAILURES_MAX, _FAILURE_SECONDS, clock)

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
        self.pauses[quota] = Embargo(since, now + seconds, bool(retry_after_seconds), count=count)

    def untrusted(self, quota: Hashable, error: UpstreamUntrusted) -> None:
        """Pause after an untrusted certificate, and log the error if it is new."""
        now, before = self._clock(), self.pauses.get(quota)
        self.pauses[quota] = Embargo(now, now + _UNTRUSTED_SECONDS, error=without_frames(error))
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
