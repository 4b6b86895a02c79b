"""Measures the top speed of one cold node: a client reads one blob through it, over links without a limit.

    python -m bench.topspeed [peer upstream distant] [--size 1024] [--rounds 3] [--against OTHER]

peer      from a node that has the blob, over mutual TLS. It has restarted since, so no chunk counts as checked
upstream  from nginx with TLS
distant   the same with a round trip of 50 ms

Each measurement has new nodes, each in a separate network namespace. A row shows the medians of the rounds. The sender
is the peer or nginx, and `requests` counts its responses with bytes of the blob. `disk` is what the receiver wrote to
files and did not delete before the kernel's write-back, per byte pulled. `--against` measures another version of peerd
in turn with this one. Exits with 1 if the receiver's peak memory exceeds its goal.
"""

import argparse
import hashlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench.client import Load, load
from bench.dataplane import MIB, iter_once, make_file, prepare_memory
from bench.long_link import long_link
from bench.report import check, print_table
from bench.servers import cpu_seconds, loop_seconds, peak_mib, running_nginx, wait_for_gossip, written_bytes
from tests.containerd.fleet import REGISTRY_NAME, HostedNode, certificates
from tests.containerd.network import Host, network
from tests.support.hosted import running_hosted_nodes
from tests.support.releases import program_of

CASES = {
    "peer": "a peer, mutual TLS",
    "upstream": "upstream, TLS",
    "distant": "upstream, TLS, 50 ms away",
}
ROUND_TRIP_SECONDS = 0.05
MEMORY_MIB_MAX = 130
UPSTREAM_PORT = 8443
SETTLE_SECONDS = 1.0
"""Work that a node does after the client's last byte counts too."""

SERVER = """
server {{
    listen {port} ssl; ssl_certificate {certs}/upstream.crt; ssl_certificate_key {certs}/upstream.key;
    ssl_protocols TLSv1.3; access_log {log} combined;
}}
"""


class Result(NamedTuple):
    """One pull. CPU times are in seconds per GiB, and `disk` in bytes per byte."""

    mib_per_second: float
    receiver_cpu: float
    sender_cpu: float
    loop_cpu: float
    both_cpu: float
    peak_mib: float
    requests: float
    disk: float


COLUMNS = {
    "speed": "{0.mib_per_second:.0f} MiB/s",
    "receiver's CPU": "{0.receiver_cpu:.1f} s/GiB",
    "of that, its event loop": "{0.loop_cpu:.2f} s/GiB",
    "sender's CPU": "{0.sender_cpu:.1f} s/GiB",
    "peak memory": "{0.peak_mib:.0f} MiB",
    "requests": "{0.requests:.0f}",
    "bytes to disk per byte": "{0.disk:.2f}",
}


@dataclass(frozen=True)
class World:
    """The hosts, and upstream's folder with a blob of `size` bytes at the request path `path`."""

    receiver: Host
    peer: Host
    upstream: Host
    folder: Path
    path: str
    size: int

    @property
    def log(self) -> Path:
        """The access log of upstream."""
        return self.folder / "access.log"

    def upstream_requests(self) -> int:
        """Return how often upstream has sent bytes of the blob."""
        return self.log.read_text().count(f'"GET {self.path}')

    def pull(self, node: HostedNode) -> Load:
        """Read the blob through a node."""
        requests = iter_once([(f"{self.path}?ns={REGISTRY_NAME}", {})])
        return node.machine.inside(lambda: load(node.http_port, requests, connections=1))


