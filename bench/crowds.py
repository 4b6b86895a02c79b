"""Measures flash crowds of many real nodes, up to sizes at which they are short of CPU time.

Such a crowd may be slower than its links allow, but must not flood the registry. The set-up is that of `flashcrowd`.
Of several rounds, the one with the median time counts, or without limits the one with the median CPU time.
`--against OTHER` measures another version in turn with this one. Exits with 1 if a crowd misses its goals.

In the crowd `cells`, the nodes form two levels of cells, as a thousand would. With `--half FILE`, every other node runs
that version. In the crowd `one-core`, nodes, clients and the registry share one core. It may take any time. In the
crowds with holders, further nodes have pulled the image before. In `slow-holder`, that node then sends slowly.

`--quota CORES` slows the nodes further, with one CPU limit for all of them together. A crowd may then take any time
too. In both cases, no round may cost more than two copies, including what clients fetch from the registry.

In the crowd `starved`, each node has a CPU limit of a tenth of a core, and the registry is slow. The same clients also
pull without a mirror, in turn, and must not be faster that way.

Each node gets the chart's liveness probe meanwhile. A crowd misses its goal if the kubelet would have restarted a node
in any round.
"""

import argparse
import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench.cpu_groups import cpu_group
from bench.flashcrowd import (
    MIB,
    Crowd,
    crowd,
    middle,
    print_comparison,
    published,
    pull,
    running_cluster,
    running_world,
)
from bench.liveness import Probe, Results, probing
from bench.reference import unavoidable_seconds
from bench.report import check, print_table
from tests.support.forked import EXECUTABLE
from tests.support.needs import Missing
from tests.support.releases import program_of
from tests.support.wire import Wire


@dataclass(frozen=True)
class Case:
    """Links are in Mbit/s, sizes in MiB, and the `quota` of all nodes together and `node_quota` of each in cores.

    `multiple_max` is the goal for the time less the unavoidable work, relative to the time that a node's link needs.
    """

    nodes: int
    link: int | None
    upstream: int | None
    size: int
    layers: int = 4
    rounds: int = 1
    multiple_max: float = 1.5
    copies_max: float = 1.2
    holders: int = 0
    holder_link: int | None = None
    has_cells: bool = False
    has_one_core: bool = False
    quota: float | None = None
    node_quota: float | None = None


@dataclass(frozen=True)
class Measured:
    """A crowd, and the liveness probes of its nodes. With `node_quota`, `direct` is the same crowd without a mirror."""

    crowd: Crowd
    probes: Sequence[Results]
    direct: Crowd | None = None

    @property
    def failed_probes(self) -> int:
        """The most probes that one node failed in a row."""
        return max(one.most_failures_in_a_row for one in self.probes)


COLUMNS = (
    "nodes, link, image",
    "slowest node",
    "copies",
    "CPU time",
    "longest wait for a byte",
    "failed probes in a row",
    "slowest probe",
)

CASES = {
    "fast": Case(4, None, None, 512, layers=2, rounds=5),
    "4": Case(4, 16, 40, 64),
    "12": Case(12, 16, 40, 64),
    "24": Case(24, 16, 40, 64, rounds=3),
    "one-holder": Case(8, 40, 80, 48, multiple_max=2.2, copies_max=0.05, holders=1),
    "three-holders": Case(8, 40, 80, 48, copies_max=0.05, holders=3),
    "slow-holder": Case(8, 40, 80, 64, layers=2, multiple_max=3.5, copies_max=1.1, holders=1, holder_link=8),
    "cells": Case(24, 16, 40, 64, multiple_max=3.0, copies_max=1.1, has_cells=True),
    "40": Case(40, 8, 40, 48, multiple_max=3.0, copies_max=1.1),
    "one-core": Case(32, 8, 40, 48, has_one_core=True),
    "starved": Case(8, 100, 80, 48, rounds=3, node_quota=0.1),
}
MIXED_COPIES_MAX = 1.3
STARVED_COPIES_MAX = 2.0
GOSSIP_SECONDS = 3.0
"""Until all nodes know what the holders have."""

