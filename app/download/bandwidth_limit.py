"""Limits the bytes that are received per second, by making fetches wait.

A fetch waits before it requests a chunk, and then receives the chunk at full speed. Waiting beforehand occupies neither
a thread nor a peer's upload slot, and does not make the source look slow. Only long responses from upstream, and files
that cannot be cached, are slowed down while they are received (`throttling`).

A fetch first reserves the bytes that it expects (`reserve`). It is then charged for the bytes that arrive (`charge`),
and finally gives up its reservation (`release`). So only received bytes count against the limit: a refused request
costs nothing, and bytes that are received twice count twice.
"""

import asyncio
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from app.concurrency.tasks import Tasks
from app.content.source import Demand

TICK_SECONDS = 0.1
"""While fetches wait for a limit, their counters of waiting time are updated at this interval."""

STEP_SECONDS, STEP_BYTES_MIN = 2.0, 16 << 10
"""A single reservation of bandwidth has at most `max(rate * STEP_SECONDS, STEP_BYTES_MIN)` bytes.

A larger reservation would mean a longer wait, during which the client gets no bytes.
"""

BATCH_SECONDS = 0.05
"""Bandwidth is booked for several waiting fetches together, in batches of up to `rate * BATCH_SECONDS` bytes.

This saves calls of `Scheduler.book`, each of which may be a request to another node.
"""

BOOKING_SECONDS_MAX = 10.0

OVERDRAFT_SECONDS = 0.02
"""Limits the bytes that a fetch may receive beyond its reservation to `rate * OVERDRAFT_SECONDS`.

A fetch of several chunks reserves bandwidth only for its first chunk. Later fetches make up for the other chunks by
waiting longer, and this limit keeps those waits short.
"""

CREDIT_SECONDS = 1.0
"""For how many seconds bandwidth that one fetch has booked but not used remains available to the next fetch.

The limit keeps unused bandwidth from adding up to a burst above the allowed rate.
"""

BURST_SECONDS = 0.1
"""The allowed burst, in seconds: after the link was idle, `rate * BURST_SECONDS` bytes may be received at once.

So short pauses between fetches waste no bandwidth, and small reads need not wait.
"""

PREFETCH_SECONDS = 0.5
"""A prefetch or another non-urgent fetch cannot book bandwidth while the link is booked more than this far ahead.

This keeps clients from waiting long behind prefetches.
"""

YIELD_SECONDS = 10.0
"""A background fetch that has waited this many seconds for a bandwidth limit becomes urgent.

Otherwise it might wait forever behind the fetches of clients. This does not apply to prefetches.
"""

RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.05, 5.0


@dataclass(frozen=True, slots=True)
class Booking:
    """The result of `Schedule.book`: whether the bandwidth was granted, and how long the caller must wait.

    The caller waits for `wait_seconds`. It may then receive its bytes if `is_granted`, and must otherwise ask again.
    """

    wait_seconds: float
    is_granted: bool


class Schedule:
    """Divides the time of a limited link among the fetches that want to receive through it. It does no I/O.

    This is the virtual scheduling algorithm of ITU-T I.371. It stores one value: the time until which the link is
    booked. A fetch requests its bytes only at the end of the time that it has booked, so even the first fetch stays
    within the limit. All times are in seconds, and must come from the same clock.
    """

    def __init__(self) -> None:
        self._booked_until = self._retry_at = -math.inf

    def book(self, seconds: float, now: float, *, is_urgent: bool) -> Booking:
        """Book `seconds` of the link's time, and return how long the caller must wait.

        A booking that is not urgent is refused if the link is booked further ahead than PREFETCH_SECONDS.
        """
        start = max(self._booked_until, now - BURST_SECONDS)
        if not is_urgent and start > now + PREFETCH_SECONDS:
            # Refused callers come back one after another, as fast as the link could serve them.
            self._retry_at = min(max(self._retry_at, now) + seconds, now + RETRY_SECONDS_MAX)
            return Booking(max(RETRY_SECONDS_MIN, self._retry_at - now), is_granted=False)
        self._booked_until = start + seconds
        return Booking(max(0.0, self._booked_until - now), is_granted=True)


class Scheduler(Protocol):
    """Gives access to the `Schedule` of a link, which may be on another node."""

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        """Book `seconds` of the link's time, and return whether that was granted and how long to wait. Never raises."""


class OwnSchedule:
    """A `Scheduler` whose schedule is in this process."""

    def __init__(self) -> None:
        self._schedule = Schedule()

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        """Book `seconds` of the link's time in the local schedule, and return the result."""
        return self._schedule.book(seconds, asyncio.get_running_loop().time(), is_urgent=is_urgent)


@dataclass(frozen=True, slots=True)
class _Waiting:
    count: int
    called: asyncio.Future[None]


