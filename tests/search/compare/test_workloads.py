"""Large downloads through a node end as they would without it, and cost no more than README.md allows.

Each third of `PEERD_COMPARE_SEEDS` is also the seed of a workload. `PEERD_COMPARE_FAULT` names a fault to put back.
"""

import os
import sys
from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path

import pytest

from tests.search.compare.allowances import allowed_for_file
from tests.search.compare.batches import CHECKS_ALLOWANCES, SOAK_SEEDS, chosen_seeds, in_background
from tests.search.compare.faults import FAULTS, LAZY_FAULTS
from tests.search.compare.one_node import play
from tests.search.compare.workloads import Workload, workload
from tests.support.forked import forked_peerd

EXAMPLES = {
    "the room shrinks under a fast and a slow client": 3602,
    "two fast clients with little room": 51,
    "a slow client of a file that is larger than the cache": 75,
    "small files and 503s beside a slow client": 144,
    "the first response is longer than the room": 7000094,
}
if not CHECKS_ALLOWANCES:  # See "Known excesses" in README.md.
    EXAMPLES["the room shrinks after distant ranges were requested"] = 32
SEEDS = chosen_seeds()[::3] or sorted({*EXAMPLES.values(), *SOAK_SEEDS[::3]})
PROGRAM, FAULT = os.environ.get("PEERD_COMPARE_PROGRAM"), os.environ.get("PEERD_COMPARE_FAULT")
AT_ONCE = 4

Played = dict[int, Future[list[str]]]


def excesses(one: Workload, program: list[str]) -> list[str]:
    """A description of each cost that is too high. Failures that clients see are a cost on any machine."""
    without, with_peerd = play(one, program)
    found = []
    for file, through in with_peerd.items():
        direct, allowed = without[file], allowed_for_file(one, file, without[file].cost, through.errors)
        names = through.cost.beyond(allowed) if CHECKS_ALLOWANCES else []
        if len(through.failures) > len(direct.failures):
            names.append("failures")
        details = (
            f"  without peerd: {direct.cost} {direct.failures}\n  allowed: {allowed}\n"
            f"  with peerd: {through.cost} {through.failures}\n  requested chunks: {', '.join(through.ranges)}"
        )
        found += [f"too high: {name} of {file}\n{details}" for name in names]
    return found


@pytest.fixture(scope="module")
def played() -> Iterator[Played]:
    """The excesses of each seed. All are played in the background."""
    program = [sys.executable, "-m", "tests.search.compare.faults", FAULT] if FAULT else [PROGRAM or forked_peerd()]
    workloads = {seed: workload(seed) for seed in SEEDS}
    with in_background(partial(excesses, program=program), workloads, AT_ONCE) as results:
        yield results


@pytest.mark.search
@pytest.mark.system
@pytest.mark.xdist_group("workloads")
@pytest.mark.parametrize("seed", SEEDS)
def test_costs_are_within_the_allowances(played: Played, seed: int) -> None:
    if found := played[seed].result():
        pytest.fail("\n".join([str(workload(seed)), *found]), pytrace=False)


@pytest.mark.parametrize("name", FAULTS | LAZY_FAULTS)
def test_old_fault_can_be_put_back(name: str) -> None:
    for path, text, _ in (FAULTS | LAZY_FAULTS)[name]:
        assert (Path(__file__).parents[3] / "app" / path).read_text().count(text) == 1
