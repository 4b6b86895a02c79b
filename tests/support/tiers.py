"""The three tiers of tests, which run in this order. A test declares its tier with a marker.

A run is one process of pytest for all tiers. So the tests are collected once, no core is idle between two tiers, and
there is one summary.
"""

from collections import Counter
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
