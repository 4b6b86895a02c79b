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
from tests.search.histories.rules.starts import Row
from tests.search.histories.starts.examples import EXAMPLES as ABOUT_STARTS
from tests.search.histories.steps import generated, shrunk
from tests.support.seeds import SEED, sized

ROOT = Path(__file__).parents[3]
SEEDS = range(SEED, SEED + sized(4, soak=100))

FEW = [
    *ABOUT_STARTS,
    "pod-starts-directly-after-a-push",
    "repository-is-made-private",
    "another-node-has-seen-the-denial",
    "one-node-has-seen-the-rollback",
    "only-the-tag-is-refused",
    "pod-asks-for-what-the-node-may-read",
    "tokens-for-a-file-are-revoked",
    "node-of-a-refusal-is-replaced",
    "cleanup-leaves-the-index",
    "tag-moves-before-an-outage",
    "entry-gets-its-digest",
]
"""The examples of `make test`. Together they have each kind of content and client."""


def play(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.search.histories", "--seed", str(SEED), *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def plain_text(page: str) -> str:
    """A page of the manual without links and emphasis."""
    return re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", (ROOT / "docs" / page).read_text()).replace("**", "")


def summary_of(histories: list[str | int], *options: str) -> str:
    """Asserts that these examples and seeds break no rule."""
    ran = play(*(f"--example={one}" for one in histories), *options)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.startswith(f"{len(histories)} histories")
    return ran.stdout


@pytest.mark.search
@pytest.mark.timeout(900)
def test_rules_hold_in_a_few_examples() -> None:
    summary = summary_of(FEW, "--jobs", "1")
    assert [row for row in Row if row.value not in summary] == []


@pytest.mark.search
@pytest.mark.system
@pytest.mark.timeout(1800)
def test_rules_hold_in_all_other_examples_and_in_generated_histories() -> None:
    summary_of([*(one for one in EXAMPLES if one not in FEW), *SEEDS], "--jobs", "2", "--each-combination")


@pytest.mark.search
@pytest.mark.system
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
    assert limit.words in " ".join(plain_text(limit.page).split())


def test_each_row_for_images_is_a_rule() -> None:
    table = plain_text("outages.md").partition("| The pod needs |")[2].partition("\n\n")[0]
    needs = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
    assert [one for one in needs if not one.startswith(("A model", "A file"))] == [row.value for row in Row]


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
