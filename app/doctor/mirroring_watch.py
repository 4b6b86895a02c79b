"""Checks regularly whether containerd asks the running node for images, and reports when that changes.

The checks are those of `peerd doctor`. When the most urgent fault changes or ends, that is logged in one line.
`app/kubernetes` also reports the fault as an event.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from app.concurrency.timeouts import sleep_until_set
from app.containerd.config import ContainerdVersion
from app.doctor import bypass_causes
from app.doctor.bypasses import Bypasses
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring import MirroringFacts, check_logins, examine_mirroring, observe_mirroring, observe_mirrors
from app.settings import Settings

log = logging.getLogger(__name__)

CHECK_SECONDS = 30.0
"""The seconds between two checks.

If another program rewrites a `hosts.toml`, `app/containerd/mirrors/watcher.py` adds peerd again in less than this time.
Such a rewrite therefore does not fail two regular checks in a row, and is not reported as a fault.
"""


class RunInThread(Protocol):
    """Runs a blocking function, such as one that reads files, outside the event loop."""

    def __call__[Result](self, function: Callable[[], Result], /) -> Awaitable[Result]:
        """Call `function` in a thread, and return an awaitable for its result."""


class MirroringFaults:
    """The faults that keep containerd from asking this node, under the keys that `examine_mirroring` returns.

    Faults that the first check finds are reported immediately. Any later fault is reported only when two checks in a
    row find it, so that a restart of containerd or a briefly rewritten file is not reported.

    A fault begins when a check returns FAILED, and ends when that check returns OK. A WARNING neither begins nor ends a
    fault. For example, after `config.toml` is corrected, the check still warns until containerd restarts, and the fault
    remains until then.
    """

    def __init__(self) -> None:
        self.by_reason: dict[str, Finding] = {}
        self._suspected: frozenset[str] | None = None

    def check(self, findings: dict[str, list[Finding]]) -> None:
        """Update the faults with the findings of one call of `examine_mirroring`."""
        failed = {
            reason: finding
            for reason, results in findings.items()
            for finding in reversed(results)  # The first failure for each reason wins.
            if finding.verdict is Severity.FAILED
        }
        confirmed = failed.keys() if self._suspected is None else failed.keys() & self._suspected
        previous = self.by_reason
        self.by_reason = {}
        for reason, results in findings.items():
            if reason in confirmed:
                self.by_reason[reason] = failed[reason]
            elif reason in previous and any(one.verdict is not Severity.OK for one in results):
                self.by_reason[reason] = previous[reason]
        self._suspected = frozenset(failed)

    @property
    def first(self) -> str | None:
        """One line that describes the most urgent fault and what to do about it, or None if there is no fault."""
        return next((finding.line for finding in self.by_reason.values()), None)


class MirroringWatch:
    """Reads containerd's configuration regularly, to find its faults and to explain downloads that bypassed peerd.

    After each check, `report` is called with the keys of the current faults, such as `config_path`.
    """

    def __init__(
        self, settings: Settings, bypasses: Bypasses, disk: RunInThread, report: Callable[[frozenset[str]], None]
    ) -> None:
        self.faults = MirroringFaults()
        self.logins: list[Finding] = []
        self._settings = settings
        self._bypasses = bypasses
        self._disk = disk
        self._report = report
        self._is_due = asyncio.Event()

    def check_soon(self) -> None:
        """Start the next check without waiting for the end of the interval."""
        self._is_due.set()

    async def run(self) -> None:
        """Check containerd every `CHECK_SECONDS`, until cancelled."""
        while True:
            self._is_due.clear()
            registries = self._bypasses.to_explain()  # First, because the facts must be newer than the pulls.
            facts = await self._disk(partial(observe_mirroring, self._settings))
            self._check_logins(facts)
            self._check_faults(facts)
            if registries:
                await self._explain(facts, registries)
            await sleep_until_set(self._is_due, CHECK_SECONDS)

    def _check_logins(self, facts: MirroringFacts) -> None:
        logged = self.logins
        self.logins = check_logins(facts)
        for finding in self.logins:
            if finding not in logged:
                log.warning("%s", finding.line)

    def _check_faults(self, facts: MirroringFacts) -> None:
        faults = self.faults
        previous = faults.first
        faults.check(examine_mirroring(facts))
        self._report(frozenset(faults.by_reason))
        if faults.first != previous:
            if faults.first is not None:
                log.warning("containerd does not ask this node for images: %s", faults.first)
            else:
                log.info("containerd is configured to ask this node for images again")

    async def _explain(self, facts: MirroringFacts, registries: list[str]) -> None:
        running = ContainerdVersion.parse(facts.containerd.version)
        files = await self._disk(partial(observe_mirrors, self._settings, running, registries))
        self._bypasses.explain({file.registry: bypass_causes.of_configuration(facts, file) for file in files})
