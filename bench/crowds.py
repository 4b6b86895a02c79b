"""Measures flash crowds of many real nodes, up to sizes at which they are short of CPU time.

Such a crowd may be slower than its links allow, but must not flood the registry. The set-up is that of `flashcrowd`,
with one round for each crowd. `--against FILE` measures another version in turn with this one. Exits with 1 if a
crowd misses its goals.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.flashcrowd import MIB, Crowd, crowd, published, pull, running_cluster, running_world
from bench.report import check, print_table


@dataclass(frozen=True)
class Case:
    """Links are in Mbit/s, sizes in MiB. `multiple_max` is of the time that a node's link needs."""

    nodes: int
    link: int | None
    upstream: int | None
    size: int
    layers: int = 4
    multiple_max: float = 1.5
    copies_max: float = 1.2


CASES = {
    "fast": Case(4, None, None, 512, layers=2),
    "4": Case(4, 16, 40, 64),
    "12": Case(12, 16, 40, 64),
    "24": Case(24, 16, 40, 64),
    "40": Case(40, 8, 40, 48, multiple_max=3.0, copies_max=1.5),
}


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="crowds to measure (default: all)")
    parser.add_argument("--against", type=Path, help="program of another version, to compare with")
    arguments = parser.parse_args()
    rows: list[tuple[str, ...]] = []
    is_met = True
    for case in (CASES[name] for name in arguments.cases or CASES):
        try:
            result = measure(case, None)
        except RuntimeError as error:
            rows.append((title(case), str(error), "", "", ""))
            is_met = False
            continue
        rows.append(row(case, result))
        print("peerd:", *rows[-1], sep="  ", flush=True)
        if case.link is not None:
            is_met &= check("time relative to the link", multiple(case, result), at_most=case.multiple_max)
        is_met &= check("copies", result.copies, at_most=case.copies_max)
        if arguments.against:
            try:
                print("other version:", *row(case, measure(case, arguments.against)), sep="  ", flush=True)
            except RuntimeError as error:
                print(f"other version: {error}", flush=True)
    print_table(("nodes, link, image", "slowest node", "copies", "CPU time", "longest wait for a byte"), rows)
    return 0 if is_met else 1


def measure(case: Case, program: Path | None) -> Crowd:
    """Let new nodes pull a small image, like those of a running cluster, and then measure the next."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        world = stack.enter_context(running_world(folder, case.nodes, case.link, case.upstream))
        small, image = published(world, "former", 1), published(world, "image", case.size, case.layers)
        pids = stack.enter_context(running_cluster(folder / "nodes", world, program))
        crowd(world, pull(world, small), pids, world.hosts)
        return crowd(world, pull(world, image), pids, world.hosts)


def multiple(case: Case, result: Crowd) -> float:
    """Return the time of the slowest node as a multiple of the time that its link needs."""
    return result.slowest / (case.size * MIB * 8 / 1e6) * (case.link or 0)


def title(case: Case) -> str:
    """Return the first column of a crowd's row."""
    return f"{case.nodes}, {f'{case.link} Mbit/s' if case.link else 'no limit'}, {case.size} MiB"


def row(case: Case, result: Crowd) -> tuple[str, ...]:
    """Return the row of a crowd in the table."""
    slowest = f"{result.slowest:.1f} s" + (f" ({multiple(case, result):.2f})" if case.link else "")
    cpu = f"{1000 * result.cpu_seconds / (case.nodes * case.size):.1f} ms/MiB"
    return title(case), slowest, f"{result.copies:.2f}", cpu, f"{result.longest_wait:.0f} s"


if __name__ == "__main__":
    sys.exit(main())
