"""Nodes that stay unreachable: one warning each after a minute, with the reason, and one line when the node answers again."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

log = logging.getLogger(__name__)

WARN_AFTER_S = 60.0
"""Restarts and short interruptions end before that."""

PAUSE_S_MAX = 300.0
"""Failures further apart are separate outages: nobody tried to reach the node in between."""

WARNED_MAX = 10
"""Outages that are logged at the same time. When a thousand nodes are unreachable, ten reasons tell enough."""

OUTAGES_MAX = 5000


@dataclass(slots=True)
class _Outage:
    since: float
    failed_at: float
    is_suppressed: bool = False

    def is_over(self, now: float) -> bool:
        """Whether nobody has tried to reach the node for long."""
        return now - self.failed_at > PAUSE_S_MAX


class Outages:
    """Failed attempts by address. `clock` returns seconds."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._outages: dict[str, _Outage] = {}
        self._warned: set[str] = set()  # addresses, at most WARNED_MAX

    def failed(self, address: str, reason: str, *, name: str = "a node") -> None:
        """An attempt to reach `name` at `address` failed."""
        now = self._clock()
        outage = self._outage(address, now)
        if outage is None:
            return
        if outage.is_over(now):
            outage.since = now
            self._warned.discard(address)
        outage.failed_at = now
        if address in self._warned or outage.is_suppressed or now - outage.since < WARN_AFTER_S:
            return
        self._warned = {one for one in self._warned if one in self._outages and not self._outages[one].is_over(now)}
        if len(self._warned) < WARNED_MAX:
            self._warned.add(address)
            more = "; further unreachable nodes are not logged" if len(self._warned) == WARNED_MAX else ""
            log.warning(
                "%s at %s has been unreachable for %.0f s: %s%s", name, address, now - outage.since, reason, more
            )

    def suppress(self, address: str) -> None:
        """Log no warning about this address until it answers: the node has left, or the log names the reason already."""
        outage = self._outage(address, self._clock())
        if outage is not None:
            outage.is_suppressed = True

    def answered(self, address: str) -> None:
        """The node at `address` answered."""
        outage = self._outages.pop(address, None)
        if outage is not None and address in self._warned:
            self._warned.discard(address)
            log.info("%s is reachable again after %.0f s", address, self._clock() - outage.since)

    def _outage(self, address: str, now: float) -> _Outage | None:
        """The outage of this address, a new one if there is none; None when there are too many."""
        if address not in self._outages and len(self._outages) >= OUTAGES_MAX:
            self._outages = {old: outage for old, outage in self._outages.items() if not outage.is_over(now)}
            if len(self._outages) >= OUTAGES_MAX:
                return None
        return self._outages.setdefault(address, _Outage(now, now))
