"""Compares the pull of a small image through peerd with one from the registry, where each wait shows.

    python -m bench.small_image [--rounds 21] [--against OTHER] [--without-sha]

containerd 2 pulls and unpacks ten layers of 5 MiB, as for a kubelet, over links of 1 Gbit/s. Each measurement has new
machines, so their nodes have no open connections, as after a minute without pulls. `--against` measures another version
in turn with this one. CPU time is that of peerd until containerd's files have replaced the cached layers, so no work is
put off beyond it. Exits with 1 if a goal is missed.
"""

import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.containerd import MIB, new_image
from bench.pull_cpu import hide_sha_instructions
from bench.reference import unavoidable_seconds
from bench.report import check, print_table
from bench.servers import cpu_seconds
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.oci import OciImage
from tests.support.releases import program_of

LAYERS = 10
LAYER_BYTES = 5 * MIB
LINK_MBIT_PER_S = 1000
MULTIPLE_MAX = 1.2
"""How many times as long as without a mirror the pull from a peer may take, less the unavoidable work."""

REQUESTS_MAX = 2
"""For each layer: the access check and the download."""

LISTING_SECONDS = 0.3
"""A node usually lists containerd's new image within this time. Asking it meanwhile would add to its CPU time."""

COLUMNS = ("node", "without peerd", "with peerd", "ratio", "CPU time", "of both nodes", "requests per layer")

UNMIRRORED = "direct.test"
"""Another name of the registry, for which containerd has no mirror."""

FIRST = "the first, from the registry"
SECOND = "the second, from its peer"


@dataclass(frozen=True, slots=True)
class Pulls:
    """One machine's pulls, in seconds. `requests` are those for a layer that the registry got with peerd."""

    without: float
    with_peerd: float
    cpu: float
    cpu_of_both: float
    requests: float


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=21, help="the result is the median")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--without-sha", action="store_true", help="hide x86's SHA instructions from OpenSSL")
    arguments = parser.parse_args()
    if arguments.without_sha:
        hide_sha_instructions()
    image = new_image([LAYER_BYTES] * LAYERS)
    programs = [None, *filter(None, [arguments.against])]
    rounds = [[measure(image, program) for program in programs] for _ in range(arguments.rounds)]
    rows, goals = [], []
    for node in (FIRST, SECOND):
        without = [one[node].without for results in rounds for one in results]
        ours, *others = ([one[node] for one in results] for results in zip(*rounds, strict=True))
        for other in others:
            print(f"{node}, other version", *cells(other, without), sep="  ")
            own = ratio([one.cpu for one in ours], [one.cpu for one in other])
            both = ratio([one.cpu_of_both for one in ours], [one.cpu_of_both for one in other])
            print(f"{node}: CPU time relative to the other version {own:.2f}, of both nodes {both:.2f}")
        rows.append((node, *cells(ours, without)))
        if node == FIRST:
            requests = statistics.median(one.requests for one in ours)
            goals.append(check("requests per layer", requests, at_most=REQUESTS_MAX))
        else:
            work = unavoidable_seconds(LAYERS * LAYER_BYTES, is_cached=False)
            multiple = ratio([one.with_peerd - work for one in ours], without)
            goals.append(check("net ratio from a peer", multiple, at_most=MULTIPLE_MAX))
    print_table(COLUMNS, rows)
    return 0 if all(goals) else 1


def cells(rounds: Sequence[Pulls], without: list[float]) -> tuple[str, ...]:
    """Return the figures of a row."""
    seconds = [one.with_peerd for one in rounds]
    return (
        formatted(without),
        formatted(seconds),
        f"{ratio(seconds, without):.2f}",
        f"{statistics.median(one.cpu for one in rounds):.2f} s",
        f"{statistics.median(one.cpu_of_both for one in rounds):.2f} s",
        f"{statistics.median(one.requests for one in rounds):.1f}",
    )


def measure(image: OciImage, program: Path | None) -> dict[str, Pulls]:
    """Pull on two new machines, one after the other."""
    containerd = partial(Containerd, programs=containerd_2())
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), 2, containerd=containerd, peerd=program) as fleet,
    ):
        name = fleet.registry.publish(image, "bench/app")
        for host in (fleet.registry.host, *(machine.host for machine in fleet.machines)):
            host.limit(LINK_MBIT_PER_S, both_ways=True)
        first, second = fleet.machines
        results = {FIRST: pull_both_ways(fleet, first, image, name)}
        fleet.wait_until_advertised()
        results[SECOND] = pull_both_ways(fleet, second, image, name)
        if second.served()["peer"] < LAYERS * LAYER_BYTES:
            raise SystemExit("some of the image did not come from the peer")
    figures = (f"{one.with_peerd:.2f} s against {one.without:.2f}, CPU {one.cpu:.2f} s" for one in results.values())
    print(f"{program or 'peerd'}: {'; '.join(figures)}", flush=True)
    return results


def pull_both_ways(fleet: Fleet, machine: Machine, image: OciImage, name: str) -> Pulls:
    """Pull without a mirror, and then through the node. An earlier pull gives containerd the memory that it needs."""
    shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / UNMIRRORED)
    direct = name.replace(REGISTRY_NAME, UNMIRRORED)

    def clear() -> None:
        machine.containerd.remove_images()
        os.sync()  # No pull includes the write-back of an earlier one.

    def pull(reference: str) -> float:
        began = time.monotonic()
        pull_image(machine.containerd.socket, reference)
        return time.monotonic() - began

    pull(direct)
    clear()
    without = pull(direct)
    clear()
    requests = layer_requests(fleet, image)
    before = {one.node.program.pid: cpu_seconds(one.node.program.pid) for one in fleet.machines}
    with_peerd = pull(name)
    time.sleep(LISTING_SECONDS)
    machine.wait_until_verified()
    cpu = {pid: cpu_seconds(pid) - earlier for pid, earlier in before.items()}
    requests = layer_requests(fleet, image) - requests
    return Pulls(without, with_peerd, cpu[machine.node.program.pid], sum(cpu.values()), requests / LAYERS)


def layer_requests(fleet: Fleet, image: OciImage) -> int:
    """Return how many requests for the image's layers the registry has got so far."""
    return sum(1 for line in fleet.registry.log() for layer in image.layers if layer.hex in line.target)


def ratio(seconds: list[float], without: list[float]) -> float:
    """Return the ratio of the medians."""
    return statistics.median(seconds) / statistics.median(without)


def formatted(seconds: list[float]) -> str:
    """Format the median and the range."""
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


if __name__ == "__main__":
    sys.exit(main())
