"""Measures how long a container on overlaybd waits for its reads through real nodes, as a multiple of the direct time.

    python -m bench.overlaybd [slow distant fast crowd scattered scan] [--rounds 3] [--against OTHER]

slow       the recorded start of Python (python-start.txt), 200 Mbit/s
distant    the same, 1 Gbit/s, with a round trip of 30 ms to the registry
fast       the same, 1 Gbit/s
crowd      the same on eight nodes at once, 100 Mbit/s, the registry 200 Mbit/s; the slowest counts
scattered  a synthetic start with large reads and pauses, 200 Mbit/s
scan       a whole layer in blocks of 256 KiB, 200 Mbit/s

`direct` is overlaybd without a proxy, which fetches aligned blocks of 256 KiB from the registry (nginx), each once.
With a proxy, it sends every read as it is. `cold` is a node in a cluster that lacks the layer. `from a peer` is a
second node, after the first has run the trace and has the whole layer. Nodes have default options and mutual TLS. They
keep running between rounds, and each round has a new layer.

A row shows the medians of the rounds: the seconds spent waiting for reads, the seconds from the first read until the
cold nodes had the whole layer, and the copies that the registry had sent by then. `--against` measures another version
of peerd in turn with this one. Exits with 1 if a goal is missed.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from bench import replay
from bench.long_link import long_link
from bench.reference import unavoidable_seconds
from bench.replay import MIB, Player, Trace
from bench.report import check, print_table
from bench.servers import wait_for_gossip
from tests.containerd.fleet import REGISTRY_NAME, HostedNode
from tests.containerd.network import Host, network
from tests.support import made
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.hosted import DOOR, running_hosted_nodes
from tests.support.releases import program_of

DIRECT, COLD, PEER, CROWD = "direct", "cold", "from a peer", "all at once"
COPIES_MAX = 1.2
"""For nodes that start at once."""

COMPLETE_SECONDS_MAX = 60
POLL_SECONDS = 0.25


@dataclass(frozen=True)
class Case:
    """A trace and a network. `goals` are the highest multiples of the direct time by line, less the unavoidable work.

    The `crowd` nodes start at once. Without a crowd, two nodes start in turn.
    """

    title: str
    trace: Trace
    node_mbit: int
    registry_mbit: int
    goals: Mapping[str, float] = field(default_factory=dict)
    round_trip_seconds: float = 0.0
    crowd: int = 0


PYTHON = replay.parse(Path(__file__).with_name("python-start.txt").read_text())
CASES = {
    "slow": Case("Python, 200 Mbit/s", PYTHON, 200, 200, {COLD: 1.2, PEER: 0.8}),
    "distant": Case(
        "Python, 1 Gbit/s, registry 30 ms away", PYTHON, 1000, 1000, {COLD: 0.7, PEER: 0.2}, round_trip_seconds=0.03
    ),
    "fast": Case("Python, 1 Gbit/s", PYTHON, 1000, 1000, {PEER: 2}),
    "crowd": Case("Python on eight nodes, 100 Mbit/s, registry 200 Mbit/s", PYTHON, 100, 200, {CROWD: 0.7}, crowd=8),
    "scattered": Case("large scattered reads with pauses, 200 Mbit/s", replay.scattered(), 200, 200),
    "scan": Case("sequential scan of 64 MiB, 200 Mbit/s", replay.scan(64 * MIB), 200, 200, {COLD: 1.2, PEER: 1.2}),
}


class Result(NamedTuple):
    """One start. Of several hosts, `seconds` is the highest and `received_mib` the mean."""

    seconds: float
    received_mib: float
    complete_seconds: float
    copies: float


Round = Mapping[str, Result]
"""Results by line."""


@dataclass(frozen=True)
class Layer:
    """A blob in the registry."""

    data: bytes
    digest: str

    @property
    def path(self) -> str:
        """Its request path."""
        return f"/v2/bench/blobs/{self.digest}"


def main() -> int:
    """Measure and print; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    is_met, rows = True, []
    for name in arguments.cases or CASES:
        case = CASES[name]
        print(f"{case.title}:", flush=True)
        with ExitStack() as stack:
            programs = [None, arguments.against] if arguments.against else [None]
            clusters = [stack.enter_context(running_cluster(case, program)) for program in programs]
            rounds = [[measure(case, *cluster, f"{name} {n}") for cluster in clusters] for n in range(arguments.rounds)]
        ours, *others = zip(*rounds, strict=True)
        is_met &= report(case, ours)
        for other in others:
            report_other(ours, other)
        rows.append(row(case, medians(ours)))
    print_table(("reads and network", "without peerd", "cold", "from a peer", "layer complete", "copies"), rows)
    return 0 if is_met else 1


