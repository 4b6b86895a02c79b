"""Measures the CPU time of nodes while containerd pulls an image: first from the registry, and then from that peer.

    python -m bench.pull_cpu [--size 512] [--rounds 3] [--against OTHER] [--without-sha]

Each measurement has new machines, with mutual TLS on links without a limit. It ends when containerd's files have
replaced the cached layers, so no work is put off beyond it. `--against` measures another version in turn with this one.
"""

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.containerd import LAYERS, MIB, SIZE_MIB, new_image
from bench.report import print_table
from bench.servers import cpu_seconds
from bench.topspeed import SETTLE_SECONDS
from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.support.oci import OciImage
from tests.support.releases import program_of

COLUMNS = ("first node", "sender", "receiver", "sender and receiver")


class CpuSeconds(NamedTuple):
    """The CPU time of the node that pulls from the registry, and of both nodes in the pull from a peer."""

    first: float
    sender: float
    receiver: float

    @property
    def columns(self) -> tuple[float, ...]:
        """The figures in the order of `COLUMNS`."""
        return *self, self.sender + self.receiver


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--without-sha", action="store_true", help="hide x86's SHA instructions from OpenSSL")
    arguments = parser.parse_args()
    if arguments.without_sha:
        hide_sha_instructions()
    image = new_image([arguments.size * MIB // LAYERS] * LAYERS)
    programs = [None, *filter(None, [arguments.against])]
    rounds = [[measure(image, program).columns for program in programs] for _ in range(arguments.rounds)]
    ours, *others = ([*map(statistics.median, zip(*one, strict=True))] for one in zip(*rounds, strict=True))
    for other in others:
        for column, seconds, other_seconds in zip(COLUMNS, ours, other, strict=True):
            print(f"{column}: CPU time relative to the other version {seconds / other_seconds:.2f}")
    print_table(COLUMNS, [[f"{seconds * 1024 / arguments.size:.1f} s/GiB" for seconds in ours]])


def hide_sha_instructions() -> None:
    """Make OpenSSL do without x86's SHA instructions in all programs that are started from now on."""
    os.environ["OPENSSL_ia32cap"] = "~0:~0x20000000"  # noqa: SIM112 -- OpenSSL spells it so


def measure(image: OciImage, program: Path | None) -> CpuSeconds:
    """Pull on two new machines, one after the other, and return the CPU time of their nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), 2, peerd=program) as fleet,
    ):
        name = fleet.registry.publish(image, "bench/app")
        first, _ = pull(fleet, fleet.machines[0], name)
        fleet.wait_until_advertised()
        sender, receiver = pull(fleet, fleet.machines[1], name)
        if fleet.machines[1].served()["upstream"] > MIB:
            raise SystemExit("some of the image did not come from the peer")
    print(f"{program or 'peerd'}: first {first:.2f} s, sender {sender:.2f} s, receiver {receiver:.2f} s", flush=True)
    return CpuSeconds(first, sender, receiver)


def pull(fleet: Fleet, machine: Machine, name: str) -> list[float]:
    """Pull an image, and return the CPU seconds of each node until the pulling node has nothing left to do."""
    os.sync()
    before = {one.node.program.pid: cpu_seconds(one.node.program.pid) for one in fleet.machines}
    machine.pull(name)
    time.sleep(SETTLE_SECONDS)
    machine.wait_until_verified()
    return [cpu_seconds(pid) - earlier for pid, earlier in before.items()]


if __name__ == "__main__":
    main()
