"""Compares the time of containerd's pull from a peer with that of another version, closely enough to show 5 %.

    python -m bench.peer_pull --against OTHER [--rounds 21] [--size 512] [--link 1000]

Each version has two machines, of which the first has the image. The second pulls it and forgets it, again and again.
The versions take turns, and so does which of them begins a round. The result is the median of the rounds' ratios,
because the machine's speed drifts between rounds. Exits with 1 if this version takes over 5 % longer.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.containerd import LAYERS, LINK_MBIT_PER_S, MIB, SIZE_MIB, new_image
from bench.report import check, median_and_range, print_table
from tests.containerd.fleet import running_fleet
from tests.support.oci import OciImage
from tests.support.releases import program_of

RATIO_MAX = 1.05


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=program_of, required=True, help="a release, or another version's program")
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    parser.add_argument("--link", type=int, default=LINK_MBIT_PER_S, help="Mbit/s of each host in each direction")
    arguments = parser.parse_args()
    image = new_image([arguments.size * MIB // LAYERS] * LAYERS)
    ours: list[float] = []
    others: list[float] = []
    with pulling(image, arguments.link, None) as own, pulling(image, arguments.link, arguments.against) as other:
        sides = [(own, ours), (other, others)]
        for _ in range(arguments.rounds):
            for pull, seconds in sides:
                seconds.append(pull())
            sides.reverse()
            print(f"peerd {ours[-1]:.2f} s, other version {others[-1]:.2f} s", flush=True)
    ratio = statistics.median(one / other for one, other in zip(ours, others, strict=True))
    print_table(
        ("peerd", "other version", "ratio"), [(median_and_range(ours), median_and_range(others), f"{ratio:.3f}")]
    )
    return 0 if check("time relative to the other version", ratio, at_most=RATIO_MAX) else 1


@contextmanager
def pulling(image: OciImage, link_mbit_per_s: int, program: Path | None) -> Iterator[Callable[[], float]]:
    """Run two machines with a program within this block. Yields a function that times one pull from the peer."""
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), 2, peerd=program) as fleet,
    ):
        sender, receiver = fleet.machines
        name = fleet.registry.publish(image, "bench/app")
        sender.pull(name)
        for machine in fleet.machines:
            machine.host.limit(link_mbit_per_s, both_ways=True)

        def pull() -> float:
            fleet.wait_until_advertised()
            os.sync()  # No pull includes the write-back of an earlier one.
            seconds = receiver.pull(name)
            if receiver.served()["upstream"] > MIB:
                raise SystemExit("some of the image did not come from the peer")
            receiver.forget()
            return seconds

        yield pull


if __name__ == "__main__":
    sys.exit(main())
