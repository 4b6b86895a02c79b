"""Simulated clusters of 100 or 200 members on virtual time, with all faults of peerd_gossip.simulation.

A failure shows the command that repeats the run.
"""

from __future__ import annotations

import pytest

from peerd_gossip.simulation import SCENARIOS, Cluster
from tests.support.seeds import SEED

pytestmark = pytest.mark.slow

MEMBERS = {"busy": 100, "churn": 100}  # their run time grows with the square of the members; the others have 200
KEYS = 2000


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario: str) -> None:
    members = MEMBERS.get(scenario, 200)
    command = f"python -m peerd_gossip.simulation {scenario} --members {members} --keys {KEYS} --seed {SEED}"
    print(command)
    outcome = SCENARIOS[scenario](Cluster(members, seed=SEED, keys=KEYS))
    print(outcome, outcome.faults)
    assert not outcome.failures, f"repeat with: {command}\n{outcome}"


def test_seed_determines_the_result() -> None:
    first, second = (SCENARIOS["new_key"](Cluster(30, seed=7, keys=20)) for _ in range(2))
    assert first == second
    assert first != SCENARIOS["new_key"](Cluster(30, seed=8, keys=20))
