"""Decides when a failed request to upstream is repeated, and when a request is not sent at all.

`RetryPolicy` decides how often and how long to try, and holds back requests after a 429 (`hosts.Pause`).
peerd waits for a busy upstream because clients handle a 429 or 503 badly: overlaybd turns a few quick errors
into an I/O error inside a running container, and containerd repeats the request five times without a pause.

An *operation* gets one thing, such as a manifest, a file's size or a range of bytes. It includes logins and up to 20
redirects. It pauses only within its first 10 s. Its worst cases are:

* Refused or reset connection, 408 or 5xx: 3 requests, with 1.5 s of pauses in total. There is no retry if the failure
  took more than 1 s, or if the request was for a range (see chunks below).
* Timeout: no retry. The timeout is 30 s for a short request. For the response headers of a transfer it is 5 s, and
  grows to 10 s and 20 s after timeouts.
* 503, or 429 with `Retry-After`: about 11 requests in 10 s.
* 429 without `Retry-After`: 5 requests in 2 s. While the 429s last, only an operation that needs a current verdict,
  such as the first of a pull, still sends one request.
* 429 for the request that begins a pull of containerd: no retry, because containerd then asks the registry itself.
* Untrusted certificate: no retry.

If a registry has mirrors, each mirror is first tried without pauses. As in containerd, it gets up to 5 requests while
it responds with 408 or 429 without `Retry-After`. A mirror that was down or busy may be tried again after all other
hosts have failed.

A file's first chunk gets 3 download attempts (up to 1.5 s of pauses), and each later chunk gets 6 (up to 15.5 s). One
more is allowed if the last attempt received any bytes, and progress resets the count. The third timeout, or a host that
stays busy, ends all attempts.

An attempt is usually one operation. It is repeated up to 64 times if servers behind one URL have different versions of
the file, and up to 5 times if the host rejects it while other transfers are running (`app.download.fetch`).
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field

from app.concurrency.backoff import backoff_seconds
from app.content.byte_range import ByteRange
from app.content.opening import Write
from app.content.retry_after import retry_after_seconds
from app.content.source import Candidate, Sink, SourceKind
from app.errors import (
    ContentUnknown,
    SourceLied,
    SourceUnavailable,
    UpstreamDenied,
    UpstreamDown,
    UpstreamLimited,
    UpstreamUnavailable,
    UpstreamUntrusted,
    os_error_of,
)
from app.upstream.hosts import Hosts, Pause
from app.upstream.messages import Hop, Send, UpstreamResponse

# The pause after a 429 without `Retry-After`. It doubles each time, minus a random part of up to a half, so that many
# nodes do not retry together.
_HOST_PAUSE_SECONDS = 0.25
_HOST_PAUSE_SECONDS_MAX = 4.0
# The longest `Retry-After` that is obeyed, so that a wrong date does not exclude a host forever.
_RETRY_AFTER_SECONDS_MAX = 3600.0
# Statuses that mean that only this request has failed, so that a retry often succeeds. Cloudflare responds with 520 to
# 524 if the server behind it fails.
_TRANSIENT = frozenset({408, 500, 502, 504, 520, 521, 522, 523, 524})
# The base of the pause if upstream sends no Retry-After. The pause doubles each time, with full jitter, so that a
# thousand nodes that failed together do not retry together (Brooker, "Exponential Backoff and Jitter", 2015).
_PAUSE_SECONDS = 0.25
# After a failure that took longer than this, do not retry immediately, because a client is waiting.
_QUICK_SECONDS = 1.0
# After the first 429 without `Retry-After`, requests wait for the host until this much time has passed. If the pauses
# last longer, requests fail at once.
_WAIT_SECONDS_MAX = 2.0
# How long other requests wait for the result of the first request after a pause. The wait is limited because that
# request may already be receiving a whole file.
_PROBE_SECONDS_MAX = 1.0
# The maximum number of consecutive attempts from the same byte, for the first chunk and for later chunks. Later chunks
# get more, because a client that has already received the first chunk cannot switch to another server. Also, a file of
# 10,000 chunks must not fail because one in twenty of upstream's responses is an error.
_ATTEMPTS_MAX = 3
_LATER_ATTEMPTS_MAX = 6

Fetch = Callable[[ByteRange, Write], Awaitable[None]]
"""Passes a range of the content to a function; raises the same errors as `Candidate.fetch`."""


@dataclass(slots=True)
class RetryPolicy:
    """The limits for retries, with the clock and the records of hosts that all operations share.

    Attributes:
        deadline_seconds: an operation fails instead of pausing if the pause would end more than this long after the
            operation's start. This limits how long a client waits for a busy upstream.
    """

    deadline_seconds: float = 10.0
    rng: random.Random = field(default_factory=random.Random)
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    clock: Callable[[], float] = time.monotonic
    hosts: Hosts = field(init=False)

    def __post_init__(self) -> None:
        self.hosts = Hosts(self.clock)

    def begin(self, *, quick_retries: int = 2, waits_if_limited: bool = True) -> RetryBudget:
        """Return the retry budget for a new operation.

        `quick_retries` is how often to retry after an immediate failure, such as a refused or reset connection or a
        500. Without `waits_if_limited`, the operation ends at its first 429.
        """
        return RetryBudget(self, self.clock() + self.deadline_seconds, quick_retries, waits_if_limited)

    def once(self) -> RetryBudget:
        """Return the budget for an operation that neither retries nor waits, because another host can be asked."""
        return RetryBudget(self, -math.inf, 0)

    def pause_of(self, hop: Hop) -> Pause | None:
        """Return the last pause of the requests that share a rate limit with `hop`, even if it has expired."""
        return self.hosts.get(hop.url.netloc).pauses.get(hop.quota)

    def note_limited(self, hop: Hop, retry_after_seconds: float | None) -> None:
        """Record a 429, and pause the requests that share a rate limit with `hop`.

        The pause lasts `retry_after_seconds`, up to an hour. If upstream has sent no such value, the pause doubles with
        each consecutive 429, up to a few seconds.
        """
        now, before = self.clock(), self.pause_of(hop)
        if before is not None and before.until > now and not retry_after_seconds:
            return  # This request was sent before the pause began.
        since, count = (now, 0) if before is None else (before.since, before.count + 1)
        if retry_after_seconds:
            seconds = min(retry_after_seconds, _RETRY_AFTER_SECONDS_MAX)
        else:
            seconds = backoff_seconds(count, first=_HOST_PAUSE_SECONDS, longest=_HOST_PAUSE_SECONDS_MAX)
            seconds *= self.rng.uniform(0.5, 1)
        record = self.hosts.keep(hop.url.netloc, seconds=seconds)
        record.pauses[hop.quota] = Pause(since, now + seconds, bool(retry_after_seconds), count)

    def end_pause(self, hop: Hop) -> None:
        """Record that a request has had another result than a 429."""
        self.hosts.get(hop.url.netloc).pauses.pop(hop.quota, None)

    def pause_seconds(self, attempt: int) -> float:
        """Return a random pause before attempt number `attempt`, counted from 0. The first attempt has no pause."""
        return self.rng.uniform(0, backoff_seconds(attempt, first=_PAUSE_SECONDS)) if attempt else 0.0

    def attempts(self, host: str, fetch: Fetch, chunk: int) -> Iterator[Candidate]:
        """Yield attempts to download chunk number `chunk`, until too many of them have failed without progress.

        An attempt that begins at a later byte than the previous attempt resets the count of failures, because some
        servers break every connection, but still deliver the file over several requests. Timeouts have their own count,
        which is never reset, because each timeout keeps the client waiting for long.
        """
        number = 0
        start = -1
        timeouts = 0
        while True:
            attempt = _UpstreamAttempt(host, self, fetch, number, previous_start=start)
            yield attempt
            number = attempt.number + 1
            start = attempt.start
            if attempt.timed_out:
                timeouts += 1
            number_max = _LATER_ATTEMPTS_MAX if chunk and not attempt.is_lasting else _ATTEMPTS_MAX
            if attempt.has_received:  # Only the start of the next attempt shows whether these bytes were used.
                number_max += 1
            if attempt.is_last or timeouts >= _ATTEMPTS_MAX or number >= number_max:
                return


@dataclass(slots=True)
class RetryBudget:
    """The deadline and the remaining retries of one operation, which sends its requests one after the other.

    Attributes:
        asks_anew: whether to ignore the pauses after the 429s of other operations, unless they had `Retry-After`. The
            host may have recovered, and its denial must not go unheard because of a pause that is only a guess.
    """

    _policy: RetryPolicy
    _deadline: float
    _quick_retries: int
    _waits_if_limited: bool = True
    _pauses: int = 0
    asks_anew: bool = False
    _limited: set[Hashable] = field(default_factory=set)

    async def send(self, hop: Hop, send: Send) -> UpstreamResponse:
        """Send a request to `hop` with `send`, and return the response. Retry it as far as the budget allows.

        After a 429 or 503, this method waits and sends the request again, so these statuses are never returned. A
        response with another temporary error, such as a 500, is returned if no retry is left.

        Raises:
            UpstreamUnavailable: the host stays busy beyond the deadline, or `send` still raises this error after the
                retries.
        """
        while True:
            pause = self._policy.pause_of(hop)
            if pause is not None and self._applies(pause, hop):
                await self._wait_for(pause, hop)
                continue
            async with AsyncExitStack() as probing:
                if pause is not None:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_PROBE_SECONDS_MAX):
                            await probing.enter_async_context(pause.probe)
                    if self._policy.pause_of(hop) is not pause:  # Another request has brought a result.
                        continue
                if (response := await self._send_once(hop, send)) is not None:
                    return response

    def _applies(self, pause: Pause, hop: Hop) -> bool:
        is_guess = not pause.has_retry_after and hop.quota not in self._limited
        return pause.until > self._policy.clock() and not (is_guess and self.asks_anew)

    async def _send_once(self, hop: Hop, send: Send) -> UpstreamResponse | None:
        """Send the request once, and return the response, or None if the caller should repeat the request.

        After a 429, this method records a `Pause` and returns None at once, so the caller must wait for that pause.
        In the other cases, it sleeps for the backoff time before it returns None.
        """
        started = self._policy.clock()
        try:
            response = await send(hop)
        except UpstreamUnavailable as error:
            self._policy.end_pause(hop)
            if isinstance(error, UpstreamUntrusted) or _has_timed_out(error) or not self._may_retry(started):
                raise
        else:
            if response.status == 429:
                self._limited.add(hop.quota)
                self._policy.note_limited(hop, retry_after_seconds(response.headers))
                return None
            self._policy.end_pause(hop)
            if response.status == 503:
                await self._back_off(hop, response)
                return None
            if response.status not in _TRANSIENT or not self._may_retry(started):
                return response
        await self._back_off(hop, None)
        return None

    async def _wait_for(self, pause: Pause, hop: Hop) -> None:
        """Sleep until the host's pause is over. Raises UpstreamLimited at once if that is too late."""
        deadline = self._deadline if pause.has_retry_after else min(self._deadline, pause.since + _WAIT_SECONDS_MAX)
        seconds = pause.until - self._policy.clock()
        was_sent = hop.quota in self._limited
        if pause.until > deadline or (was_sent and not self._waits_if_limited):
            message = f"{hop.url.origin} keeps answering 429"
            raise UpstreamLimited(message, retry_after_seconds=max(seconds, 1.0), was_sent=was_sent)
        await self._policy.sleep(seconds)

    def _may_retry(self, started: float) -> bool:
        """Return whether a failed request that began at `started` may be retried, and if so, use up one retry."""
        if self._quick_retries == 0 or self._policy.clock() - started > _QUICK_SECONDS:
            return False
        self._quick_retries -= 1
        return True

    async def _back_off(self, hop: Hop, busy: UpstreamResponse | None) -> None:
        """Sleep before a retry. `busy` is the 503 response that caused the retry, or None after another failure.

        The pause is the response's `Retry-After` if it has one, and otherwise a random backoff. Raises UpstreamDown at
        once if the pause would end after the deadline.
        """
        self._pauses += 1
        if busy is None or (wanted := retry_after_seconds(busy.headers)) is None:
            seconds = self._policy.pause_seconds(self._pauses)
        else:  # Some servers always send `Retry-After: 0`: retry at once only the first time.
            seconds = wanted or self._policy.pause_seconds(self._pauses - 1)
        if self._policy.clock() + seconds > self._deadline:
            state = "keeps answering 503" if busy else "cannot be reached"
            raise UpstreamDown(f"{hop.url.origin} {state}", retry_after_seconds=max(seconds, 1.0) if busy else None)
        await self._policy.sleep(seconds)


