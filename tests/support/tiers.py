"""The three tiers of tests, which run in this order. A test declares its tier with a marker.

A run is one process of pytest for all tiers. So the tests are collected once, no core is idle between two tiers, and
there is one summary.
"""

import time
from collections import Counter
from collections.abc import Generator
from enum import IntEnum
from itertools import groupby
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling


class Tier(IntEnum):
    """What a test needs, from the quickest answer to the slowest."""

    UNIT = 1
    SYSTEM = 2
    SEARCH = 3


MARKERS = (
    "system: the second tier, with real nodes, programs or time-outs",
    "search: the third tier, which looks for faults with generated input",
)


def tier_of(item: pytest.Item) -> Tier:
    """The declared tier. A test without a marker is a unit test."""
    if item.get_closest_marker("search"):
        return Tier.SEARCH
    if item.get_closest_marker("system"):
        return Tier.SYSTEM
    return Tier.UNIT


def sort(items: list[pytest.Item]) -> None:
    """Order the tests by tier, and each tier's long files first, so that all processes end at about the same time.

    The longest set their own time-out. Among the others, files with few tests usually test whole clusters.
    """
    tests_of = Counter(item.path for item in items)
    longest: set[Path] = {item.path for item in items if item.get_closest_marker("timeout")}
    items.sort(key=lambda item: (tier_of(item), item.path not in longest, tests_of[item.path], item.path))


class ByTierAndFile(LoadScopeScheduling):
    """Gives the tests of one file and tier to one process, so that they share their fixtures.

    xdist's `loadfile` would run a file's system tests together with its unit tests. The scheduler knows only the tests'
    names, so it takes each unbroken sequence of one file's tests as a unit.
    """

    def __init__(self, config: pytest.Config, log: object) -> None:
        super().__init__(config, log)
        self._scopes: dict[str, str] = {}

    def _split_scope(self, nodeid: str) -> str:
        if not self._scopes:
            for _, tests in groupby(self.collection, key=lambda name: name.partition("::")[0]):
                names = list(tests)
                self._scopes |= dict.fromkeys(names, names[0])
        return self._scopes[nodeid]


class Progress:
    """A plugin that names each failed test at once, and gives a tier's result as soon as that tier has ended."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._began = time.monotonic()
        self._sizes: Counter[Tier] = Counter()
        self._ended: Counter[Tier] = Counter()
        self._failed: dict[Tier, set[str]] = {tier: set() for tier in Tier}
        self._results: dict[Tier, str] = {}

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._sizes.update(map(tier_of, session.items))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """The process that prints has collected no tests, so each report tells it the tier and that tier's size."""
        report = yield
        report.tier = tier_of(item).name
        report.tier_size = self._sizes[tier_of(item)]
        return report

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not hasattr(report, "tier"):  # A crashed process made no report.
            return
        tier = Tier[report.tier]
        if report.failed and report.nodeid not in self._failed[tier]:
            self._failed[tier].add(report.nodeid)
            self._print(f"failed: {report.nodeid}")
        if report.when == "teardown":
            self._ended[tier] += 1
            if self._ended[tier] == report.tier_size:
                result = f"{len(self._failed[tier])} of {report.tier_size} failed"
                seconds = time.monotonic() - self._began
                self._results[tier] = f"{tier.name.lower()} tests: {result}, ended after {seconds:.0f} s"
                self._print(self._results[tier])

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if len(self._results) > 1:
            terminalreporter.section("tiers")
            for _, result in sorted(self._results.items()):
                terminalreporter.line(result)

    def _print(self, line: str) -> None:
        if terminal := self._config.pluginmanager.get_plugin("terminalreporter"):
            terminal.line(f"\n{line}")
            terminal.flush()
