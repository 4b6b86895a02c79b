"""Measures pipelined pulls of large images, which are made of real files.

    python -m bench.large_image [CASE ...] [--rounds 3] [--link 1000] [--against OTHER] [--spegel PATH]

libraries     one layer of large libraries and programs
pytorch       one layer with PyTorch
application   seven layers with 47,000 small files
slow-disk     PyTorch, with the disk and the memory limit of `slow_disk`

An optimized containerd 2 with the entry for pipelined pulls pulls and unpacks, as for a kubelet: on one node from the
registry, and then on another from that peer. Each round measures no mirror, peerd and the other mirrors in turn. The
images are built on first use, for which pip downloads PyTorch.

Exits with 1 if a goal is missed, or if this machine cannot create the slow disk.
"""

import argparse
import signal
import statistics
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench import real_images, slow_disk
from bench.containerd import COPIES_MAX, LINK_MBIT_PER_S, MIB
from bench.mirrors import Mirror, spegel_version, with_peerd, with_spegel, without_mirror
from bench.report import check, print_table
from bench.slow_machines import Hardware, new_world
from bench.slow_rows import CHART_LIMIT_MIB
from tests.containerd.fleet import NAMES, REGISTRY_NAME, REGISTRY_PORT
from tests.containerd.releases import optimized_containerd_2
from tests.support.forked import EXECUTABLE
from tests.support.needs import Missing
from tests.support.oci import OciImage
from tests.support.releases import program_of

DIRECT, PEERD, OTHER = "no mirror", "peerd", "other version"
FIRST, PEER = "first node", "from a peer"
SLOW_HARDWARE = Hardware(disk_size=12 << 30, disk_bytes_per_second=125 * MIB, memory_limit=CHART_LIMIT_MIB * MIB)

Timed = tuple[str, str, float]
"""A pull (`FIRST` or `PEER`), its mirror, and its seconds."""


@dataclass(frozen=True)
class Case:
    """An image, and the goal for the time of its pulls relative to no mirror."""

    title: str
    image: Callable[[], OciImage]
    ratio_max: float
    has_slow_disk: bool = False


CASES = {
    "libraries": Case("libraries", real_images.libraries, 0.5),
    "pytorch": Case("PyTorch", real_images.pytorch, 0.65),
    "application": Case("application", real_images.application, 0.9),
    "slow-disk": Case("PyTorch on a slow disk", real_images.pytorch, 0.8, has_slow_disk=True),
}


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--link", type=int, default=LINK_MBIT_PER_S, help="Mbit/s of each host in each direction")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help="Spegel's program")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the disks and the cgroups are removed.
    programs = {PEERD: Path(EXECUTABLE)} | ({OTHER: arguments.against} if arguments.against else {})
    mirrors = mirrors_of(programs, arguments.spegel)
    shown = [name for name in mirrors if name != OTHER]
    rows, is_met = [], True
    for case in (CASES[name] for name in arguments.cases or CASES):
        measure = partial(on_slow_disks, programs) if case.has_slow_disk else partial(on_new_machines, mirrors)
        try:
            medians = medians_of(case, measure(case.image(), arguments.link, arguments.rounds))
        except Missing as error:
            raise SystemExit(f"cannot measure on this machine: {error}") from error
        for pull, seconds in medians.items():
            title, direct = f"{case.title}, {pull}", medians[FIRST][DIRECT]
            cells = {name: f"{one:.1f} s ({one / direct:.2f})" for name, one in seconds.items()}
            rows.append((title, f"{direct:.1f} s", *(cells.get(name, "") for name in shown[1:])))
            if OTHER in cells:
                print(f"{title}, {OTHER}: {cells[OTHER]}")
            is_met &= check(f"{title}, relative to no mirror", seconds[PEERD] / direct, at_most=case.ratio_max)
    print_table(("pull", *shown), rows)
    return 0 if is_met else 1


def mirrors_of(programs: Mapping[str, Path], spegel: Path | None) -> dict[str, Mirror]:
    """Return the mirrors to compare, by name."""
    containerd = optimized_containerd_2
    mirrors: dict[str, Mirror] = {DIRECT: partial(without_mirror, containerd=containerd)}
    if spegel is not None:
        mirrors[f"Spegel {spegel_version(spegel)}"] = partial(with_spegel, program=spegel, containerd=containerd)
    for name, program in programs.items():
        mirrors[name] = partial(with_peerd, program=program, containerd=containerd, pipelined=NAMES)
    return mirrors


def medians_of(case: Case, pulls: Iterator[Timed]) -> dict[str, dict[str, float]]:
    """Print each pull, and return the median seconds by pull and mirror."""
    found: dict[str, dict[str, list[float]]] = {}
    for pull, mirror, seconds in pulls:
        print(f"{case.title}, {pull}, {mirror}: {seconds:.2f} s", flush=True)
        found.setdefault(pull, {}).setdefault(mirror, []).append(seconds)
    return {pull: {name: statistics.median(all_) for name, all_ in seconds.items()} for pull, seconds in found.items()}


def on_new_machines(mirrors: Mapping[str, Mirror], image: OciImage, link: int, rounds: int) -> Iterator[Timed]:
    """Pull an image on two new machines of each kind, one after the other. Without a mirror, both pulls are alike."""
    for name, mirror in [*mirrors.items()] * rounds:
        pulls = [FIRST] if name == DIRECT else [FIRST, PEER]
        copies = 0.0
        with mirror(len(pulls), REGISTRY_PORT) as cluster:
            cluster.limit(link, link)
            for pull, machine in zip(pulls, cluster.machines, strict=True):
                result = cluster.pull(image, [machine])
                copies += result.copies
                yield pull, name, result.seconds
        if copies > COPIES_MAX:
            raise SystemExit(f"with {name}, the registry sent {copies:.2f} copies")


def on_slow_disks(programs: Mapping[str, Path], image: OciImage, link: int, rounds: int) -> Iterator[Timed]:
    """Pull an image on a machine with a slow disk, without a mirror and with each program."""
    new = partial(new_world, hardware=SLOW_HARDWARE, programs=optimized_containerd_2, pipelined=NAMES)
    with ExitStack() as stack:
        worlds = {name: stack.enter_context(new(program)) for name, program in programs.items()}
        for world in worlds.values():
            reference = slow_disk.publish(world, image)
            for host in (world.fleet.registry.host, world.machines[0].host):
                host.limit(link, both_ways=True)
        sides = [(DIRECT, worlds[PEERD], reference.replace(REGISTRY_NAME, slow_disk.UNMIRRORED_NAME))]
        sides += [(name, world, reference) for name, world in worlds.items()]
        for name, world, pulled in sides * rounds:
            yield FIRST, name, slow_disk.pull(slow_disk.PULLS["first"], image, name, world, pulled).result.seconds


if __name__ == "__main__":
    sys.exit(main())
