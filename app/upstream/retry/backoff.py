"""Waits and retries while upstream is busy.

Honours `Retry-After` (RFC 9110, section 10.2.3) up to a deadline. Clients get a 429 or 503 only if upstream stays busy for longer: overlaybd
turns a few quick errors into an I/O error inside a running container, and containerd repeats a request five times immediately after a 429.
"""

import asyncio
import logging
import random
import re
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Protocol, TypeVar

from app.errors import UpstreamDown, UpstreamUnavailable, UpstreamUntrusted, anew, without_frames
from app.upstream.retry.rate_limits import WAIT_SECONDS_MAX, Refusal, Refusals

log = logging.getLogger(__name__)

# Statuses for a failure of this one request. A retry often succeeds. Cloudflare answers 520 to 524 if the server behind it fails.
_TRANSIENT = frozenset({408, 500, 502, 504, 520, 521, 522, 523, 524})
# First pause if upstream sends no Retry-After. It doubles each time, with full jitter, so that a thousand nodes that were refused together do not
# retry together (Brooker, "Exponential Backoff and Jitter", 2015).
_PAUSE_SECONDS = 0.25
_UNTRUSTED_SECONDS = 10.0
# After a failure that took longer than this, do not retry immediately, because a client is waiting.
_QUICK_SECONDS = 1.0
# `RateLimit: "resolvers";r=0;t=55`, which the Hugging Face Hub sends instead of Retry-After: no requests remain for 55 s
# (draft-ietf-httpapi-ratelimit-headers).
_EXHAUSTED = re.compile(r";\s*r=0\s*;\s*t=([0-9]+)")
# Larger numbers are points in time, not durations: this one was in 2001.
_UNIX_TIME_MIN = 1e9


class _Response(Protocol):
    @property
    def status(self) -> int: ...

    @property
    def headers(self) -> Mapping[str, str]: ...


Reply = TypeVar("Reply", bound=_Response)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Limits for waiting, with the clock.

    Attributes:
        deadline_seconds: for all pauses and attempts of one operation together. No client should wait longer for a byte.
        quick_retries: how often to retry after an immediate failure (refused, reset, 500).
        refusals: hosts that get no requests for a while; shared by all operations.
    """

    deadline_seconds: float = 10.0
    quick_retries: int = 2
    rng: random.Random = field(default_factory=random.Random)
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    clock: Callable[[], float] = time.monotonic
    refusals: Refusals = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "refusals", Refusals(self.clock, self.rng))

    def begin(self, *, quick_retries: int | None = None) -> "RetryBudget":
        """Start the deadline of an operation."""
        return RetryBudget(self, self.quick_retries if quick_retries is None else quick_retries)

    def pause_seconds(self, attempt: int) -> float:
        """A random pause before attempt number `attempt`, counted from 0; none before the first."""
        return self.rng.uniform(0, _PAUSE_SECONDS * 2**attempt) if attempt else 0.0


class RetryBudget:
    """The deadline and the remaining retries of one operation, which sends its requests one after the other."""

    def __init__(self, retries: RetryPolicy, quick_retries: int) -> None:
        self._retries = retries
        self._quick_retries_left = quick_retries
        self._deadline = retries.clock() + retries.deadline_seconds
        self._pauses = 0

    async def retry(self, ask: Callable[[], Awaitable[Reply]], host: str, quota: Hashable = None) -> Reply:
        """Call `ask` until the response is not 429 or 503.

        `host` is for messages. `quota` identifies requests that share a rate limit.

        Raises:
            UpstreamUnavailable: `host` is busy until after the deadline, or `ask` still raises it after the retries.
        """
        refusals, quota = self._retries.refusals, quota or host
        while True:
            probe = None
            if (refusal := refusals.get(quota)) is not None:
                if refusals.is_refused(quota):
                    await self._wait_for(refusal, host)
                    continue
                if (probe := await refusals.begin_probe(refusal)) is None:
                    continue
            try:
                answer = await self._attempt(ask, host, quota)
            finally:
                if refusal is not None and probe is not None:
                    refusals.end_probe(refusal, probe)
            if answer is not None:
                return answer

    async def _attempt(self, ask: Callable[[], Awaitable[Reply]], host: str, quota: Hashable) -> Reply | None:
        """Send one request; None if the caller should repeat it. The pause before that is already over."""
        started, refusals = self._retries.clock(), self._retries.refusals
        try:
            answer = await ask()
        except UpstreamUntrusted as error:
            if refusals.failed(quota, without_frames(error), _UNTRUSTED_SECONDS):
                log.warning("%s", error)
            raise
        except UpstreamUnavailable:
            refusals.clear(quota)
            if not self._may_retry(started):
                raise
        else:
            if answer.status == 429:
                refusals.limited(quota, _retry_after_seconds(answer.headers))
                return None
            refusals.clear(quota)
            if answer.status == 503:
                await self._pause(_retry_after_seconds(answer.headers), host, answer.status)
                return None
            if answer.status not in _TRANSIENT or not self._may_retry(started):
                return answer
        await self._pause(None, host, None)
        return None

    async def _wait_for(self, refusal: Refusal, host: str) -> None:
        """Sleep until the host accepts requests again; raises at once if that is too late for this operation."""
        if refusal.error is not None:
            raise anew(refusal.error)
        deadline = self._deadline if refusal.has_retry_after else min(self._deadline, refusal.since + WAIT_SECONDS_MAX)
        seconds = refusal.until - self._retries.clock()
        if refusal.until > deadline:
            raise UpstreamUnavailable(f"{host} keeps answering 429", retry_after_seconds=max(seconds, 1.0))
        await self._retries.sleep(seconds)

    def _may_retry(self, started: float) -> bool:
        if self._quick_retries_left == 0 or self._retries.clock() - started > _QUICK_SECONDS:
            return False
        self._quick_retries_left -= 1
        return True

    async def _pause(self, wanted_seconds: float | None, host: str, status: int | None) -> None:
        """Sleep for `wanted_seconds`, or for a random time; raises UpstreamUnavailable if that would exceed the deadline."""
        self._pauses += 1
        if wanted_seconds is None:
            seconds = self._retries.pause_seconds(self._pauses)
        else:  # Some servers always send `Retry-After: 0`: retry at once only the first time.
            seconds = wanted_seconds or self._retries.pause_seconds(self._pauses - 1)
        if self._retries.clock() + seconds > self._deadline:
            state = f"keeps answering {status}" if status else "cannot be reached"
            raise UpstreamDown(f"{host} {state}", retry_after_seconds=max(seconds, 1.0) if status else None)
        await self._retries.sleep(seconds)


def _retry_after_seconds(headers: Mapping[str, str]) -> float | None:
    """The seconds from now in `Retry-After` or `RateLimit`; None if both are missing or invalid."""
    value = headers.get("Retry-After", "").strip()
    if not value and (exhausted := _EXHAUSTED.search(headers.get("RateLimit", ""))):
        value = exhausted[1]
    if value.isascii() and value.isdigit():
        seconds = float(value[:18])
        # Docker Hub has sent Unix time.
        return max(0.0, seconds - time.time()) if seconds >= _UNIX_TIME_MIN else seconds
    try:
        moment = parsedate_to_datetime(value)
    except (ValueError, OverflowError):
        return None
    return max(0.0, (moment.replace(tzinfo=moment.tzinfo or UTC) - datetime.now(UTC)).total_seconds())
