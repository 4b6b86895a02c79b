"""Measures what `--prepare` saves in a rolling update: nodes pull the next version of an image in turn, as kubelets.

Uses containerd 2, docker-registry and nodes, each in a separate network namespace, on links of 1 Gbit/s. The image has
this machine's files, compressed with gzip. All updates use the same nodes; `--prepare` matches the repository
of only some. `python -m bench.rollout`; exits with 1 if a goal is missed.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.containerd import COPIES_MAX, MIB
from bench.real_files import compressed_layer, image_of_compressed, real_files
from bench.report import check, median_and_range, print_table
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.oci import OciImage, build_image

LAYERS = 4
FILE_BYTES_MIN = 64 << 10
"""With all the small files, a pull takes much longer, which would flatter `--prepare`."""

LINK_MBIT_PER_S = 1000
UNMIRRORED = "direct.test"
RATIO_MAX = 0.2
NOISE_MIN = 0.1
"""The noise is the range of all pulls with the option off, as a share of their median, but at least this."""


@dataclass(frozen=True)
class Update:
    """A kind of update. With `pauses`, the second node begins when the others have unpacked the image."""

    name: str
    registry: str
    repository: str
    pauses: bool = False


DIRECT = Update("without a mirror", UNMIRRORED, "plain/app")
OFF = Update("peerd", REGISTRY_NAME, "plain/app")
HURRIED = Update("`--prepare`, no pause", REGISTRY_NAME, "prepared/app")
PREPARED = Update("`--prepare`, with time", REGISTRY_NAME, "prepared/app", pauses=True)


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="updates of each kind; the result is the median")
    parser.add_argument("--size", type=int, default=128, help="compressed size of the image in MiB")
    arguments = parser.parse_args()
    image = real_image(arguments.size * MIB)
    rounds: dict[Update, list[list[float]]] = {one: [] for one in (DIRECT, OFF, HURRIED, PREPARED)}
    copies = dict.fromkeys(rounds, 0.0)
    containerd = partial(Containerd, programs=containerd_2())
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), 3, "--prepare", "*/prepared/*", containerd=containerd) as fleet,
    ):
        for host in (fleet.registry.host, *(machine.host for machine in fleet.machines)):
            host.limit(LINK_MBIT_PER_S, both_ways=True)
        for machine in fleet.machines:
            (machine.mirrors / UNMIRRORED).symlink_to(machine.plain / REGISTRY_NAME)
        # A machine flushes its disk at intervals. In a fixed order, that can delay the same pull in every round.
        kinds = list(rounds)
        starts = (number % len(kinds) for number in range(arguments.rounds))
        for update in (kind for start in starts for kind in kinds[start:] + kinds[:start]):
            sent = fleet.registry.sent(image)
            rounds[update].append(measure(fleet, update, image))
            copies[update] = max(
                copies[update], (fleet.registry.sent(image) - sent) / sum(map(len, image.blobs.values()))
            )
            print(f"{update.name}: {', '.join(f'{one:.2f} s' for one in rounds[update][-1])}", flush=True)
    by_node = {update: [list(one) for one in zip(*seconds, strict=True)] for update, seconds in rounds.items()}
    rows = [(update.name, *map(median_and_range, nodes), f"{copies[update]:.2f}") for update, nodes in by_node.items()]
    print_table(("update", "node 1", "node 2", "node 3", "copies"), rows)
    return 0 if all(list(goals(by_node, max(copies[HURRIED], copies[PREPARED])))) else 1


def goals(by_node: dict[Update, list[list[float]]], copies: float) -> Iterator[bool]:
    """Print each goal, and yield whether it is met."""
    medians = {update: [statistics.median(seconds) for seconds in nodes] for update, nodes in by_node.items()}
    off = [one for seconds in by_node[OFF] for one in seconds]
    noise = max(NOISE_MIN, (max(off) - min(off)) / statistics.median(off))
    for node in range(1, len(medians[OFF])):
        ratio = medians[PREPARED][node] / medians[DIRECT][node]
        yield check(f"node {node + 1} with time, relative to no mirror", ratio, at_most=RATIO_MAX)
    # All nodes share this machine's cores, so those that prepare slow the first pull down. Only the sum compares.
    ratio = sum(medians[HURRIED]) / sum(medians[OFF])
    yield check("all nodes with no pause, relative to the option off", ratio, at_most=round(1 + noise, 2))
    yield check("copies", copies, at_most=COPIES_MAX)


def measure(fleet: Fleet, update: Update, image: OciImage) -> list[float]:
    """Update machines that use a small first version, and empty them again. Returns the seconds of each pull."""
    name = f"{update.registry}/{update.repository}"
    fleet.registry.publish(build_image(layers=1), update.repository, "1")
    fleet.registry.publish(image, update.repository, "2")
    containers = []
    for machine in fleet.machines:
        pull_image(machine.containerd.socket, f"{name}:1")
        containers.append(machine.containerd.create_container(f"{name}:1"))
    os.sync()
    time.sleep(1)  # For gossip.
    seconds = []
    for machine in fleet.machines:
        began = time.monotonic()
        pull_image(machine.containerd.socket, f"{name}:2")
        seconds.append(time.monotonic() - began)
        if update.pauses and len(seconds) == 1:
            for other in fleet.machines[1:]:
                other.node.program.wait_until(partial(has_unpacked, other), "prepared")
            print(f"prepared after {time.monotonic() - began - seconds[0]:.1f} s")
    for machine, container in zip(fleet.machines, containers, strict=True):
        machine.containerd.ctr("containers", "delete", container)
        machine.node.program.wait_until(partial(has_no_lease, machine), "without a lease")
    fleet.forget()
    return seconds


def has_unpacked(machine: Machine) -> bool:
    """Whether containerd has the snapshots of both versions."""
    time.sleep(1)  # Each look takes CPU time from unpacking.
    return machine.containerd.ctr("snapshots", "ls").stdout.count("Committed") == 1 + LAYERS


def has_no_lease(machine: Machine) -> bool:
    """Whether removing the images would remove all snapshots."""
    return "peerd" not in machine.containerd.ctr("leases", "ls").stdout


def real_image(size: int) -> OciImage:
    """An image of this Python's packages and of system files, with about `size` compressed bytes."""
    files = real_files(FILE_BYTES_MIN, size // 32)
    return image_of_compressed([compressed_layer(files, size // LAYERS) for _ in range(LAYERS)], "rollout")


if __name__ == "__main__":
    sys.exit(main())
