"""Histories that once failed, and generated ones. They run in another process, because they replace its clocks."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.search.histories.combinations import WITH_SECRET, combination, missing_in, seeds_for_missing
from tests.search.histories.examples import EXAMPLES
from tests.search.histories.faults import FAULTS, FOUND_BY
from tests.search.histories.rules.limits import Limit
from tests.search.histories.steps import generated, shrunk
from tests.support.seeds import SEED, sized

ROOT = Path(__file__).parents[3]
SEEDS = range(SEED, SEED + sized(1, soak=100))


def play(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.search.histories", "--seed", str(SEED), *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.search
@pytest.mark.timeout(900)
def test_rules_hold_after_each_step() -> None:
    histories = [*EXAMPLES, *SEEDS]
    ran = play(*(f"--example={one}" for one in histories), "--jobs", "2", "--each-combination")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.startswith(f"{len(histories)} histories")


@pytest.mark.search
@pytest.mark.parametrize("fault", sized(["empty-file-is-a-list"], soak=list(FOUND_BY)))
def test_old_fault_is_found(fault: str) -> None:
    """`make histories-with-faults` tries all faults."""
    ran = play("--example", FOUND_BY[fault], "--no-shrinking", "--fault", fault, "--jobs", "1")
    assert (ran.returncode, ran.stdout[:7]) == (1, f"rule {FAULTS[fault].rule}:"), ran.stdout + ran.stderr


@pytest.mark.parametrize("name", FAULTS)
def test_old_fault_still_fits_the_code(name: str) -> None:
    for path, text, _ in FAULTS[name].changes:
        assert (ROOT / "app" / path).read_text().count(text) == 1


@pytest.mark.parametrize("limit", Limit, ids=lambda limit: limit.name)
def test_exception_is_in_the_manual(limit: Limit) -> None:
    """If the manual no longer states a limit, remove it from the rules."""
    page = (ROOT / "docs" / limit.page).read_text()
    plain = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", page).replace("**", "")
    assert limit.words in " ".join(plain.split())


def test_long_run_goes_on_until_it_has_each_combination() -> None:
    rare = combination("index", "page", WITH_SECRET)
    served = set(missing_in(())) - {rare}
    seeds = seeds_for_missing(served, range(1000))
    assert [generated(next(seeds)).tried_in for _ in range(3)] == [("page",)] * 3
    served.add(rare)
    assert list(seeds) == []


def test_history_shrinks_to_the_steps_that_matter() -> None:
    history = next(one for one in map(generated, range(100)) if len(one.steps) > 10)
    kinds = {history.steps[2].kind, history.steps[7].kind}
    short = shrunk(history, lambda one: kinds <= {step.kind for step in one.steps})
    assert sorted(step.kind for step in short.steps) == sorted(kinds)
