"""A fixed set of generated histories. They run in another process, because they replace its clocks."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.slow.histories.faults import FAULTS
from tests.slow.histories.steps import generated, shrunk

ROOT = Path(__file__).parents[3]

FOUND = {
    "the only holder once lacked the chunk": 277024319,
    "a private image is copied during an outage": 497439172,
    "the list is new only to another node": 497441288,
}


def play(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.slow.histories", "--seed", "1", "--jobs", "1", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_rules_hold_after_each_step() -> None:
    ran = play("--count", "60")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.startswith("60 histories")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_old_fault_is_found() -> None:
    """`make histories-with-faults` tries all of them."""
    ran = play("--count", "60", "--no-shrinking", "--fault", "only-holders-name-a-tag")
    assert (ran.returncode, ran.stdout[:7]) == (1, "rule 5:"), ran.stdout + ran.stderr


@pytest.mark.slow
@pytest.mark.parametrize("case", FOUND)
def test_history_that_once_failed(case: str) -> None:
    ran = play("--seed", str(FOUND[case]), "--no-shrinking")
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.parametrize("name", FAULTS)
def test_old_fault_still_fits_the_code(name: str) -> None:
    for path, text, _ in FAULTS[name].changes:
        assert (ROOT / "app" / path).read_text().count(text) == 1


def test_history_shrinks_to_the_steps_that_matter() -> None:
    history = next(one for one in map(generated, range(100)) if len(one.steps) > 10)
    kinds = {history.steps[2].kind, history.steps[7].kind}
    short = shrunk(history, lambda one: kinds <= {step.kind for step in one.steps})
    assert sorted(step.kind for step in short.steps) == sorted(kinds)
