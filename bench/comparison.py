"""Measures containerd's pulls without a mirror, with Spegel and with peerd in turn, and prints them as one table."""

import argparse
import math
import signal
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path

from bench.mirrors import Cluster, Mirror, Pull, median, spegel_version, with_peerd, with_spegel, without_mirror
from bench.report import check, print_table
from tests.containerd.fleet import REGISTRY_PORT
from tests.support.needs import Missing
from tests.support.oci import OciImage
from tests.support.releases import program_of

NO_MIRROR, SPEGEL, PEERD, OTHER = "no mirror", "Spegel", "peerd", "other version"
FIRST, PEER, SECOND = "first node", "from a peer", "second node"

PEER_COPIES_MAX = 0.05
"""The copies that the registry may send for a pull from a peer."""

Scenario = Callable[[Cluster, str], Iterator[tuple[str, Pull]]]
"""Pulls on new machines, given their mirror's name. It yields each pull with the title of its row."""


def parser_for(description: str | None, *, rounds: int) -> argparse.ArgumentParser:
    """Return a parser with the options that `Comparison` needs."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=rounds, help="the result is the median")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help="also measure this program of Spegel")
    parser.add_argument("--against", type=program_of, help="also measure a release, or another version's program")
    return parser


def in_turn(cluster: Cluster, image: OciImage) -> Iterator[tuple[str, Pull]]:
    """Pull an image on the first of two machines, and then on the second."""
    for title, machine in zip((FIRST, PEER), cluster.machines, strict=True):
        yield title, cluster.pull(image, [machine])


class Comparison:
    """The mirrors that the command line asks for, and their pulls so far."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._rounds: int = arguments.rounds
        self._spegel: Path | None = arguments.spegel
        self._mirrors: dict[str, Mirror] = {NO_MIRROR: without_mirror, PEERD: with_peerd}
        if self._spegel:
            self._mirrors[SPEGEL] = partial(with_spegel, program=self._spegel)
        if arguments.against:
            self._mirrors[OTHER] = partial(with_peerd, program=arguments.against)
        self._rows: dict[str, dict[str, list[Pull]]] = defaultdict(lambda: defaultdict(list))
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that namespaces and cgroups are removed.

    def measure(self, scenario: Scenario, *, machines: int = 2, registry_port: int = REGISTRY_PORT) -> None:
        """Run a scenario with each mirror in turn, once for each round."""
        try:
            for _ in range(self._rounds):
                for name, mirror in self._mirrors.items():
                    with mirror(machines, registry_port) as cluster:
                        for row, pull in scenario(cluster, name):
                            self._rows[row][name].append(pull)
                            print(f"{row}, {name}: {self._time(row, pull)}, {pull.copies:.2f} copies", flush=True)
        except Missing as error:
            raise SystemExit(f"cannot measure on this machine: {error}") from error

    def median(self, row: str, mirror: str = PEERD) -> Pull:
        """Return the medians of a row's rounds with one mirror."""
        return median(self._rows[row][mirror])

    def ratio(self, row: str, *, less_seconds: float = 0.0) -> float:
        """Return peerd's time in a row, less some seconds, as a multiple of the time without a mirror."""
        return (self.median(row).seconds - less_seconds) / self.median(row, NO_MIRROR).seconds

    def report(self, may_bypass: Collection[str] = ()) -> bool:
        """Print the table. Return False if a mirror did not use its peer, except in the rows that `may_bypass` it."""
        for row in self._rows if OTHER in self._mirrors else ():
            ours, other = self.median(row), self.median(row, OTHER)
            time = ours.seconds / other.seconds
            cpu = ours.cpu_seconds / other.cpu_seconds if other.cpu_seconds else math.nan
            theirs = self._time(row, other)
            print(f"{row}, relative to the other version's {theirs}: time {time:.2f}, CPU time {cpu:.2f}")
        shown = [name for name in (SPEGEL, PEERD) if name in self._mirrors]
        titles = [f"{SPEGEL} {spegel_version(self._spegel)}", PEERD] if self._spegel else shown
        columns = "pull", NO_MIRROR, *titles, "peerd's ratio"
        columns += (*(f"copies with {name}" for name in shown), *(f"CPU time of {name}" for name in shown))
        print_table(columns, [self._cells(row, shown) for row in self._rows])
        rows = [row for row in self._rows if row.endswith((PEER, SECOND)) and row not in may_bypass]
        from_peers = [(row, name) for row in rows for name in shown]
        copies = max((self.median(row, name).copies for row, name in from_peers), default=0.0)
        return not from_peers or check("copies for a pull from a peer", copies, at_most=PEER_COPIES_MAX)

    def _cells(self, row: str, mirrors: list[str]) -> tuple[str, ...]:
        pulls = [self.median(row, name) for name in mirrors]
        return (
            row,
            *(self._time(row, one) for one in (self.median(row, NO_MIRROR), *pulls)),
            f"{self.ratio(row):.2f}",
            *(f"{one.copies:.2f}" for one in pulls),
            *map(_cpu_time, pulls),
        )

    def _time(self, row: str, pull: Pull) -> str:
        """Format a pull's time, and in brackets its requests if they are counted in this row."""
        has_requests = self.median(row, NO_MIRROR).requests > 0
        return f"{pull.seconds:#.3g} s" + (f" ({pull.requests:g})" if has_requests else "")


def _cpu_time(pull: Pull) -> str:
    """Format the CPU time of the receiver's mirror, and that of its peer unless all nodes pull."""
    if pull.peer_cpu_seconds:
        return f"{pull.cpu_seconds:.2f} + {pull.peer_cpu_seconds:.2f} s"
    return f"{pull.cpu_seconds:.2f} s"
