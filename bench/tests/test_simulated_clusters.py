"""Simulated clusters. `python -m bench.swarm` runs larger ones and checks the documented goals."""

from statistics import median

import pytest

from app.swarm.policy import owners
from app.swarm.policy.stalls import LEASE_HOLDER_STALL_SECONDS
from bench.simulation import Choices, crowd_at_holders, flash_crowd, rolling
from bench.simulation.cluster import Cluster
from bench.simulation.network import SimulatedContent
from bench.simulation.processors import FAST_LINKS, SLOW_LINKS_ON_ONE_MACHINE
from bench.swarm import AS_IN_CROWDS, SLOWEST_MAX
from tests.support.seeds import sized

pytestmark = pytest.mark.search

SEEDS = range(1, 1 + sized(1, soak=25))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_flash_crowd_takes_little_longer_than_each_link_needs(seed: int) -> None:
    outcome = flash_crowd(sized(20, soak=80), seed=seed, chunks=sized(192, soak=256))
    assert outcome.upstream_copies == 1.0
    assert not outcome.doubles
    assert outcome.median < 1.2
    assert outcome.slowest < SLOWEST_MAX, "the registry's link alone would need at least twice as long"


@pytest.mark.parametrize("holders", [1, 3])
def test_a_crowd_gets_from_busy_holders_instead_of_upstream(holders: int) -> None:
    outcome = crowd_at_holders(sized(12, soak=80), seed=1, holders=holders, chunks=sized(64, soak=256))
    assert outcome.upstream_copies == 1.0
    assert outcome.slowest < 2, "the holders' links alone would need at least four times as long"


@pytest.mark.parametrize("nodes", [1, sized(4, soak=20)])
def test_a_slow_only_holder_costs_one_more_copy_instead_of_its_time(nodes: int) -> None:
    outcome = crowd_at_holders(nodes, seed=1, holders=1, chunks=64, holder_bytes_per_s=1e6)
    assert outcome.upstream_copies <= 2
    assert outcome.slowest * outcome.line_seconds < 20, "the holder's link needs 67 s"


def test_without_failovers_a_node_is_tied_to_a_slow_only_holder() -> None:
    outcome = crowd_at_holders(
        1, seed=1, holders=1, chunks=64, holder_bytes_per_s=1e6, choices=Choices(failovers=False)
    )
    assert outcome.slowest * outcome.line_seconds > 60


def test_a_node_whose_own_link_is_slow_only_tries_upstream() -> None:
    outcome = crowd_at_holders(1, seed=1, holders=1, chunks=64, node_bytes_per_s=2e6, holder_bytes_per_s=4e6)
    assert 1 < outcome.upstream_copies <= 1 + 8 / 64, "two runs"


@pytest.mark.parametrize("seed", SEEDS[:1])
def test_slow_and_dead_nodes_hardly_delay_the_others(seed: int) -> None:
    outcome = flash_crowd(sized(40, soak=100), seed=seed, chunks=384, slow=1, killed=1)
    assert outcome.upstream_copies <= 1.05
    assert outcome.changes_of_peer > 0
    assert outcome.slowest < 1.3


@pytest.mark.parametrize("seed", SEEDS)
def test_all_nodes_finish_while_others_die_and_restart(seed: int) -> None:
    outcome = flash_crowd(sized(16, soak=30), seed=seed, chunks=sized(64, soak=128), slow=2, killed=3, back_after=1.0)
    assert outcome.upstream_copies <= 1.2


def test_chunks_that_are_lost_with_their_only_holder_are_counted_separately() -> None:
    outcome = flash_crowd(4, seed=1, chunks=32, killed=1, upstream_bytes_per_s=62.5e6)
    assert outcome.upstream_copies > 1.0
    assert outcome.copies_without_losses == 1.0


@pytest.mark.parametrize("seed", SEEDS[:1])
def test_one_copy_is_sent_into_each_zone(seed: int) -> None:
    outcome = flash_crowd(sized(18, soak=60), seed=seed, chunks=sized(64, soak=128), zones=3)
    assert outcome.upstream_copies <= 1.05
    assert outcome.zone_copies <= 1.2


@pytest.mark.parametrize("at_once", [1, sized(4, soak=10)])
def test_later_nodes_download_nothing_from_upstream(at_once: int) -> None:
    outcome = rolling(sized(12, soak=30), seed=1, at_once=at_once, chunks=128)
    assert outcome.upstream_copies == 1.0
    assert outcome.slowest < 1.1


def test_a_slow_registry_sends_each_chunk_once() -> None:
    outcome = flash_crowd(sized(16, soak=40), seed=1, chunks=sized(32, soak=64), upstream_bytes_per_s=62.5e6)
    assert outcome.upstream_copies == 1.0


