"""Simulates flash crowds and rolling starts on virtual time, with a real node's policies and a model of its I/O.

    python -m bench.swarm                              everything with a goal (half an hour)
    python -m bench.swarm --up-to 1000                 the same without 3,000 nodes
    python -m bench.swarm --lines crowd --nodes 300    one scenario, with your own sizes
    python -m bench.swarm --lines processors           with CPU time and handshakes, 64 MiB; up to 10,000 nodes
    python -m bench.swarm --lines faults --seed 1 2 3  the same with 300 nodes, of which 1 % are slow or fail
    python -m bench.swarm --lines fast-lines real      also with CPU time: 10 Gbit/s, and the crowds of `bench.crowds`
    python -m bench.swarm --lines choices              the effect of each design choice, with 300 nodes

Nodes have 1 Gbit/s, the registry 10, and latency is 1 ms. Each node reads 512 chunks of 1 MiB. In a flash crowd all
nodes start within a tenth of a second, and 1 % of them are slow (a fifth of the link speed) or fail during the
download, half of these without leaving the cluster. Durations are multiples of the time that a node's own link needs.
docs/development/measurements.md has the results. The same seed gives the same results. Exits with 1 if a result misses
its goal. A run of the default sizes up to 1,000 or more also draws the completion times and how a chunk spreads.
"""

import argparse
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from bench.picture import BLUE, GREY, RED, Axis, Line, Panel, draw
from bench.report import check, print_table
from bench.side_by_side import processes
from bench.simulation import Choices, Outcome, crowd_at_holders, flash_crowd, rolling
from bench.simulation.network import CHUNK_SIZE_BYTES, NODE_BYTES_PER_S, UPSTREAM_BYTES_PER_S
from bench.simulation.processors import FAST_LINKS, SLOW_LINKS_ON_ONE_MACHINE

SIZES = (100, 300, 1000, 3000)
SLOWEST_MAX, UPSTREAM_MAX, ZONE_MAX = 1.3, 1.05, 1.2
LATER_MAX = 1.1
SLOW_HOLDER_BYTES_PER_S, SLOW_HOLDER_SHARE_MAX, FURTHER_COPIES_MAX = 1e6, 0.3, 1.1

SMALL_CHUNKS, COPIES_WITH_CPU_MAX = 64, 1.2
LARGE_COPIES_MAX = 1.01
SLOWEST_WITH_CPU_MAX = {300: 3.5, 1000: 5.0, math.inf: 12.0}
"""For up to this number of nodes."""

AS_IN_CROWDS: dict[str, Any] = {
    "contents": 4,
    "node_bytes_per_s": 2e6,
    "upstream_bytes_per_s": 5e6,
    "machine": SLOW_LINKS_ON_ONE_MACHINE,
}

PICTURES = Path(__file__).parent.parent / "docs" / "images"
SPREAD_OF = 1000

CHOICES_NODES = 300
CHOICES: dict[str, Choices] = {
    "as shipped": Choices(),
    "homes fetch for others, no leases": Choices(leases=False),
    "no bit fields": Choices(bit_fields=False),
    "chunks in the client's order": Choices(by_chance=False),
    "queues instead of busy": Choices(busy=False),
    "slow nodes are not left": Choices(leaving=False),
    "as much of upstream at once as of others": Choices(window=False),
    "`--max-uploads 64`": Choices(uploads_max=64),
}


