"""Measures pulls without a mirror, with Spegel and with peerd in turn, in the scenarios of other benchmarks.

    python -m bench.spegel [CASE ...] --spegel PATH [--rounds 3] [--shrink 1]

crowd            four nodes at once, with the image and the links of `flashcrowd`
rolling          one node after another, with the image and the links of `containerd`
small            the same with those of `small_image`
cloud            one node and the registry of `cloud`
busy             one node after another as in `busy_node`, where each mirror has peerd's default CPU request
busy-production  the same with the production request

containerd 2 pulls and unpacks, as for a kubelet. Each measurement has new machines. PATH is Spegel's program, which
runs only in network namespaces. Without it, nothing is measured. Exits with 1 if a node did not get the image from the
peer that had it, because the times would then not compare the mirrors.
"""

import argparse
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench import busy_node, cloud, containerd, flashcrowd, small_image
from bench.containerd import MIB, new_image
from bench.mirrors import Mirror, Pull, median, spegel_version, with_peerd, with_spegel, without_mirror
from bench.report import check, print_table
from tests.containerd.fleet import REGISTRY_PORT
from tests.support.needs import Missing
from tests.support.oci import OciImage

CROWD_NODES = 4
PEER_COPIES_MAX = 0.05
"""The copies that the registry may send for a pull from a peer."""

AT_ONCE, FIRST, PEER = "at once", "first node", "from a peer"


@dataclass(frozen=True)
class Case:
    """A scenario. `layers` has their sizes in bytes, and links are in Mbit/s.

    With a `request`, a node is busy during its pull, and its mirror requests this many millicores.
    """

    title: str
    layers: Sequence[int]
    link: int
    registry_link: int | None
    pulls: Sequence[str] = (FIRST, PEER)
    is_cloud: bool = False
    request: int | None = None


def busy_case(request: int) -> Case:
    """Return the scenario of `busy_node` with this CPU request."""
    layers = [busy_node.SIZE_MIB * MIB // busy_node.LAYERS] * busy_node.LAYERS
    link = busy_node.LINK_MBIT_PER_S
    return Case(f"a busy node with {request}m", layers, link, link, request=request)


CASES = {
    "crowd": Case(
        f"{CROWD_NODES} nodes",
        [flashcrowd.SIZE_MIB * MIB // flashcrowd.LAYERS] * flashcrowd.LAYERS,
        flashcrowd.LINK_MBIT_PER_S,
        flashcrowd.UPSTREAM_MBIT_PER_S,
        pulls=[AT_ONCE],
    ),
    "rolling": Case(
        "a rolling update",
        [containerd.SIZE_MIB * MIB // containerd.LAYERS] * containerd.LAYERS,
        containerd.LINK_MBIT_PER_S,
        containerd.LINK_MBIT_PER_S,
    ),
    "small": Case(
        "a small image",
        [small_image.LAYER_BYTES] * small_image.LAYERS,
        small_image.LINK_MBIT_PER_S,
        small_image.LINK_MBIT_PER_S,
    ),
    "cloud": Case("a cloud's registry", cloud.LAYER_SIZES, cloud.LINK_MBIT_PER_S, None, pulls=[FIRST], is_cloud=True),
    "busy": busy_case(busy_node.DEFAULT_REQUEST),
    "busy-production": busy_case(busy_node.PRODUCTION_REQUEST),
}


def main() -> int:
    """Measure and print the table; returns 1 if a mirror did not deliver the image from its peer."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help="Spegel's program")
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--shrink", type=int, default=1, help="divide the size of each image by this, for a trial")
    arguments = parser.parse_args()
    if arguments.spegel is None:
        print("Nothing is measured, and the table stays as it is: give the path of Spegel's program with --spegel.")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the cgroups are removed.
    spegel = f"Spegel {spegel_version(arguments.spegel)}"
    mirrors: dict[str, Mirror] = {
        "no mirror": without_mirror,
        spegel: partial(with_spegel, program=arguments.spegel),
        "peerd": with_peerd,
    }
    rows, is_met = [], True
    for case in (CASES[name] for name in arguments.cases or CASES):
        image = new_image([size // arguments.shrink for size in case.layers])
        try:
            rounds = [[measure(case, image, *mirror) for mirror in mirrors.items()] for _ in range(arguments.rounds)]
        except Missing as error:
            raise SystemExit(f"cannot measure on this machine: {error}") from error
        for pull in case.pulls:
            direct, theirs, ours = (median([one[pull] for one in results]) for results in zip(*rounds, strict=True))
            rows.append(row(case, pull, direct, theirs, ours))
            if pull == PEER:
                is_met &= check("copies with Spegel from a peer", theirs.copies, at_most=PEER_COPIES_MAX)
                is_met &= check("copies with peerd from a peer", ours.copies, at_most=PEER_COPIES_MAX)
    print_table(("pull", *mirrors, "copies with Spegel", "with peerd", "CPU time of Spegel", "of peerd"), rows)
    return 0 if is_met else 1


def measure(case: Case, image: OciImage, name: str, mirror: Mirror) -> dict[str, Pull]:
    """Run the pulls of a case on new machines with this mirror."""
    count = CROWD_NODES if AT_ONCE in case.pulls else 2
    results: dict[str, Pull] = {}
    with ExitStack() as stack:
        cluster = stack.enter_context(mirror(count, cloud.PORT if case.is_cloud else REGISTRY_PORT))
        cluster.limit(case.link, case.registry_link)
        if case.is_cloud:
            stack.enter_context(cloud.Cloud(cluster.registry.host).running())
        for pull in case.pulls:
            machines = {AT_ONCE: cluster.machines, FIRST: cluster.machines[:1], PEER: cluster.machines[1:]}[pull]
            busy = busy_node.in_cgroups(machines[0], case.request, is_busy=True) if case.request else None
            results[pull] = result = cluster.pull(image, machines, busy)
            figures = f"{result.seconds:.2f} s, {result.copies:.2f} copies, CPU time {cpu_time(pull, result)}"
            print(f"{case.title}, {pull}, {name}: {figures}", flush=True)
    return results


def row(case: Case, pull: str, direct: Pull, spegel: Pull, peerd: Pull) -> tuple[str, ...]:
    """Return the row of one pull in the table."""
    times = (f"{one.seconds:.1f} s" for one in (direct, spegel, peerd))
    copies = (f"{one.copies:.2f}" for one in (spegel, peerd))
    return f"{case.title}, {pull}", *times, *copies, cpu_time(pull, spegel), cpu_time(pull, peerd)


def cpu_time(pull: str, result: Pull) -> str:
    """Format the CPU time of the receiver's mirror, and that of its peer unless all nodes pull."""
    if pull == AT_ONCE:
        return f"{result.cpu_seconds:.2f} s"
    return f"{result.cpu_seconds:.2f} + {result.peer_cpu_seconds:.2f} s"


if __name__ == "__main__":
    sys.exit(main())
