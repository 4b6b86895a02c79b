"""Divides the time of a limited link among those who want to receive through it. It does no I/O.

This is the virtual scheduling algorithm of ITU-T I.371: the only state is the time until which the link is booked.
Bytes may be requested when their time has passed, so the rate is kept from the first byte on.
"""

import math
from dataclasses import dataclass

BURST_SECONDS = 0.1
"""How much unused time is kept. It covers the pauses between bookings, and lets small reads pass without waiting."""

PREFETCH_SECONDS = 0.5
"""Prefetching gets no time if the link is booked further ahead than this, so that clients never wait long behind it."""

RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.05, 5.0


@dataclass(frozen=True, slots=True)
class Booking:
    """Wait for `wait_seconds`; then receive if `is_granted`, and otherwise ask again."""

    wait_seconds: float
    is_granted: bool


class Schedule:
    """The bookings of one link. All times are in seconds, of the same clock."""

    def __init__(self) -> None:
        self._booked_until = self._retry_at = -math.inf

    def book(self, seconds: float, now: float, *, is_urgent: bool) -> Booking:
        """Ask for `seconds` of the link's time."""
        start = max(self._booked_until, now - BURST_SECONDS)
        if not is_urgent and start > now + PREFETCH_SECONDS:
            # Those who are refused come back one after another, as fast as the link could serve them.
            self._retry_at = min(max(self._retry_at, now) + seconds, now + RETRY_SECONDS_MAX)
            return Booking(max(RETRY_SECONDS_MIN, self._retry_at - now), is_granted=False)
        self._booked_until = start + seconds
        return Booking(max(0.0, self._booked_until - now), is_granted=True)