def main() -> int:
    """Run the selected scenarios; returns 1 if one misses its goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--lines", nargs="+", choices=LINES, default=[line for line in LINES if line != "choices"])
    parser.add_argument(
        "--nodes", nargs="+", type=int, default=None, help=f"numbers of nodes in a flash crowd (default: {SIZES})"
    )
    parser.add_argument("--up-to", type=int, default=max(SIZES), help="largest of the default sizes to run")
    parser.add_argument("--chunks", type=int, default=512)
    parser.add_argument("--seed", nargs="+", type=int, default=[1])
    arguments = parser.parse_args()
    with processes() as pool:
        runs = [Runs(pool, arguments.chunks, seed) for seed in arguments.seed]
        # Start all before printing the first: the largest takes as long as many others, which can use the other CPUs
        # meanwhile.
        begun = [LINES[line](one, arguments.nodes, arguments.up_to) for one in runs for line in arguments.lines]
        met = [print_result() for print_result in begun]
    columns = "scenario", "slowest node", "median node", "copies", "copies per zone"
    print_table(columns, (row for one in runs for row in one.table))
    return 0 if all(met) else 1


@dataclass(frozen=True)
class Row:
    """A line of the table whose simulation is running."""

    name: str
    running: Future[Outcome]
    table: list[tuple[str, ...]]

    def print_result(self) -> Outcome:
        """Wait for the result, print its details, and add it to the table."""
        outcome = self.running.result()
        print(
            f"{self.name}: {outcome.requests_per_chunk:.1f} requests per chunk, {outcome.changes_of_peer} slow nodes left, "
            f"{outcome.copies_in_vain:.2f} copies to nodes that did not want them, "
            f"{outcome.busiest} requests to the busiest node, "
            f"the last manifest after {outcome.manifest_seconds:.2f} s",
            flush=True,
        )
        times = (f"{one * outcome.line_seconds:.1f} s ({one:.2f})" for one in (outcome.slowest, outcome.median))
        copies = f"{outcome.upstream_copies:.2f}", f"{outcome.zone_copies:.2f}"
        self.table.append((self.name, *times, *copies))
        return outcome


@dataclass(frozen=True)
class Runs:
    """Settings that all simulations share, and the table of their results."""

    pool: Executor
    chunks: int
    seed: int
    table: list[tuple[str, ...]] = field(default_factory=list)

    def begin(self, name: str, scenario: Callable[..., Outcome], nodes: int, **options: Any) -> Row:
        """Queue a simulation; it starts when a CPU is free."""
        name += f", seed {self.seed}" if self.seed != 1 else ""
        return Row(name, self.pool.submit(scenario, nodes, seed=self.seed, chunks=self.chunks, **options), self.table)


PrintResult = Callable[[], bool]
"""Prints the lines of a scenario, and returns whether its goals were met."""


def meets_goals(outcome: Outcome) -> bool:
    """The usual goals for time and copies. No rule could save a chunk that is lost with its only holder."""
    return outcome.slowest <= SLOWEST_MAX and outcome.copies_without_losses <= UPSTREAM_MAX


def crowd(runs: Runs, nodes: Sequence[int] | None, up_to: int) -> PrintResult:
    """All nodes start at once, for each size."""
    sizes = nodes or [size for size in SIZES if size <= up_to]
    # Start with the largest, which takes longest.
    rows = {
        count: runs.begin(f"{count} nodes at once", flash_crowd, count, slow=faulty(count)[0], killed=faulty(count)[1])
        for count in sorted(sizes, reverse=True)
    }

    def print_result() -> bool:
        outcomes = {count: rows[count].print_result() for count in sizes}
        if not nodes and SPREAD_OF in outcomes:
            (PICTURES / "completion-times.svg").write_text(completion_times(outcomes, runs.chunks))
            (PICTURES / "chunk-spread.svg").write_text(chunk_spread(outcomes[SPREAD_OF]))
        return all(meets_goals(one) for one in outcomes.values())

    return print_result


def completion_times(outcomes: Mapping[int, Outcome], chunks: int) -> str:
    """Draw the completion times by number of nodes, without the slow and failed ones."""
    line = chunks * CHUNK_SIZE_BYTES / NODE_BYTES_PER_S
    # Without peerd, all nodes share the registry's link.
    straight = [(count, count * chunks * CHUNK_SIZE_BYTES / UPSTREAM_BYTES_PER_S) for count in outcomes]
    slowest = [(count, one.slowest * line) for count, one in outcomes.items()]
    median = [(count, one.median * line) for count, one in outcomes.items()]
    lines = [
        Line("without peerd", RED, straight, 2.5),
        Line("slowest, peerd", BLUE, slowest, 2.5),
        Line("median, peerd", BLUE, median),
        Line("a node's own link", GREY, [(count, line) for count in outcomes]),
    ]
    panel = Panel(f"{chunks * CHUNK_SIZE_BYTES >> 20} MiB for each node (simulation)", lines)
    return draw([panel], title="Completion times", x=Axis("nodes", log=True), y=Axis("seconds", log=True))


def chunk_spread(outcome: Outcome) -> str:
    """Draw how many nodes have a chunk over time, for five chunks from the first to the last one downloaded."""
    last = len(outcome.landings) - 1
    chosen = [outcome.landings[last * part // 4] for part in range(5)]
    lines = [
        Line("one of five chunks", BLUE, list(zip(times, range(1, len(times) + 1), strict=True))) for times in chosen
    ]
    panel = Panel(f"Nodes of {SPREAD_OF} that have a chunk (simulation)", lines)
    return draw([panel], title="How a chunk spreads", x=Axis("seconds"), y=Axis("nodes"))


def zones(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """Simulate three zones, with nodes that know their zone and nodes that do not."""
    count = nodes[0] if nodes else 300
    with_zones = runs.begin(f"{count} nodes in three zones", flash_crowd, count, zones=3)
    without_zones = runs.begin(
        f"{count} nodes that do not know their zones", flash_crowd, count, zones=3, choices=Choices(zones=False)
    )

    def print_result() -> bool:
        outcome = with_zones.print_result()
        without_zones.print_result()
        return outcome.zone_copies <= ZONE_MAX and outcome.upstream_copies <= UPSTREAM_MAX

    return print_result


def one_after_the_other(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """Nodes start one by one, and ten at a time; upstream must send nothing to later ones."""
    rows = [
        runs.begin(f"{count} nodes, {at_once} at a time", rolling, count, at_once=at_once)
        for count, at_once in ((nodes[0] if nodes else 40, 1), (nodes[0] if nodes else 120, 10))
    ]

    def print_result() -> bool:
        outcomes = [one.print_result() for one in rows]
        return all(one.slowest <= LATER_MAX and one.upstream_copies == 1.0 for one in outcomes)

    return print_result


def holders(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """One or three nodes have the content before the crowd begins; upstream must send no second copy."""
    count = nodes[0] if nodes else 100
    rows = [
        runs.begin(f"{count} nodes at once, and {some} with the content", crowd_at_holders, count, holders=some)
        for some in (1, 3)
    ]
    return lambda: min(meets_goals(row.print_result()) for row in rows)


def slow_holder(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """The only node with the content sends at 8 Mbit/s; upstream may send one more copy."""
    count, small = nodes[0] if nodes else 300, replace(runs, chunks=SMALL_CHUNKS)
    name = f"{count} nodes at once, and 1 with the content at 8 Mbit/s, {SMALL_CHUNKS} MiB"
    row = small.begin(name, crowd_at_holders, count, holders=1, holder_bytes_per_s=SLOW_HOLDER_BYTES_PER_S)

    def print_result() -> bool:
        outcome = row.print_result()
        share = outcome.slowest * SLOW_HOLDER_BYTES_PER_S / NODE_BYTES_PER_S
        is_quick = check("time relative to the holder's link", share, at_most=SLOW_HOLDER_SHARE_MAX)
        return check("further copies", outcome.upstream_copies - 1, at_most=FURTHER_COPIES_MAX) and is_quick

    return print_result


def few(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """Only a tenth of the nodes want the content; with leases, the others must not download any of it."""
    count = nodes[0] if nodes else CHOICES_NODES
    rows = [
        runs.begin(
            f"{count // 10} of {count} nodes want it, {name}", flash_crowd, count, readers=count // 10, choices=choices
        )
        for name, choices in (("leases", Choices()), ("homes fetch for others", Choices(leases=False)))
    ]

    def print_result() -> bool:
        shipped, _ = [one.print_result() for one in rows]
        return shipped.upstream_copies <= UPSTREAM_MAX and not shipped.copies_in_vain

    return print_result


def layers(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """An image with eight layers, read three at a time, with two ways to assign download slots to layers."""
    rows = []
    for count in nodes or (8, 100):
        name = f"{count} nodes, eight layers"
        turns = Choices(eldest=False)
        rows.append(
            (
                runs.begin(name, flash_crowd, count, contents=8),
                runs.begin(f"{name}, slots by turns", flash_crowd, count, contents=8, choices=turns),
            )
        )

    def print_result() -> bool:
        met = True
        for shipped, lost in rows:
            outcome = shipped.print_result()
            lost.print_result()
            met &= meets_goals(outcome)
        return met

    return print_result


def registry(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """The registry is slower than a node's link; waiting nodes must not use it too."""
    count = nodes[0] if nodes else 100
    name = f"{count} nodes, a registry of 0.5 Gbit/s"
    row = runs.begin(name, flash_crowd, count, upstream_bytes_per_s=62.5e6)
    return lambda: row.print_result().upstream_copies <= UPSTREAM_MAX