@dataclass(eq=False)
class _UpstreamAttempt:
    """One attempt to download a chunk from upstream. Implements `Candidate`.

    Attributes:
        name: upstream's host, or the registry's name.
        number: how many earlier attempts started at the same byte.
        start: the offset at which this attempt started; -1 until `fetch` is called.
        has_received: whether any bytes arrived.
        timed_out: whether the attempt failed because nothing arrived in time.
        is_lasting: whether the failure is likely to recur, because upstream does not have the file or sends wrong
            bytes. Fewer attempts are then allowed.
        is_last: whether another attempt would not help, because upstream is busy, is not trusted or requires another
            credential.
    """

    name: str
    _policy: RetryPolicy = field(repr=False)
    _fetch: Fetch = field(repr=False)
    number: int
    previous_start: int
    start = -1
    has_received = timed_out = is_lasting = is_last = False
    kind = SourceKind.UPSTREAM
    trusted = True

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Download `span` to `sink`, and record how the attempt failed, if it did.

        If the previous attempt made no progress, this attempt begins with a pause.
        """
        if self.start < 0:  # A second call requests the whole file, because upstream ignores ranges.
            self.start = span.start
            if span.start > self.previous_start:
                self.number = 0
            if self.number:
                await self._policy.sleep(self._policy.pause_seconds(self.number))

        def write(data: memoryview) -> None:
            sink.write(data)
            self.has_received = True

        try:
            await self._fetch(span, write)
        except UpstreamDenied:
            self.is_last = True
            raise
        except ContentUnknown, SourceLied:
            self.is_lasting = True
            raise
        except (UpstreamUnavailable, SourceUnavailable) as error:
            self.timed_out = _has_timed_out(error)
            self.is_last = isinstance(error, UpstreamUnavailable) or isinstance(error.__cause__, UpstreamUntrusted)
            raise


def _has_timed_out(error: BaseException) -> bool:
    """Return whether `error` was caused by a timeout, either before the response or within its body."""
    return isinstance(os_error_of(error), TimeoutError)
