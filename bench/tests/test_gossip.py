"""Simulated clusters on virtual time, with all faults of bench.gossip_simulation.

A failure shows the command that repeats the run.
"""

from __future__ import annotations

import os

import pytest

from bench.gossip_simulation import SCENARIOS, Cluster
from tests.support.seeds import SEED

pytestmark = pytest.mark.search

MEMBERS = int(os.environ.get("PEERD_SIMULATION_MEMBERS") or 100)
HALVED = {"busy", "churn"}  # their run time grows with the square of the members
KEYS = 2000


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario: str) -> None:
    members = MEMBERS // 2 if scenario in HALVED else MEMBERS
    command = f"python -m peerd_gossip.simulation {scenario} --members {members} --keys {KEYS} --seed {SEED}"
    print(command)
    outcome = SCENARIOS[scenario](Cluster(members, seed=SEED, keys=KEYS))
    print(outcome, outcome.faults)
    assert not outcome.failures, f"repeat with: {command}\n{outcome}"


def test_seed_determines_the_result() -> None:
    first, second = (SCENARIOS["new_key"](Cluster(30, seed=7, keys=20)) for _ in range(2))
    assert first == second
    assert first != SCENARIOS["new_key"](Cluster(30, seed=8, keys=20))