@contextmanager
def running_cluster(case: Case, program: Path | None) -> Iterator[tuple[BlobStore, list[HostedNode]]]:
    """Run the registry and the nodes of a case during this block, each in a separate network namespace."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name, network() as net, ExitStack() as stack:
        hosts = {f"node-{number}": net.host(number) for number in range(1, (case.crowd or 2) + 1)}
        for host in hosts.values():
            host.limit(case.node_mbit, both_ways=True)
        upstream = net.host(100)
        upstream.limit(case.registry_mbit, both_ways=True)
        if case.round_trip_seconds:
            upstream = stack.enter_context(behind(upstream, net.host(101), [*hosts.values()], case.round_trip_seconds))
        store = stack.enter_context(running_blob_store(Path(name), upstream))
        # Nodes trust the digest in a URL only at a known registry.
        options = ["--registry", f"{REGISTRY_NAME}={store.url}"]
        nodes = stack.enter_context(running_hosted_nodes(Path(name), hosts, *options, program=program))
        yield store, list(nodes.values())


@contextmanager
def behind(router: Host, far: Host, hosts: Sequence[Host], round_trip_seconds: float) -> Iterator[Host]:
    """Let `hosts` reach `far` only through `router` and a long link; yields `far` with its address on that link."""
    with far.unplugged(), long_link(router, far, round_trip_seconds) as distant:
        router.inside(lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
        # Where BBR is the default, its pacing would add a third to the direct time. Every kernel has Reno.
        far.inside(lambda: Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno"))
        for host, gateway in [(distant, ["dev", "long0"]), *((host, ["via", router.address]) for host in hosts)]:
            subprocess.run(host.command("ip", "route", "add", "default", *gateway), check=True, timeout=10)
        yield distant


def measure(case: Case, store: BlobStore, nodes: Sequence[HostedNode], seed: str) -> Round:
    """Run one round with a new layer, and delete the layer everywhere."""
    data = made.content(seed, case.trace.size)
    layer = Layer(data, made.digest_of(data))
    file = store.files / layer.path.lstrip("/")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)
    lines = {CROWD: nodes} if case.crowd else {COLD: nodes[:1], PEER: nodes[1:]}
    results = {DIRECT: start(case.trace, layer, store, nodes[: case.crowd or 1], is_direct=True)}
    for line, starting in lines.items():
        wait_for_gossip()
        results[line] = start(case.trace, layer, store, starting, is_direct=False)
    file.unlink()
    for node in nodes:
        for content in contents(node):
            node.ask(f"/api/v1/contents/{content['key']}", method="DELETE")
    return results


def start(trace: Trace, layer: Layer, store: BlobStore, nodes: Sequence[HostedNode], *, is_direct: bool) -> Result:
    """Replay a trace on the hosts of these nodes at once, and wait until the nodes have the whole layer."""
    if is_direct:
        trace, server, target = replay.without_proxy(trace), (store.address, store.port), layer.path
    else:
        server, target = DOOR, f"/blobs/{store.url}{layer.path}"

    def play(node: HostedNode, player: Player) -> tuple[float, int]:
        before = received_bytes(node)
        return player.play(), received_bytes(node) - before

    with ExitStack() as stack, ThreadPoolExecutor(len(nodes)) as threads:
        players = [stack.enter_context(replay.connected(trace, node.machine, server, target)) for node in nodes]
        sent, began = store.sent_of(layer.path), time.monotonic()
        seconds, received = zip(*threads.map(play, nodes, players), strict=True)
        complete_seconds = math.nan if is_direct else seconds_until_complete(nodes, layer, began)
        for player in players:
            player.compare(layer.data)
    copies = (store.sent_of(layer.path) - sent) / trace.size
    return Result(max(seconds), statistics.mean(received) / MIB, complete_seconds, copies)


def received_bytes(node: HostedNode) -> int:
    """Return the bytes that a node's host has received.

    Unlike a node's metrics, this is current and costs it nothing.
    """
    return int(Path(f"/proc/{node.program.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])


def contents(node: HostedNode) -> list[dict[str, Any]]:
    """Return what a node has cached."""
    return list(json.loads(node.ask("/api/v1/contents").body)["contents"])


def seconds_until_complete(nodes: Sequence[HostedNode], layer: Layer, began: float) -> float:
    """Wait until each node has the whole layer; returns the seconds since `began`, or infinity after the goal."""
    for node in nodes:
        while not any(content["digest"] == layer.digest and content["whole"] for content in contents(node)):
            if time.monotonic() - began > COMPLETE_SECONDS_MAX:
                return math.inf
            time.sleep(POLL_SECONDS)
    return time.monotonic() - began


def medians(rounds: Sequence[Round]) -> Round:
    """Return the median of each column of each line."""
    return {
        line: Result(*map(statistics.median, zip(*(one[line] for one in rounds), strict=True))) for line in rounds[0]
    }


def report(case: Case, rounds: Sequence[Round]) -> bool:
    """Print the rounds of a case; returns whether its goals are met."""
    results, is_met = medians(rounds), True
    for line, result in results.items():
        each = " ".join(f"{one[line].seconds:.2f}" for one in rounds)
        print(f"  {line}: {each} s, {result.received_mib:.1f} MiB received until the last read", flush=True)
    direct = results[DIRECT].seconds
    for line, goal in case.goals.items():
        seconds = results[line].seconds - background_seconds(case, goal * direct)
        is_met &= check(f"{line}, net ratio", seconds / direct, at_most=goal)
    if CROWD in results:
        is_met &= check("copies", results[CROWD].copies, at_most=COPIES_MAX)
    complete = max(result.complete_seconds for one in rounds for line, result in one.items() if line != DIRECT)
    return check("seconds until the layer is complete", complete, at_most=COMPLETE_SECONDS_MAX) and is_met


def background_seconds(case: Case, start_seconds: float) -> float:
    """Return the unavoidable work for the part of the layer that links carry during a start of this duration.

    Nodes download the rest of the layer while they answer the reads, and both need the same cores.
    """
    byte_count = min(case.trace.size, case.node_mbit * 1e6 / 8 * start_seconds)
    return unavoidable_seconds(byte_count * (case.crowd or 1), is_cached=True)


def report_other(ours: Sequence[Round], other: Sequence[Round]) -> None:
    """Print how long this version waited, relative to another."""
    mine, its = medians(ours), medians(other)
    ratios = (f"{line} {mine[line].seconds / its[line].seconds:.2f}" for line in mine if line != DIRECT)
    print(f"  relative to the other version: {', '.join(ratios)}", flush=True)


def row(case: Case, results: Round) -> tuple[str, ...]:
    """Return the row of a case in the table."""
    direct, cold = results[DIRECT].seconds, results[CROWD if case.crowd else COLD]

    def waited(result: Result | None) -> str:
        return "" if result is None else f"{result.seconds:.2f} s ({result.seconds / direct:.2f})"

    complete, copies = f"{cold.complete_seconds:.0f} s", f"{cold.copies:.2f}"
    return case.title, f"{direct:.2f} s", waited(cold), waited(results.get(PEER)), complete, copies


if __name__ == "__main__":
    sys.exit(main())
