"""When a member starts its next push/pull: at a regular interval, and sooner while filters are missing."""

from __future__ import annotations

import random

from peerd_gossip.limits import Limits


def jittered(seconds: float, rng: random.Random) -> float:
    """Return a random duration within a quarter of `seconds`, so that members do not act in step."""
    return seconds * (0.75 + rng.random() / 2)


class ExchangePace:
    """Schedules push/pulls. It has no clock of its own; `now` is in seconds."""

    def __init__(self, limits: Limits, rng: random.Random, *, now: float) -> None:
        self._limits = limits
        self._rng = rng
        self._soon_s = limits.exchange_soon_s
        self.next = now + rng.random() * limits.exchange_s

    def members_joined(self, now: float) -> None:
        """New members have joined, and their filters are missing."""
        self._soon_s = self._limits.exchange_soon_s
        self.next = min(self.next, now + self._soon_s * (1 + self._rng.random()))

    def filters_arrived(self) -> None:
        """Filters arrived; their sender may have more."""
        self._soon_s = self._limits.exchange_soon_s

    def opened(self, now: float, *, missing: bool) -> None:
        """A push/pull starts now. `missing`: filters of live members are missing."""
        pause = self._limits.exchange_s
        if missing:
            pause = min(pause, self._soon_s)
            self._soon_s *= (
                1.5  # until a filter arrives: a member may be alive while its gossip listener is unreachable
            )
        self.next = now + jittered(pause, self._rng)