WITH_SMALL_CELLS = """
import peerd
from app.swarm.policy import owners
owners.UNDIVIDED_MAX, owners.CELL_MAX, owners.LEVEL_BITS = 8, 8, 1
peerd.main()
"""


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="crowds to measure (default: all)")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--half", type=Path, help="program of another version, for every other node")
    parser.add_argument("--rounds", type=int, help="rounds of each crowd (default: from one to five)")
    parser.add_argument("--quota", type=float, metavar="CORES", help="CPU limit of all nodes together, such as 0.5")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the cgroup is removed.
    programs = [None, arguments.against] if arguments.against else [None]
    probe = Probe.of_chart()
    print(f"liveness probe: {probe.path} every {probe.period_seconds} s, with a timeout of {probe.timeout_seconds} s")
    rows: list[tuple[str, ...]] = []
    is_met = True
    for name in arguments.cases or CASES:
        case = replace(CASES[name], rounds=arguments.rounds or CASES[name].rounds, quota=arguments.quota)
        if case.quota is not None:  # A process can be in only one cgroup.
            case = replace(case, node_quota=None)
        try:
            ours, *others = in_turn(case, programs, arguments.half, probe)
        except Missing as error:
            raise SystemExit(f"cannot measure on this machine: {error}") from error
        if len(ours) < case.rounds:
            rows.append((title(case), "a client failed", *[""] * (len(COLUMNS) - 2)))
            is_met = False
            continue
        rows += rows_of(case, median(case, ours))
        is_met &= all(list(goals(case, ours, probe, is_mixed=arguments.half is not None)))
        for other in filter(None, others):
            print_comparison([one.crowd for one in ours], [one.crowd for one in other])
    print_table(COLUMNS, rows)
    return 0 if is_met else 1


def in_turn(case: Case, programs: Sequence[Path | None], half: Path | None, probe: Probe) -> list[list[Measured]]:
    """Measure the programs in turn, and print each round. Returns each program's rounds, without those that failed."""
    results: list[list[Measured]] = [[] for _ in programs]
    for _ in range(case.rounds):
        for program, rounds in zip(programs, results, strict=True):
            name = "other version:" if program else "peerd:"
            try:
                rounds.append(measure(case, program, half, probe))
                for cells in rows_of(case, rounds[-1]):
                    print(name, *cells, sep="  ", flush=True)
                print(name, f"{rounds[-1].crowd.past_nodes:.2f} copies bypassed the nodes", flush=True)
            except RuntimeError as error:
                print(name, error, flush=True)
    for name, rounds in zip(("peerd", "the other version"), results, strict=False):
        print(f"copies of each complete round with {name}:", *(f"{one.crowd.copies:.2f}" for one in rounds), flush=True)
    return results


def goals(case: Case, rounds: Sequence[Measured], probe: Probe, *, is_mixed: bool) -> Iterator[bool]:
    """Print each goal of a crowd, and yield whether it is met."""
    result = median(case, rounds)
    if result.direct is not None:
        yield check("time relative to no mirror", result.crowd.slowest / result.direct.slowest, at_most=1.0)
    elif case.quota is None and not case.has_one_core:
        if case.link is not None:
            seconds = result.crowd.slowest - unavoidable_seconds(case.nodes * case.size * MIB, is_cached=True)
            yield check("net time relative to the link", multiple(case, seconds), at_most=case.multiple_max)
        yield check("copies", result.crowd.copies, at_most=MIXED_COPIES_MAX if is_mixed else case.copies_max)
    else:
        yield check("copies of the worst round", max(one.crowd.copies for one in rounds), at_most=STARVED_COPIES_MAX)
    yield check("failed probes in a row", result.failed_probes, at_most=probe.failure_threshold - 1)


