"""Compares a rolling update through peerd with pulls from the registry: nodes pull and unpack the same image, one after another.

Uses real containerd, docker-registry and nodes, each in a separate network namespace, with mutual TLS between peers. The first node gets
the image from the registry, and the others from peers. Each round has an update without a mirror and one through peerd, over the same links.
`python -m bench.containerd --link 1000 --rounds 3`; exits with 1 if a node on the first link misses its goal.
"""

import argparse
import os
import statistics
import sys
import tempfile
from pathlib import Path

from tests.containerd.fleet import Fleet, running_fleet
from tests.containerd.oci import OciImage, image_of, random_layer

LAYERS = 8
MIB = 1 << 20
COPIES_MAX = 1.05
MULTIPLE_MAX = 1.1
"""How many times as long as without a mirror a node may take, on a link that is slower than the machine."""


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--link", type=int, action="append", help="link speed of each host in Mbit/s, in both directions; 0 is no limit"
    )
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3, help="updates per kind and link; the result is the median")
    parser.add_argument("--size", type=int, default=512, help="image size in MiB")
    arguments = parser.parse_args()
    size = arguments.size * MIB // LAYERS
    image = image_of([random_layer(f"bench/{number}", size) for number in range(LAYERS)], label="bench")
    print(
        f"an image of {arguments.size} MiB in {LAYERS} layers; median of {arguments.rounds} and all values, in seconds"
    )
    print(f"{'link':>14}  node  {'from the registry':>22}  {'through peerd':>22}  peerd/registry")
    multiples = []
    for link in arguments.link or [1000, 0]:
        with (
            tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
            running_fleet(Path(folder), arguments.nodes) as fleet,
        ):
            multiples.append(compare(fleet, image, link, arguments.rounds))
    met = multiples[0] <= MULTIPLE_MAX
    print(f"each node on the first link: goal at most {MULTIPLE_MAX}: {'met' if met else 'MISSED'}")
    return 0 if met else 1


def compare(fleet: Fleet, image: OciImage, link_mbit_per_s: int, rounds: int) -> float:
    """Measure one link and print a line for each node; returns the largest ratio."""
    name = fleet.registry.publish(image, "bench/app")
    if link_mbit_per_s:
        for host in (fleet.registry.host, *(machine.host for machine in fleet.machines)):
            host.limit(link_mbit_per_s, both_ways=True)
    direct, through = [], []
    for _ in range(rounds):
        direct.append(update(fleet, name, mirrored=False))
        sent = fleet.registry.sent(image)
        through.append(update(fleet, name, mirrored=True))
        if fleet.registry.sent(image) - sent > sum(map(len, image.blobs.values())) * COPIES_MAX:
            raise SystemExit("some of the image did not come from a peer")
    link = f"{link_mbit_per_s} Mbit/s" if link_mbit_per_s else "no limit"
    multiples = []
    for node in range(len(fleet.machines)):
        without, with_peerd = [one[node] for one in direct], [one[node] for one in through]
        multiples.append(statistics.median(with_peerd) / statistics.median(without))
        times = f"{formatted(without):>22}  {formatted(with_peerd):>22}"
        print(f"{link:>14}  {node + 1:4}  {times}  {multiples[-1]:.2f}", flush=True)
    return max(multiples)


def update(fleet: Fleet, name: str, *, mirrored: bool) -> list[float]:
    """Pull an image on one machine after another, and remove it from all; returns the seconds of each pull."""
    seconds = []
    for machine in fleet.machines:
        os.sync()  # No pull includes the write-back of an earlier one.
        seconds.append(machine.pull(name, mirrored=mirrored))
        fleet.wait_until_told()
    fleet.forget()
    return seconds


def formatted(seconds: list[float]) -> str:
    """Format the median and all values."""
    return f"{statistics.median(seconds):.1f}  ({' '.join(f'{one:.1f}' for one in seconds)})"


if __name__ == "__main__":
    sys.exit(main())