def test_a_registry_with_a_late_first_byte_is_not_asked_by_all_nodes() -> None:
    """For example, a registry that is a cache and has to download the blob first."""
    outcome = flash_crowd(sized(16, soak=40), seed=1, chunks=sized(16, soak=64), upstream_silent_seconds=10.0)
    assert len(outcome.doubles) <= 4


def test_nodes_that_wait_for_a_slow_registry_send_few_requests() -> None:
    """Here a node receives a chunk every 80 ms, and has 8 requests running."""
    outcome = flash_crowd(sized(10, soak=20), seed=1, chunks=sized(32, soak=64), upstream_bytes_per_s=12.5e6)
    assert outcome.upstream_copies == 1.0
    assert outcome.requests_per_chunk < 15


def test_on_slow_links_nodes_send_few_requests_for_each_chunk() -> None:
    outcome = flash_crowd(8, seed=1, chunks=128, contents=4, node_bytes_per_s=12.5e6, upstream_bytes_per_s=25e6)
    assert outcome.upstream_copies == 1.0
    assert outcome.slowest < 1.25
    assert outcome.requests_per_chunk < 6


def test_a_node_with_a_fifth_of_a_slow_link_gets_its_layers_from_peers() -> None:
    outcome = flash_crowd(16, seed=2, chunks=sized(32, soak=64), slow=1, killed=2, **AS_IN_CROWDS)
    assert outcome.upstream_copies <= 1.1


def test_a_crowd_that_is_short_of_cpu_time_is_slower_but_spares_the_registry() -> None:
    machine = SLOW_LINKS_ON_ONE_MACHINE
    nodes = 40
    chunks = sized(8, soak=32)
    outcome = flash_crowd(nodes, seed=1, chunks=chunks, node_bytes_per_s=2e6, upstream_bytes_per_s=5e6, machine=machine)
    cpu_seconds, link_seconds = nodes * chunks * machine.mib_seconds / machine.cores, (chunks << 20) / 2e6
    assert outcome.slowest > cpu_seconds / link_seconds > 2
    assert outcome.upstream_copies <= 1.2


def test_parallel_blobs_share_the_link_of_a_node() -> None:
    outcome = flash_crowd(sized(10, soak=40), seed=1, chunks=sized(128, soak=256), contents=4)
    assert outcome.upstream_copies == 1.0
    assert outcome.slowest < 1.35


def test_layers_finish_one_after_the_other() -> None:
    """A client that unpacks layers in order can begin earlier than if all end together."""

    def first_layer_seconds(choices: Choices) -> float:
        cluster = Cluster(sized(6, soak=20), seed=1, choices=choices)
        layers = [SimulatedContent(name, 64) for name in "abc"]
        cluster.settle(cluster.members)
        for member in cluster.members:
            cluster.pull_at(0.0, member, layers, len(layers))
        cluster.run()
        return median(pull.seconds for pull in cluster.pulls if pull.content == "a")

    assert first_layer_seconds(Choices()) < 0.9 * first_layer_seconds(Choices(eldest=False))


def test_leases_send_no_chunks_to_nodes_without_readers() -> None:
    assert flash_crowd(40, seed=1, chunks=64, readers=4).copies_in_vain == 0
    assert flash_crowd(40, seed=1, chunks=64, readers=4, choices=Choices(leases=False)).copies_in_vain > 0.5


def test_in_cells_no_node_gets_a_request_from_each_other_node() -> None:
    outcome = flash_crowd(300, seed=1, chunks=1, machine=FAST_LINKS)
    assert outcome.upstream_copies == 1.0
    assert outcome.busiest < 200


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("known", "copies_max"), [(36, 1.1), (30, 2.0)], ids=["no cells", "other members"])
def test_nodes_that_disagree_about_cells_do_not_wait_for_each_other(
    seed: int, known: int, copies_max: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"UNDIVIDED_MAX": 4, "CELL_MAX": 4, "LEVEL_BITS": 2}.items():
        monkeypatch.setattr(owners, name, value)
    cluster, content = Cluster(36, seed=seed, zones=2, machine=FAST_LINKS), SimulatedContent("content", 16)
    cluster.settle(cluster.members)
    for member in cluster.members[:18]:
        live_members = cluster.node(member.name).live_members = owners.LiveMembers(
            member, owners.Rendezvous(cluster.members[:known])
        )
        if known == len(cluster.members):
            live_members.cells.clear()
    for member in cluster.members:
        cluster.pull_at(cluster.rng.uniform(0, 0.1), member, [content], 1)
    cluster.run()
    assert cluster.upstream.sent.total() <= copies_max * content.chunks
    assert max(pull.seconds for pull in cluster.pulls) < LEASE_HOLDER_STALL_SECONDS


def test_a_simulation_is_determined_by_its_seed() -> None:
    first, second = (flash_crowd(sized(8, soak=30), seed=5, chunks=sized(32, soak=64), slow=1) for _ in range(2))
    assert first == second
