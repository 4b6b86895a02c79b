"""Scenarios for simulated clusters; each measures a figure of bench/README.md.

Each returns an Outcome with the measured figures and the checks that failed.
"""

from collections.abc import Callable
from dataclasses import dataclass

from bench.gossip_simulation.cluster import Cluster, SimulatedNode
from peerd_gossip.replication.messages import Stamp

SAMPLE = 20  # keys of each member to look up in the real indexes


@dataclass(frozen=True, slots=True)
class Outcome:
    """Result of a run."""

    figures: dict[str, float]
    failures: tuple[str, ...]
    faults: dict[str, int]

    def __str__(self) -> str:
        figures = ", ".join(f"{name} {value:.3g}" for name, value in self.figures.items())
        return f"{figures}" + (f"; FAILED: {'; '.join(self.failures)}" if self.failures else "")


def new_key(cluster: Cluster, *, keys: int = 10) -> Outcome:
    """Add single keys, one after the other, and measure when 99 % of members, and all, know each."""
    spread = []
    for _ in range(keys):
        node = _random_node(cluster)
        spread.append(_spread(cluster, node, list(cluster.nodes.values())))
    to_most = sorted(most for most, _ in spread)
    to_all = [seconds_to_all for _, seconds_to_all in spread]
    return _outcome(
        cluster,
        {"s to 99 %, median": to_most[keys // 2], "s to 99 %": max(to_most), "s to all": max(to_all)},
        {"99 % within 2 s": max(to_most) <= 2, "all within 10 s": max(to_all) <= 10},
    )


def idle(cluster: Cluster, *, seconds: float = 30) -> Outcome:
    """Measure what a member sends while nothing changes."""
    before = cluster.bytes_sent
    cluster.run(seconds)
    rate = (cluster.bytes_sent - before) / len(cluster.nodes) / seconds
    return _outcome(cluster, {"B/s a node": rate}, {"below 20 kB/s": rate < 20_000})


def busy(cluster: Cluster, *, seconds: float = 10, keys: int = 100, batches: int = 10, share: float = 1.0) -> Outcome:
    """`share` of all members add 100 keys each within ten seconds, ten at a time; measure what a member sends."""
    before = cluster.bytes_sent
    began = cluster.now
    adding = cluster.rng.sample(list(cluster.nodes.values()), max(1, int(share * len(cluster.nodes))))
    schedule = sorted((cluster.rng.uniform(0, seconds), node.name, node) for node in adding for _ in range(batches))
    for at, _, node in schedule:
        cluster.run(max(began + at - cluster.now, 0))
        cluster.advertise(node, [cluster.rng.getrandbits(64) for _ in range(keys // batches)])
    cluster.run(began + seconds - cluster.now)
    rate = (cluster.bytes_sent - before) / len(cluster.nodes) / seconds
    finished = cluster.now
    settled = cluster.run(30, until=cluster.identical)
    return _outcome(
        cluster,
        {"kB/s a node": rate / 1000, "s until identical": cluster.now - finished},
        {"identical within 30 s": settled},
    )


def restart(cluster: Cluster, *, members: int = 100) -> Outcome:
    """Members crash together and restart a second later as new incarnations; measure when all indexes are identical."""
    killed = cluster.rng.sample(list(cluster.nodes.values()), min(members, len(cluster.nodes) // 2))
    held = [node.replica.publisher.keys for node in killed]
    cluster.kill(killed)
    cluster.run(1)
    before = cluster.bytes_sent
    began = cluster.now
    cluster.restart(killed, held)
    settled = cluster.run(120, until=cluster.identical)
    duration = cluster.now - began
    sent = (cluster.bytes_sent - before) / len(cluster.nodes)
    return _outcome(
        cluster,
        {"s until identical": duration, "MB a node": sent / 1e6},
        {
            "identical within 60 s": settled and duration <= 60,
            "all restarted": cluster.faults["restarted"] == len(killed),
        },
    )


def partition(cluster: Cluster, *, seconds: float = 30) -> Outcome:
    """Partition the network while members on both sides add and withdraw keys.

    Measure when indexes are identical after it heals.
    """
    cluster.cut()
    for _ in range(int(seconds)):
        cluster.run(1)
        for node in cluster.rng.sample(list(cluster.nodes.values()), max(1, len(cluster.nodes) // 50)):
            cluster.advertise(node, [cluster.rng.getrandbits(64) for _ in range(5)])
            cluster.withdraw(node, cluster.rng.sample(sorted(node.replica.publisher.keys), 2))
    before = cluster.bytes_sent
    began = cluster.now
    cluster.heal()
    settled = cluster.run(120, until=cluster.identical)
    duration = cluster.now - began
    sent = (cluster.bytes_sent - before) / len(cluster.nodes)
    return _outcome(
        cluster,
        {"s until identical": duration, "MB a node": sent / 1e6},
        {"identical within 60 s": settled and duration <= 60, "really cut": cluster.faults["cut off"] > 0},
    )


def slow(cluster: Cluster, *, share: float = 0.05) -> Outcome:
    """Some members have one second of extra delay; check that the others learn new keys as fast as usual."""
    for node in cluster.rng.sample(list(cluster.nodes.values()), max(1, int(share * len(cluster.nodes)))):
        node.slow = True
    fast = [node for node in cluster.nodes.values() if not node.slow]
    to_most = [_spread(cluster, cluster.rng.choice(fast), fast)[0] for _ in range(5)]
    settled = cluster.run(30, until=cluster.identical)
    return _outcome(
        cluster,
        {"s to 99 % of the others": max(to_most)},
        {
            "99 % of the others within 2 s": max(to_most) <= 2,
            "identical within 30 s": settled,
            "really slow": cluster.faults["slow"] > 0,
        },
    )


def churn(cluster: Cluster, *, seconds: float = 30) -> Outcome:
    """Every second one member leaves, one crashes and one returns, while keys change on many members."""
    stopped: list[tuple[SimulatedNode, frozenset[int]]] = []
    for _ in range(int(seconds)):
        cluster.run(1)
        leaving, killed = cluster.rng.sample(list(cluster.nodes.values()), 2)
        stopped += [(leaving, leaving.replica.publisher.keys), (killed, killed.replica.publisher.keys)]
        cluster.leave(leaving)
        cluster.kill([killed])
        node, keys = stopped.pop(0)
        cluster.restart([node], [keys])
        for node in cluster.rng.sample(list(cluster.nodes.values()), max(1, len(cluster.nodes) // 20)):
            cluster.advertise(node, [cluster.rng.getrandbits(64) for _ in range(3)])
            cluster.withdraw(node, cluster.rng.sample(sorted(node.replica.publisher.keys), 3))
    began = cluster.now
    settled = cluster.run(60, until=cluster.identical)
    return _outcome(
        cluster,
        {"s until identical": cluster.now - began},
        {
            "identical within 60 s": settled,
            "members left": cluster.faults["left"] > 0,
            "members died": cluster.faults["killed"] > 0,
        },
    )


SCENARIOS: dict[str, Callable[[Cluster], Outcome]] = {
    "new_key": new_key,
    "idle": idle,
    "busy": busy,
    "restart": restart,
    "partition": partition,
    "slow": slow,
    "churn": churn,
}


def _spread(cluster: Cluster, node: SimulatedNode, among: list[SimulatedNode]) -> tuple[float, float]:
    """A member adds a key; returns the seconds until 99 % of the members `among` know it, and until all do."""
    me = node.replica.me
    before = node.replica.versions.get(me)
    began = cluster.now
    cluster.advertise(node, [cluster.rng.getrandbits(64)])
    cluster.run(30, until=lambda: node.replica.versions.get(me) != before, check_every=0.001)
    wanted = node.replica.versions.get(me) or Stamp(me, 0, 0)

    def count_informed() -> int:
        return sum((other.replica.versions.get(me) or before or wanted) >= wanted for other in among)

    cluster.run(30, until=lambda: count_informed() >= 0.99 * len(among), check_every=0.01)
    most = cluster.now - began
    cluster.run(30, until=lambda: count_informed() == len(among), check_every=0.01)
    return most, cluster.now - began


def _random_node(cluster: Cluster) -> SimulatedNode:
    return cluster.rng.choice(list(cluster.nodes.values()))


def _outcome(cluster: Cluster, figures: dict[str, float], checks: dict[str, bool]) -> Outcome:
    """Add the checks of every scenario: no settled key is missing from an index, and the network did lose messages."""
    if cluster.identical():
        false_negatives = cluster.false_negatives(SAMPLE)
        checks = {**checks, f"no false negatives ({false_negatives} found)": false_negatives == 0}
    checks = {**checks, "messages were lost": cluster.faults["lost"] > 0 or cluster.conditions.loss == 0}
    return Outcome(figures, tuple(claim for claim, holds in checks.items() if not holds), dict(cluster.faults))
