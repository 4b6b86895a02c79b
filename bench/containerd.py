"""Compares a rolling update through peerd with pulls from the registry: nodes pull and unpack an image in turn.

Uses real containerd, docker-registry and nodes, each in a separate network namespace, with mutual TLS between peers.
The first node gets the image from the registry, and the others from peers. Each round has an update without a mirror
and one through peerd, over the same links. `python -m bench.containerd`; exits with 1 if a node misses its goal.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.reference import unavoidable_seconds
from bench.report import check, print_table
from tests.containerd.fleet import Fleet, running_fleet
from tests.support.oci import OciImage, image_of, random_layer

LAYERS, SIZE_MIB = 8, 512
LINK_MBIT_PER_S = 1000
MIB = 1 << 20
COPIES_MAX = 1.05
MULTIPLE_MAX = 1.1
"""How many times as long as without a mirror a node may take, less the unavoidable work."""


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--link", type=int, default=LINK_MBIT_PER_S, help="Mbit/s of each host in each direction; 0 is no limit"
    )
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=7, help="updates of each kind; the result is the median")
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    arguments = parser.parse_args()
    image = new_image([arguments.size * MIB // LAYERS] * LAYERS)
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), arguments.nodes) as fleet,
    ):
        multiple = compare(fleet, image, arguments.link, arguments.rounds)
    return 0 if check("highest net ratio", multiple, at_most=MULTIPLE_MAX) else 1


def new_image(layer_sizes: Sequence[int], seed: str = "bench") -> OciImage:
    """Return an image whose layers have these numbers of random bytes. Images with the same seed share layers."""
    return image_of([random_layer(f"{seed}/{number}", size) for number, size in enumerate(layer_sizes)], label=seed)


def compare(fleet: Fleet, image: OciImage, link_mbit_per_s: int, rounds: int) -> float:
    """Measure, and print a row for each node; returns the largest ratio without the unavoidable work."""
    name = fleet.registry.publish(image, "bench/app")
    if link_mbit_per_s:
        for host in (fleet.registry.host, *(machine.host for machine in fleet.machines)):
            host.limit(link_mbit_per_s, both_ways=True)
    size = sum(map(len, image.blobs.values()))
    direct, through = [], []
    for _ in range(rounds):
        direct.append(update(fleet, name, mirrored=False))
        sent = fleet.registry.sent(image)
        through.append(update(fleet, name, mirrored=True))
        if fleet.registry.sent(image) - sent > size * COPIES_MAX:
            raise SystemExit("some of the image did not come from a peer")
    work = unavoidable_seconds(size, is_cached=False)
    multiples, rows = [], []
    for node in range(len(fleet.machines)):
        without, with_peerd = [one[node] for one in direct], [one[node] for one in through]
        seconds, direct_seconds = statistics.median(with_peerd), statistics.median(without)
        multiples.append((seconds - work) / direct_seconds)
        name = f"{node + 1}, from {'peers' if node else 'the registry'}"
        rows.append((name, formatted(without), formatted(with_peerd), f"{seconds / direct_seconds:.2f}"))
    print_table(("node", "without peerd", "with peerd", "ratio"), rows)
    return max(multiples)


def update(fleet: Fleet, name: str, *, mirrored: bool) -> list[float]:
    """Pull an image on one machine after another, and remove it from all; returns the seconds of each pull."""
    seconds = []
    for machine in fleet.machines:
        os.sync()  # No pull includes the write-back of an earlier one.
        seconds.append(machine.pull(name, mirrored=mirrored))
        fleet.wait_until_advertised()
    fleet.forget()
    return seconds


def formatted(seconds: list[float]) -> str:
    """Format the median and the range."""
    return f"{statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})"


if __name__ == "__main__":
    sys.exit(main())
