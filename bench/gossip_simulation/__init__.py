"""Simulates clusters of thousands of members on virtual time, with the same replication code that runs on a node.

One seed determines everything random: losses, delays, partners. To repeat a run, use
`python -m bench.gossip_simulation SCENARIO --members N --seed S`.
"""

from bench.gossip_simulation.cluster import Cluster, NetworkConditions
from bench.gossip_simulation.scenarios import SCENARIOS, Outcome

__all__ = ["SCENARIOS", "Cluster", "NetworkConditions", "Outcome"]
