"""Warns if pulls often wait for peerd's own CPU time, and says whether to raise its CPU request or its CPU limit."""

import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from app.concurrency.cpu_time import limit_cores
from app.doctor.finding import Finding, warning
from app.download.wait_cause import CPU
from app.pull_tracker.record import Pull

WINDOW_SECONDS, PULLS_MAX = 3600.0, 100
"""The finding is based on the pulls that have ended in the last WINDOW_SECONDS, and on at most PULLS_MAX of them."""

WAITED_SHARE_MIN, WAITED_SECONDS_MIN = 0.25, 5.0
"""Waits for CPU time are frequent if they make up this share of the recent pulls' total duration, and add up to this
many seconds. With less, more CPU time would hardly shorten the pulls."""

ENOUGH_CORES = 0.5
"""A process that gets this many cores is never starved, so only a lower CPU limit can be the cause of the waits."""


class _EndedPull(NamedTuple):
    """When a pull ended, and how long it took. `cpu_seconds` is 0 unless CPU time is what it mostly waited for."""

    ended_at: float
    seconds: float
    cpu_seconds: float


class CpuShortage:
    """Tracks how long the recent pulls have waited for CPU time. `limit` returns peerd's CPU limit in cores."""

    def __init__(
        self, node: str, limit: Callable[[], float] = limit_cores, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._subject = f"node {node}"
        self._limit = limit
        self._clock = clock
        self._pulls: deque[_EndedPull] = deque(maxlen=PULLS_MAX)
        self._is_throttled = False

    def pulled(self, pull: Pull) -> None:
        """Record a finished pull. One that has downloaded no layer through this node is ignored."""
        if not pull.bytes.sent:
            return
        cpu_seconds = pull.waited_seconds if pull.waited_for == CPU else 0.0
        self._pulls.append(_EndedPull(self._clock(), pull.seconds, cpu_seconds))
        if cpu_seconds:
            self._is_throttled = self._limit() < ENOUGH_CORES

    def findings(self) -> list[Finding]:
        """Return the warning about CPU time, if it applies."""
        since = self._clock() - WINDOW_SECONDS
        recent = [one for one in self._pulls if one.ended_at > since]
        total_seconds = sum(one.seconds for one in recent)
        if sum(one.cpu_seconds for one in recent) < max(WAITED_SECONDS_MIN, WAITED_SHARE_MIN * total_seconds):
            return []
        cause, advice = cause_and_advice(is_throttled=self._is_throttled)
        return [warning(self._subject, f"pulls often wait for peerd's CPU time, because {cause}", advice)]


def cause_and_advice(*, is_throttled: bool) -> tuple[str, str]:
    """Return why peerd lacks CPU time, and which value to change."""
    if is_throttled:
        cause = "its CPU limit throttles it"
        advice = "remove or raise the limit, which is the Helm value peerd.resources.limits.cpu"
    else:
        cause = "other programs use the node's CPUs"
        advice = "raise peerd's CPU request to 750m, which is the Helm value peerd.resources.requests.cpu"
    return cause, f"{advice} (docs/sizing.md#cpu)"