def slow_lines(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """The setup of `bench.flashcrowd`: links of 100 Mbit/s, a registry with 200, four layers."""
    count = nodes[0] if nodes else 8
    name = f"{count} nodes of 100 Mbit/s, four layers"
    row = runs.begin(name, flash_crowd, count, contents=4, node_bytes_per_s=12.5e6, upstream_bytes_per_s=25e6)
    return lambda: meets_goals(row.print_result())


def processors(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """Count CPU time and handshakes; each node has two cores."""
    begun = [with_cpu(runs, count, "") for count in nodes or (10_000, 1000, 300, 100)]
    return lambda: min(print_result() for print_result in reversed(begun))


def faults(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """The same with nodes that are slow or fail."""
    count = nodes[0] if nodes else 300
    return with_cpu(runs, count, ", 1 % faulty", *faulty(count))


def with_cpu(runs: Runs, count: int, note: str, slow: int = 0, killed: int = 0) -> PrintResult:
    """A crowd that reads a small blob, so that its requests count more than its bytes."""
    small, name = replace(runs, chunks=SMALL_CHUNKS), f"{count} nodes with two cores each, {SMALL_CHUNKS} MiB{note}"
    row = small.begin(name, flash_crowd, count, machine=FAST_LINKS, slow=slow, killed=killed)

    def print_result() -> bool:
        outcome, goal = row.print_result(), next(goal for most, goal in SLOWEST_WITH_CPU_MAX.items() if count <= most)
        return check("time relative to the link", outcome.slowest, at_most=goal) & check(
            "copies without lost chunks", outcome.copies_without_losses, at_most=LARGE_COPIES_MAX
        )

    return print_result


def fast_lines(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """A large image on links that are faster than a node's two cores."""
    count, large = nodes[0] if nodes else 100, replace(runs, chunks=1024)
    name = f"{count} nodes with two cores each, 1 GiB in four layers, 10 Gbit/s"
    row = large.begin(name, flash_crowd, count, contents=4, node_bytes_per_s=1.25e9, machine=FAST_LINKS)
    return lambda: row.print_result().upstream_copies <= UPSTREAM_MAX


def real(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """The crowds of `bench.crowds`, whose nodes share two cores."""
    small, sizes = replace(runs, chunks=SMALL_CHUNKS), nodes or (12, 24)
    rows = [small.begin(f"the real crowd of {count} nodes", flash_crowd, count, **AS_IN_CROWDS) for count in sizes]
    return lambda: max(row.print_result().upstream_copies for row in rows) <= COPIES_WITH_CPU_MAX


def choices(runs: Runs, nodes: Sequence[int] | None, _up_to: int) -> PrintResult:
    """Simulate the default scheme, and the scheme without each of its parts."""
    count = nodes[0] if nodes else CHOICES_NODES
    slow, killed = faulty(count)
    rows = [
        runs.begin(name, flash_crowd, count, slow=slow, killed=killed, choices=chosen)
        for name, chosen in CHOICES.items()
    ]

    def print_result() -> bool:
        shipped, *_ = [one.print_result() for one in rows]
        return meets_goals(shipped)

    return print_result


def faulty(count: int) -> tuple[int, int]:
    """Return the number of slow and of failing nodes: together 1 %."""
    return count // 200, count // 100 - count // 200


LINES: dict[str, Callable[[Runs, Sequence[int] | None, int], PrintResult]] = {
    "crowd": crowd,
    "zones": zones,
    "rolling": one_after_the_other,
    "holders": holders,
    "slow-holder": slow_holder,
    "layers": layers,
    "few": few,
    "registry": registry,
    "slow-lines": slow_lines,
    "real": real,
    "processors": processors,
    "faults": faults,
    "fast-lines": fast_lines,
    "choices": choices,
}

if __name__ == "__main__":
    sys.exit(main())
