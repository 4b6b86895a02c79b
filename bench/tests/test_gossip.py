"""Simulated clusters on virtual time, with all faults of bench.gossip_simulation.

A failure shows the command that repeats the run.
"""

import pytest

from bench.gossip_simulation import SCENARIOS, Cluster
from tests.support.seeds import SEED, sized

pytestmark = pytest.mark.search

MEMBERS = sized(40, soak=200)
FEWER_MEMBERS = {"busy": sized(20, soak=100), "churn": sized(36, soak=100)}
"""The run time of these grows with the square of the members. In `churn`, 30 of them go for good."""

KEYS = sized(500, soak=2000)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario: str) -> None:
    members = FEWER_MEMBERS.get(scenario, MEMBERS)
    command = f"python -m bench.gossip_simulation {scenario} --members {members} --keys {KEYS} --seed {SEED}"
    print(command)
    outcome = SCENARIOS[scenario](Cluster(members, seed=SEED, keys=KEYS))
    print(outcome, outcome.faults)
    assert not outcome.failures, f"repeat with: {command}\n{outcome}"


def test_seed_determines_the_result() -> None:
    first, second = (SCENARIOS["new_key"](Cluster(30, seed=7, keys=20)) for _ in range(2))
    assert first == second
    assert first != SCENARIOS["new_key"](Cluster(30, seed=8, keys=20))
