"""A running node checks whether containerd asks it for images, and reports when that changes.

The checks are those of `peerd doctor`. The log has one line for each change, and `app/kubernetes` makes an event of it.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

from app.concurrency.tasks import Tasks
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring import MirroringFacts, check_logins, examine_mirroring, observe_mirroring
from app.settings import Settings

log = logging.getLogger(__name__)

CHECK_SECONDS = 30.0
"""Longer than it takes to add peerd again to a mirror file that another program rewrote
(`app/containerd/mirrors/watcher.py`)."""

_Disk = Callable[[Callable[[], MirroringFacts]], Awaitable[MirroringFacts]]
_Report = Callable[[frozenset[str]], None]


class MirroringFaults:
    """The faults that keep containerd from asking this node, by the reasons of `examine_mirroring`. Pure.

    Faults of the first check count immediately. Later ones must be found twice, because other programs rewrite files
    and containerd restarts. A warning changes nothing: a corrected config.toml, for instance, has no effect before
    containerd restarts.
    """

    def __init__(self) -> None:
        self.by_reason: dict[str, Finding] = {}
        self._suspected: frozenset[str] | None = None

    def check(self, findings: dict[str, list[Finding]]) -> None:
        """Take the findings of one check."""
        failed = {
            reason: finding
            for reason, results in findings.items()
            for finding in reversed(results)  # The first one wins.
            if finding.verdict is Severity.FAILED
        }
        confirmed = failed.keys() if self._suspected is None else failed.keys() & self._suspected
        previous, self.by_reason = self.by_reason, {}
        for reason, results in findings.items():
            if reason in confirmed:
                self.by_reason[reason] = failed[reason]
            elif reason in previous and any(one.verdict is not Severity.OK for one in results):
                self.by_reason[reason] = previous[reason]
        self._suspected = frozenset(failed)

    @property
    def first(self) -> str | None:
        """The fault to deal with first, and what to do, on one line; None if there is none."""
        return next((finding.line for finding in self.by_reason.values()), None)


@asynccontextmanager
async def watched_mirroring(settings: Settings, disk: _Disk, report: _Report) -> AsyncIterator[MirroringFaults]:
    """Provide the current faults within this block.

    `disk` calls a function in a thread. `report` is called with the reasons after each check.
    """
    faults = MirroringFaults()
    async with Tasks() as tasks:
        if settings.hosts:
            tasks.create_task(_watch(faults, settings, disk, report), name="checking containerd")
        yield faults


async def _watch(faults: MirroringFaults, settings: Settings, disk: _Disk, report: _Report) -> None:
    logins: list[Finding] = []
    while True:
        previous, facts = faults.first, await disk(partial(observe_mirroring, settings))
        logged, logins = logins, check_logins(facts)
        for finding in logins:
            if finding not in logged:
                log.warning("%s", finding.line)
        faults.check(examine_mirroring(facts))
        report(frozenset(faults.by_reason))
        if faults.first != previous:
            if faults.first is not None:
                log.warning("containerd does not ask this node for images: %s", faults.first)
            else:
                log.info("containerd is configured to ask this node for images again")
        await asyncio.sleep(CHECK_SECONDS)
