"""A pull or a download through peerd ends and costs as it would without it, except as docs/differences.md says.

`PEERD_COMPARE_SEEDS` has the seeds of the situations, and `PEERD_COMPARE_PROGRAM` the path of another peerd.
"""

import os
import re
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.search.compare.batches import CHECKS_ALLOWANCES, SOAK_SEEDS, chosen_seeds, for_each_seed, in_background
from tests.search.compare.differences import INTENDED, Difference, differences, row_of
from tests.search.compare.machines import running_machines
from tests.search.compare.situations import Situation, situation

EXAMPLES = {
    "signed file in an outage": 1,
    "broken mirrors before a good one": 4,
    "cancelled pull with parallel ranges": 81,
    "revoked login for a cached image": 26,
    "wrong password without DNS": 29,
    "wrong password after the right one": 41,
    "all hosts fail": 45,
    "manifest with a wrong size": 52,
    "layer from a peer, after a wrong size at an unlisted registry": 709421214,
    "deleted tag at a mirror, and a token server's 412": 880049,
    "mirror with a patched image": 144,
    "wrong password for a digest": 1463,
    "wrong password for the digest of a public image": 709421463,
}
SEEDS = chosen_seeds() or sorted({*EXAMPLES.values(), *SOAK_SEEDS})
PROGRAM = os.environ.get("PEERD_COMPARE_PROGRAM")
AT_ONCE = 8
"""Situations mostly wait: for pauses between pulls, and for retries."""

Played = dict[int, Future[list[Difference]]]


@pytest.fixture(scope="module")
def played(request: pytest.FixtureRequest) -> Iterator[Played]:
    """The unintended differences of each seed of a batch. All are played in the background."""
    situations = [situation(seed) for seed in request.param]
    with (
        TemporaryDirectory(prefix="peerd-tests-") as folder,
        running_machines(Path(folder), situations, PROGRAM and Path(PROGRAM)) as machines,
    ):

        def play(one: Situation) -> list[Difference]:
            sides = machines.play(one, with_peerd=False), machines.play(one, with_peerd=True)
            found = [difference for difference in differences(one, *sides) if row_of(difference) is None]
            return [difference for difference in found if CHECKS_ALLOWANCES or not difference.depends_on_speed]

        with in_background(play, {one.seed: one for one in situations}, AT_ONCE) as results:
            yield results


@pytest.mark.search
@pytest.mark.system
@for_each_seed(SEEDS, "pulls")
def test_all_differences_are_intended(played: Played, seed: int) -> None:
    if unintended := played[seed].result():
        pytest.fail("\n".join(map(str, [situation(seed), *unintended])), pytrace=False)


def test_manual_has_the_intended_differences() -> None:
    manual = (Path(__file__).parents[3] / "docs" / "differences.md").read_text()
    assert re.findall(r"^\| \*\*(.+?)\*\*", manual, re.MULTILINE) == list(INTENDED)
