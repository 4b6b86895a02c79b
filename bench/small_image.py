"""Compares the pull of a small image through peerd with one from the registry, where each wait shows.

    python -m bench.small_image [--rounds 21] [--against OTHER]

containerd 2 pulls and unpacks ten layers of 5 MiB, as for a kubelet, over links of 1 Gbit/s. Each measurement has new
machines, so their nodes have no open connections, as after a minute without pulls. `--against` measures another version
in turn with this one. Exits with 1 if the pull from a peer misses its goal.
"""

import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.containerd import MIB
from bench.report import check, print_table
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of

LAYERS = 10
LAYER_BYTES = 5 * MIB
LINK_MBIT_PER_S = 1000
MULTIPLE_MAX = 1.2
"""How many times as long as without a mirror the pull from a peer may take."""

UNMIRRORED = "direct.test"
"""Another name of the registry, for which containerd has no mirror."""

FIRST = "the first, from the registry"
SECOND = "the second, from its peer"


@dataclass(frozen=True, slots=True)
class Seconds:
    """The times of one machine's pulls."""

    without: float
    with_peerd: float


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=21, help="the result is the median")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    image = image_of([random_layer(f"bench/{number}", LAYER_BYTES) for number in range(LAYERS)], label="bench")
    programs = [None, *filter(None, [arguments.against])]
    rounds = [[measure(image, program) for program in programs] for _ in range(arguments.rounds)]
    rows, multiples = [], {}
    for node in (FIRST, SECOND):
        without = [one[node].without for results in rounds for one in results]
        ours, *others = ([one[node].with_peerd for one in results] for results in zip(*rounds, strict=True))
        for other in others:
            print(f"{node}: the other version takes {formatted(other)}, a ratio of {ratio(other, without):.2f}")
        multiples[node] = ratio(ours, without)
        rows.append((node, formatted(without), formatted(ours), f"{multiples[node]:.2f}"))
    print_table(("node", "without peerd", "with peerd", "ratio"), rows)
    return 0 if check("ratio from a peer", multiples[SECOND], at_most=MULTIPLE_MAX) else 1


def measure(image: OciImage, program: Path | None) -> dict[str, Seconds]:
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
        results = {FIRST: pull_both_ways(first, name)}
        first.node.program.wait_until(lambda: all(one["verified"] for one in first.contents()), "done with the layers")
        fleet.wait_until_advertised()
        results[SECOND] = pull_both_ways(second, name)
        if second.served()["peer"] < LAYERS * LAYER_BYTES:
            raise SystemExit("some of the image did not come from the peer")
    figures = (f"{one.with_peerd:.2f} s against {one.without:.2f}" for one in results.values())
    print(f"{program or 'peerd'}: {'; '.join(figures)}", flush=True)
    return results


def pull_both_ways(machine: Machine, name: str) -> Seconds:
    """Pull without a mirror, and then through the node. An earlier pull gives containerd the memory that it needs."""
    shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / UNMIRRORED)
    direct = name.replace(REGISTRY_NAME, UNMIRRORED)

    def pull(image: str) -> float:
        machine.containerd.remove_images()
        os.sync()  # No pull includes the write-back of an earlier one.
        began = time.monotonic()
        pull_image(machine.containerd.socket, image)
        return time.monotonic() - began

    pull(direct)
    return Seconds(without=pull(direct), with_peerd=pull(name))


def ratio(seconds: list[float], without: list[float]) -> float:
    """Return the ratio of the medians."""
    return statistics.median(seconds) / statistics.median(without)


def formatted(seconds: list[float]) -> str:
    """Format the median and the range."""
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


if __name__ == "__main__":
    sys.exit(main())