def main() -> int:
    """Measure and print; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--size", type=int, default=1024, help="size of the blob in MiB")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    programs = {"peerd": None} | ({"other version": arguments.against} if arguments.against else {})
    medians = {}
    with new_world(arguments.size * MIB) as world:
        for case in arguments.cases or CASES:
            results: dict[str, list[Result]] = {name: [] for name in programs}
            for _ in range(arguments.rounds):
                for name, program in programs.items():
                    results[name].append(measure(world, case, program))
            print_rounds(CASES[case], results)
            medians[CASES[case]] = median_of(results["peerd"])
    rows = ((title, *(cell.format(one) for cell in COLUMNS.values())) for title, one in medians.items())
    print_table(("source", *COLUMNS), rows)
    peak = max(one.peak_mib for one in medians.values())
    return 0 if check("peak memory in MiB", peak, at_most=MEMORY_MIB_MAX) else 1


@contextmanager
def new_world(size: int) -> Iterator[World]:
    """Create the network and a blob of random bytes for this block."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name, network() as net:
        files = Path(name, "files")
        blob = files / "v2" / "bench" / "blobs" / "new"
        make_file(blob, size)
        with blob.open("rb") as file:
            blob = blob.rename(blob.with_name(f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"))
        yield World(net.host(1), net.host(2), net.host(100), Path(name), f"/{blob.relative_to(files)}", size)


def measure(world: World, case: str, program: Path | None) -> Result:
    """Start upstream and new nodes, and measure one pull."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name, ExitStack() as stack:
        upstream, certs = world.upstream, Path(name, "upstream")
        if case == "distant":
            upstream = stack.enter_context(long_link(world.receiver, upstream, ROUND_TRIP_SECONDS))
        certificates(certs, {"upstream": upstream})
        server = SERVER.format(port=UPSTREAM_PORT, certs=certs, log=world.log)
        nginx = upstream.inside(lambda: stack.enter_context(running_nginx(world.folder, UPSTREAM_PORT, server)))
        hosts = {"receiver": world.receiver} | ({"peer": world.peer} if case == "peer" else {})
        options = ["--registry", f"{REGISTRY_NAME}=https://{upstream.address}:{UPSTREAM_PORT}"]
        options += ["--upstream-ca", str(certs / "ca.crt"), "--cache-size", f"{2 * world.size // MIB + 1024}MiB"]
        nodes = stack.enter_context(running_hosted_nodes(Path(name), hosts, *options, program=program))
        receiver, peer = nodes["receiver"], nodes.get("peer")
        if peer:
            world.pull(peer)
            peer.program.end()
            peer.program.start_again()
            receiver.program.wait_until(lambda: receiver.sees_alive(2), "seeing the peer again")
            wait_for_gossip()
        prepare_memory(world.folder)

        pid, sender = receiver.program.pid, peer.program.pid if peer else nginx.pid

        def counters() -> tuple[float, ...]:
            return (
                cpu_seconds(pid),
                cpu_seconds(sender),
                loop_seconds(pid),
                world.upstream_requests(),
                written_bytes(pid),
            )

        before = counters()
        pulled = world.pull(receiver)
        time.sleep(SETTLE_SECONDS)
        *seconds, requests, written = (new - old for new, old in zip(counters(), before, strict=True))
        if peer:
            if receiver.metric("peerd_received_bytes_total", source="peer") < world.size:
                raise SystemExit("some of the blob did not come from the peer")
            requests = receiver.metric("peerd_peer_response_speed_mib_per_second_count")
        own, sent, loop = (one / world.size * (1 << 30) for one in seconds)
        return Result(
            pulled.gib_per_second * 1024, own, sent, loop, own + sent, peak_mib(pid), requests, written / world.size
        )


def median_of(rounds: Sequence[Result]) -> Result:
    """Return the median of each column."""
    return Result(*map(statistics.median, zip(*rounds, strict=True)))


def print_rounds(title: str, results: dict[str, list[Result]]) -> None:
    """Print the rounds of each version, and the ratios of this version's medians to those of the other."""
    print(f"{title}:")
    for name, rounds in results.items():
        each = ", ".join(f"{one.mib_per_second:.0f} MiB/s with {one.both_cpu:.2f} CPU s/GiB" for one in rounds)
        print(f"  {name}: {each}", flush=True)
    ours, *others = map(median_of, results.values())
    for other in others:
        speed, cpu = ours.mib_per_second / other.mib_per_second, ours.both_cpu / other.both_cpu
        shares = f"CPU time of both sides {cpu:.2f}, of the sender {ours.sender_cpu / other.sender_cpu:.2f}"
        shares += f", of the receiver's event loop {ours.loop_cpu / other.loop_cpu:.2f}"
        print(f"  relative to the other version: speed {speed:.2f}, {shares}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
