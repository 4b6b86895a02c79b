"""Hosts that get no requests for a while, because they answered 429 or their certificate is not trusted.

A refusal applies to all requests that share a quota, because the host would refuse them too. When its time is over, one request is sent, and
the others wait for its result. 503 does not count, because it may apply to a single file.
"""

import asyncio
import contextlib
import random
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

from app.errors import PeerdError

QUOTAS_MAX = 1000

PAUSE_SECONDS, PAUSE_SECONDS_MAX = 0.25, 4.0
"""Pause after a 429 without `Retry-After`. It doubles each time, minus a random part of up to a half, so that many nodes do not retry together."""

WAIT_SECONDS_MAX = 2.0
"""How long after the first 429 without `Retry-After` requests wait for the host. Later ones fail at once."""

RETRY_AFTER_SECONDS_MAX = 3600.0
"""Maximum for `Retry-After`, so that a wrong date does not exclude a host forever."""

PROBE_SECONDS_MAX = 1.0
"""How long other requests wait for the one that is sent. It may already be receiving a whole file."""


@dataclass(slots=True)
class Refusal:
    """Why a host gets no requests.

    Attributes:
        since, until: start of the first consecutive refusal, and end of the latest.
        has_retry_after: whether the host sent `Retry-After`.
        error: raised for requests meanwhile; None if they may wait.
        count: how many refusals there were before this one.
        probe: set when the one request that is sent afterwards has ended.
    """

    since: float
    until: float
    has_retry_after: bool = False
    error: PeerdError | None = None
    count: int = 0
    probe: asyncio.Event | None = field(default=None, repr=False)


class Refusals:
    """The latest refusal of each quota. For use on the event loop only."""

    def __init__(self, clock: Callable[[], float], rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng
        self._refusals: OrderedDict[Hashable, Refusal] = OrderedDict()

    def get(self, quota: Hashable) -> Refusal | None:
        """The refusal that no successful request has ended yet. Its time may be over."""
        return self._refusals.get(quota)

    def is_refused(self, quota: Hashable) -> bool:
        """Whether requests of this quota must wait now."""
        refusal = self._refusals.get(quota)
        return refusal is not None and refusal.until > self._clock()

    def limited(self, quota: Hashable, retry_after_seconds: float | None) -> None:
        """Record a 429."""
        now, before = self._clock(), self._refusals.get(quota)
        if before is not None and before.until > now and not retry_after_seconds:
            return  # This request was sent before the other refusal.
        count = 0 if before is None else before.count + 1
        if retry_after_seconds:
            seconds = min(retry_after_seconds, RETRY_AFTER_SECONDS_MAX)
        else:
            pause = min(PAUSE_SECONDS * 2 ** min(count, 10), PAUSE_SECONDS_MAX)
            seconds = pause * self._rng.uniform(0.5, 1)
        self._put(
            quota,
            Refusal(now if before is None else before.since, now + seconds, bool(retry_after_seconds), count=count),
        )

    def failed(self, quota: Hashable, error: PeerdError, seconds: float) -> bool:
        """Record an error that stops requests for `seconds`. Returns whether the error is new."""
        now, before = self._clock(), self._refusals.get(quota)
        self._put(quota, Refusal(now, now + seconds, error=error))
        return before is None or str(before.error) != str(error)

    def clear(self, quota: Hashable) -> None:
        """Forget the refusal, because a request was not refused."""
        if self._refusals:
            self._refusals.pop(quota, None)

    def _put(self, quota: Hashable, refusal: Refusal) -> None:
        self._refusals[quota] = refusal
        self._refusals.move_to_end(quota)
        if len(self._refusals) > QUOTAS_MAX:
            self._refusals.popitem(last=False)

    async def begin_probe(self, refusal: Refusal) -> asyncio.Event | None:
        """Wait until a request may be sent, after a refusal's time is over.

        Returns the argument for `end_probe`, to be called after the request. None: another request has been sent, so check for refusals again.
        """
        if refusal.probe is None:
            refusal.probe = asyncio.Event()
            return refusal.probe
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PROBE_SECONDS_MAX):
                await refusal.probe.wait()
                return None
        return refusal.probe

    def end_probe(self, refusal: Refusal, probe: asyncio.Event) -> None:
        """End the `probe` of a request that is done or cancelled. If the request had no result, the next one is sent."""
        if refusal.probe is probe:
            refusal.probe = None
        probe.set()