class BandwidthLimit:
    """Makes fetches wait, so that they receive at most `rate` bytes per second. None means no limit.

    Urgent fetches go first. Fetches of equal urgency go in FIFO order. While any fetch waits, `waited` is called
    regularly with the seconds that have passed.
    """

    def __init__(
        self,
        rate: int | None,
        scheduler: Scheduler,
        tasks: Tasks,
        *,
        waited: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        self.rate = rate
        self._scheduler = scheduler
        self._tasks = tasks
        self._waited = waited
        self._waiting: dict[Demand, _Waiting] = {}
        self._held: dict[Demand, int] = {}
        self._credit = 0
        self._credited_at = 0.0
        self._is_booking = self._is_ticking = False

    async def reserve(self, count: int, demand: Demand) -> None:
        """Wait until `count` bytes may be received, and reserve them.

        The caller must call `release` afterwards in any case. A `release` during the wait ends the wait.
        """
        if self.rate is None:
            return
        loop = asyncio.get_running_loop()
        if not self._waiting and loop.time() - self._credited_at > CREDIT_SECONDS:
            self._credit = min(self._credit, 0)
        waiting = self._waiting[demand] = _Waiting(count, loop.create_future())
        self._call()
        if self._waiting and not self._is_booking:
            self._is_booking = True
            self._tasks.create_task(self._book(self.rate), name="book time within a limit")
        if self._waiting and not self._is_ticking:
            self._is_ticking = True
            loop.call_later(TICK_SECONDS, self._tick)
        await asyncio.shield(waiting.called)

    def is_waiting(self, demand: Demand) -> bool:
        """Return whether the fetch with this demand is waiting in `reserve`."""
        return demand in self._waiting

    def charge(self, count: int) -> None:
        """Count `count` received bytes against the limit."""
        if self.rate is not None:
            self._credit -= count

    def release(self, demand: Demand) -> None:
        """Give up the bytes that this fetch has reserved, or end its wait in `reserve`."""
        if (waiting := self._waiting.pop(demand, None)) is not None:
            waiting.called.set_result(None)
        elif (count := self._held.pop(demand, None)) is not None:
            self._add(count)

    def _add(self, count: int) -> None:
        self._credit += count
        self._credited_at = asyncio.get_running_loop().time()
        self._call()

    def _next(self) -> list[Demand]:
        """Return the demands of the urgent fetches that wait, or of all waiting fetches if none is urgent."""
        return [demand for demand in self._waiting if demand.is_urgent] or list(self._waiting)

    def _call(self) -> None:
        while self._waiting and self._waiting[demand := self._next()[0]].count <= self._credit:
            waiting = self._waiting.pop(demand)
            self._credit -= waiting.count
            self._held[demand] = waiting.count
            waiting.called.set_result(None)

    async def _book(self, rate: int) -> None:
        try:
            self._call()
            while demands := self._next():
                counts = [self._waiting[demand].count for demand in demands]
                count = max(counts[0], min(sum(counts), int(rate * BATCH_SECONDS))) - self._credit
                count = min(count, int(rate * BOOKING_SECONDS_MAX))
                booking = await self._scheduler.book(count / rate, is_urgent=demands[0].is_urgent)
                if booking.is_granted:
                    await asyncio.sleep(booking.wait_seconds)
                    self._add(count)
                else:
                    await self._pause(booking.wait_seconds)
                    self._call()
        finally:
            self._is_booking = False

    async def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until one of the waiting fetches is urgent."""
        while seconds > 0 and not any(demand.is_urgent for demand in self._waiting):
            await asyncio.sleep(min(seconds, TICK_SECONDS))
            seconds -= TICK_SECONDS

    def _tick(self) -> None:
        self._is_ticking = bool(self._waiting)
        if self._is_ticking:
            self._waited(TICK_SECONDS)
            for demand in self._waiting:
                demand.waits.limit_seconds += TICK_SECONDS
                if demand.awaited and demand.waits.limit_seconds >= YIELD_SECONDS:
                    demand.has_raised_priority = True
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)


@dataclass(frozen=True, slots=True)
class BandwidthLimits:
    """The limits of `--download-limit` and `--cluster-upstream-limit`. Bytes from upstream count against both."""

    download: BandwidthLimit
    upstream: BandwidthLimit

    @property
    def rate(self) -> int:
        """The lower of the two limits, in bytes per second; `sys.maxsize` if there is no limit."""
        return min(one.rate or sys.maxsize for one in (self.download, self.upstream))

    def overdraft(self) -> int:
        """Return how many bytes a range fetch may receive in addition to the bytes that it has reserved."""
        return int(self.rate * OVERDRAFT_SECONDS)

    def step(self) -> int:
        """Return the largest number of bytes that a fetch should reserve at once."""
        return max(int(self.rate * STEP_SECONDS), STEP_BYTES_MIN)

    def charge_upstream(self, count: int) -> None:
        """Count `count` bytes from upstream against both limits."""
        self.download.charge(count)
        self.upstream.charge(count)

    def release(self, demand: Demand) -> None:
        """Give up the bytes that this fetch has reserved under both limits, or end its wait for them."""
        self.download.release(demand)
        self.upstream.release(demand)