def median(case: Case, rounds: Sequence[Measured]) -> Measured:
    """Return the crowd of the median round, with the probes of all rounds and the median crowd without a mirror."""
    crowds = sorted((one.crowd for one in rounds), key=lambda one: one.slowest if case.link else one.cpu_seconds)
    probes = [results for one in rounds for results in one.probes]
    direct = [one.direct for one in rounds if one.direct is not None]
    return Measured(crowds[len(crowds) // 2], probes, middle(direct) if direct else None)


def measure(case: Case, program: Path | None, half: Path | None, probe: Probe) -> Measured:
    """Let new nodes pull a small image, like those of a running cluster, and then measure the next."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        world = stack.enter_context(running_world(folder, case.holders + case.nodes, case.link, case.upstream))
        small, image = published(world, "former", 1), published(world, "image", case.size, case.layers)
        direct = None
        if case.node_quota is not None and program is None:
            direct = crowd(world, pull(world, published(world, "direct", case.size, case.layers)), [], world.hosts)
        program = program or launcher(folder, case, half)
        options = ("--metrics-addr", f"127.0.0.1:{probe.port}")
        pids = stack.enter_context(running_cluster(folder / "nodes", world, program, *options))
        crowd(world, pull(world, small), pids, world.hosts)
        hosts = list(world.hosts.items())
        holders, others = dict(hosts[: case.holders]), dict(hosts[case.holders :])
        if holders:
            crowd(world, pull(world, image), pids, holders)
            time.sleep(GOSSIP_SECONDS)
        if case.holder_link is not None:
            for host in holders.values():
                host.limit(case.holder_link)
        if case.has_one_core:  # Only now, because so many nodes would need minutes to start.
            stack.enter_context(on_one_core())
        if case.quota is not None:
            stack.enter_context(limited(pids, case.quota))
        if case.node_quota is not None:
            for pid in pids:
                stack.enter_context(limited([pid], case.node_quota))
        connect = partial(Wire, "127.0.0.1", probe.port)
        probes = stack.enter_context(probing(probe, [partial(host.inside, connect) for host in world.hosts.values()]))
        try:
            return Measured(crowd(world, pull(world, image), pids, others), probes, direct)
        except RuntimeError as error:
            failed = max(one.most_failures_in_a_row for one in probes)
            copies = world.registry.sent(image.image) / image.size
            raise RuntimeError(f"{error} after {copies:.2f} copies; failed probes in a row: {failed}") from error


@contextmanager
def limited(pids: Sequence[int], cores: float) -> Iterator[None]:
    """Give these processes and their descendants one CPU limit within this block."""
    with cpu_group() as group:
        group.limit(cores)
        for pid in pids:
            group.add(pid)
        yield


@contextmanager
def on_one_core() -> Iterator[None]:
    """Confine this process and all that it has started to one core within this block."""
    cores = os.sched_getaffinity(0)
    confine(os.getpid(), {min(cores)})
    try:
        yield
    finally:
        confine(os.getpid(), cores)


def confine(pid: int, cores: set[int]) -> None:
    """Let all threads of a process and of its descendants run only on these cores."""
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(ProcessLookupError, FileNotFoundError):  # It has just ended.
            os.sched_setaffinity(int(thread.name), cores)
            for child in (thread / "children").read_text().split():
                confine(int(child), cores)


def launcher(folder: Path, case: Case, half: Path | None) -> Path:
    """Write a program that runs this version, or `half` on the nodes with odd numbers."""
    ours = shlex.join([sys.executable, "-c", WITH_SMALL_CELLS] if case.has_cells else [EXECUTABLE])
    odd, script = shlex.quote(str(half)) if half else ours, folder / "peerd"
    script.write_text(f'#!/bin/sh\ncase $3 in node-*[13579]) exec {odd} "$@" ;; node-*) exec {ours} "$@" ;; esac\n')
    script.chmod(0o755)
    return script


def multiple(case: Case, seconds: float) -> float:
    """Return a duration as a multiple of the time that a node's link needs."""
    return seconds / (case.size * MIB * 8 / 1e6) * (case.link or 0)


def title(case: Case) -> str:
    """Return the first column of a crowd's row."""
    cells = " in cells" if case.has_cells else ""
    core = " on one core" if case.has_one_core else ""
    if case.quota is not None:
        core += f" with a quota of {case.quota:g} cores"
    if case.node_quota is not None:
        core += f" with {case.node_quota:g} cores each"
    holders = f" and {case.holders} with the image" if case.holders else ""
    if case.holder_link is not None:
        holders += f" at {case.holder_link} Mbit/s"
    return f"{case.nodes}{cells}{core}{holders}, {f'{case.link} Mbit/s' if case.link else 'no limit'}, {case.size} MiB"


def rows_of(case: Case, measured: Measured) -> Iterator[tuple[str, ...]]:
    """Yield the row of a crowd, and a second row if it has also pulled without a mirror."""
    yield row(case, measured)
    if (direct := measured.direct) is not None:
        slowest = f"{direct.slowest:.1f} s ({multiple(case, direct.slowest):.2f})"
        yield "the same without a mirror", slowest, f"{direct.copies:.2f}", "", f"{direct.longest_wait:.0f} s", "", ""


def row(case: Case, measured: Measured) -> tuple[str, ...]:
    """Return the row of a crowd in the table."""
    result = measured.crowd
    slowest = f"{result.slowest:.1f} s" + (f" ({multiple(case, result.slowest):.2f})" if case.link else "")
    cpu = f"{1000 * result.cpu_seconds / (case.nodes * case.size):.1f} ms/MiB"
    probes = str(measured.failed_probes), f"{1000 * max(one.slowest_seconds for one in measured.probes):.0f} ms"
    return title(case), slowest, f"{result.copies:.2f}", cpu, f"{result.longest_wait:.0f} s", *probes


if __name__ == "__main__":
    sys.exit(main())
