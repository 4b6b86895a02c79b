"""A plugin of pytest for the tiers of tests. A test declares its tier with a marker.

A run is one process of pytest for all its tiers. So the tests are collected once, no core is idle between two tiers,
and there is one summary.
"""

from collections import Counter
from collections.abc import Generator
from enum import IntEnum, auto
from itertools import groupby
from pathlib import Path
from time import monotonic  # The real one: unit_time.py replaces it later.

import pytest
from xdist.scheduler import LoadScopeScheduling


class Tier(IntEnum):
    """The tiers in the order of a run. `make test` runs the first three, and each other tier has its own target."""

    UNIT = auto()
    SEARCH = auto()
    SMOKE = auto()
    SYSTEM = auto()
    PACKAGING = auto()
    STRESS = auto()


MARKERS = (
    "search: looks for faults with generated input; without another marker, it needs as little as a unit test",
    "smoke: one of the few system tests that `make test` runs",
    "system: uses real nodes, programs or time-outs",
    "packaging: builds or installs something, such as the image or a release",
    "stress: needs the machine for itself, because it measures resources or rates, or searches for minutes",
)

_PRECEDENCE = (Tier.STRESS, Tier.PACKAGING, Tier.SMOKE, Tier.SYSTEM, Tier.SEARCH)


def tier_of(item: pytest.Item) -> Tier:
    """Return the declared tier. Of several markers, the most specific one counts. A test without any is a unit test."""
    return next((tier for tier in _PRECEDENCE if item.get_closest_marker(tier.name.lower())), Tier.UNIT)


def pytest_addoption(parser: pytest.Parser) -> None:
    names = [tier.name.lower() for tier in Tier]
    parser.addoption("--tier", action="append", choices=names, help="run only the tests of this tier; can be repeated")


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    config.pluginmanager.register(Progress(config))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if wanted := {Tier[name.upper()] for name in config.getoption("--tier") or ()}:
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in wanted])
        items[:] = [item for item in items if tier_of(item) in wanted]
    _sort(items)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> ByTierAndFile | None:
    return ByTierAndFile(config, log) if config.getvalue("dist") == "loadfile" else None


def _sort(items: list[pytest.Item]) -> None:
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
        self._began = monotonic()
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
                seconds = monotonic() - self._began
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
