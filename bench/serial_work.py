"""Measures the work of a node that only one core can do at a time, in CPU seconds for each GiB that clients get.

    python -m bench.serial_work [--size 1024] [--rounds 3]

With any number of cores, a node is no faster than its event loop, or than its lock for receiving. Both can be measured
on a small machine. The set-up is that of `topspeed`, and rows show medians. Exits with 1 if the goal is missed.
"""

import argparse
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.client import load
from bench.dataplane import MIB, iter_once
from bench.report import check, print_table
from bench.servers import cpu_seconds, loop_seconds, running_nginx
from bench.timed_lock import launcher, locked_seconds
from bench.topspeed import SERVER, UPSTREAM_PORT, World, new_world
from tests.containerd.fleet import REGISTRY_NAME, HostedNode, certificates
from tests.support.hosted import running_hosted_nodes
from tests.support.nodes import wait_until_agreed

GIB = 1 << 30
CACHED = "eight clients, from the cache"
CACHED_LOOP_MAX = 0.2
"""Threads copy cached files to clients, so the event loop must have little to do."""


class Work(NamedTuple):
    """CPU seconds of all threads, of the event loop, and of threads while they hold the lock for receiving."""

    total: float
    loop: float
    locked: float


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=1024, help="size of the blob in MiB")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    with new_world(arguments.size * MIB) as world:
        rounds = [measure(world) for _ in range(arguments.rounds)]
    medians = {title: median_of([one[title] for one in rounds]) for title in rounds[0]}
    rows = ((title, *(f"{seconds:.2f} s/GiB" for seconds in work)) for title, work in medians.items())
    print_table(("readers and source", "all threads", "event loop", "lock for receiving"), rows)
    return 0 if check("event loop for cached files, s/GiB", medians[CACHED].loop, at_most=CACHED_LOOP_MAX) else 1


def measure(world: World) -> dict[str, Work]:
    """Start upstream and two new nodes, and measure each row once."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        certs = folder / "upstream"
        certificates(certs, {"upstream": world.upstream})
        server = SERVER.format(port=UPSTREAM_PORT, certs=certs, log=world.log)
        world.upstream.inside(lambda: stack.enter_context(running_nginx(world.folder, UPSTREAM_PORT, server)))
        options = ["--registry", f"{REGISTRY_NAME}=https://{world.upstream.address}:{UPSTREAM_PORT}"]
        options += ["--upstream-ca", str(certs / "ca.crt"), "--cache-size", f"{2 * world.size // MIB + 1024}MiB"]
        hosts = {"first": world.peer, "second": world.receiver}
        nodes = stack.enter_context(running_hosted_nodes(folder, hosts, *options, program=launcher(folder)))
        second = nodes["second"]
        rows = {"one client, from upstream": read(world, folder, nodes["first"], clients=1)}
        wait_until_agreed(list(nodes.values()))
        rows["one client, from a peer"] = read(world, folder, second, clients=1)
        if second.metric("peerd_received_bytes_total", source="peer") < world.size:
            print("in this round, some of the blob did not come from the peer", flush=True)
        rows[CACHED] = read(world, folder, second, clients=8)
        second.program.end()
        second.program.start_again()
        rows["one client, from the cache, checks expired"] = read(world, folder, second, clients=1)
        return rows


def read(world: World, folder: Path, node: HostedNode, *, clients: int) -> Work:
    """Let clients read the blob at the same time; returns the node's work for each GiB."""
    pid = node.program.pid

    def counters() -> Work:
        return Work(cpu_seconds(pid), loop_seconds(pid), locked_seconds(folder, pid))

    requests = iter_once([(f"{world.path}?ns={REGISTRY_NAME}", {})] * clients)
    before = counters()
    gib = node.machine.inside(lambda: load(node.http_port, requests, connections=clients)).body_bytes / GIB
    return Work(*((new - old) / gib for new, old in zip(counters(), before, strict=True)))


def median_of(rounds: list[Work]) -> Work:
    """Return the median of each column."""
    return Work(*map(statistics.median, zip(*rounds, strict=True)))


if __name__ == "__main__":
    sys.exit(main())
