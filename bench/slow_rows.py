"""The options and the table of the benchmarks on `slow_machines`."""

import argparse
import signal
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.report import print_table
from bench.slow_machines import MIB, Hardware, Result
from tests.support.forked import EXECUTABLE
from tests.support.needs import Missing
from tests.support.releases import program_of

CHART_LIMIT_MIB = 1024
COLUMNS = ("content", "time", "written by then", "written in all", "read", "node's working set")


class Conditions(NamedTuple):
    """What all cases of a run have in common. `size` is in bytes, and the first of `programs` is this tree's."""

    size: int
    hardware: Hardware
    programs: Sequence[Path]
    rounds: int


class Row(NamedTuple):
    """A result, and how many copies upstream has sent for it; None if they were not counted."""

    title: str
    result: Result
    copies: float | None = None

    def cells(self) -> tuple[str, ...]:
        """Return the row of the table."""
        seconds, *sizes, was_disturbed = self.result
        in_mib = (f"{count / MIB:,.0f} MiB" for count in sizes)
        copies = () if self.copies is None else (f"{self.copies:.2f}",)
        return self.title + (" *" if was_disturbed else ""), f"{seconds:.1f} s", *in_mib, *copies


Measure = Callable[[str, Conditions], tuple[Sequence[Row], Iterable[bool]]]
"""Measures a case. Returns its rows, and whether each of its goals is met."""


def run(description: str | None, cases: Collection[str], measure: Measure) -> int:
    """Measure the cases of the command line, and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*cases, []], help="cases to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="downloads of each kind")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--size", type=int, default=2048, help="size of the weights in MiB")
    parser.add_argument("--limit", type=int, default=CHART_LIMIT_MIB, help="memory limit of the node in MiB")
    parser.add_argument("--speed", type=int, default=125, help="MiB/s of the disk, for reads and writes together")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the disks and the cgroups are removed.
    size = arguments.size * MIB
    hardware = Hardware(5 * size + 1024 * MIB, arguments.speed * MIB, arguments.limit * MIB)
    programs = [Path(EXECUTABLE), *filter(None, [arguments.against])]
    conditions = Conditions(size, hardware, programs, arguments.rounds)
    rows: list[Row] = []
    goals: list[bool] = []
    try:
        for name in arguments.cases or cases:
            new_rows, new_goals = measure(name, conditions)
            rows += new_rows
            goals += new_goals
    except Missing as error:
        raise SystemExit(f"cannot measure on this machine: {error}") from error
    has_copies = rows[0].copies is not None  # A benchmark counts them in all its rows, or in none.
    print_table((*COLUMNS, "copies") if has_copies else COLUMNS, [row.cells() for row in rows])
    return 0 if all(goals) else 1


def shown(row: Row) -> Row:
    """Print a row, and return it."""
    print(*row.cells(), sep="  ", flush=True)
    return row


def median(rows: Sequence[Row]) -> Row:
    """Return the median of each figure."""
    *figures, disturbed = zip(*(row.result for row in rows), strict=True)
    result = Result._make([*map(statistics.median, figures), any(disturbed)])
    copies = [row.copies for row in rows if row.copies is not None]
    return Row(rows[0].title, result, statistics.median(copies) if copies else None)
