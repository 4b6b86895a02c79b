"""Simulates flash crowds of thousands of nodes on virtual time, with the same decision code that runs on a node.

One seed determines everything random. `bench/swarm.py` runs large simulations and checks the goals; the tests run small
ones and check each step. docs/development/measurements.md explains the results.
"""

from bench.simulation.choices import Choices
from bench.simulation.cluster import Cluster, Pull
from bench.simulation.network import SimulatedContent
from bench.simulation.scenarios import Outcome, crowd_at_holders, flash_crowd, rolling

__all__ = ["Choices", "Cluster", "Outcome", "Pull", "SimulatedContent", "crowd_at_holders", "flash_crowd", "rolling"]
