"""Measures how long eight nodes take to load a model at the same time, through peerd and directly from the hub.

Each node and the hub are in separate network namespaces with links of 400 Mbit/s. The hub is the fake one of the tests.
Clients read the whole file and compare it with the original. `python -m bench.models`; exits with 1 if the slowest node
took more than half as long as directly from the hub, or the hub sent more than 1.05 copies.
"""

import argparse
import hashlib
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.report import check, print_table
from tests.containerd.network import Host, network
from tests.support.client import Client, Place
from tests.support.hosted import DOOR, running_hosted_nodes
from tests.support.hub import Hub

SHARE_MAX = 0.5
COPIES_MAX = 1.05


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--size", type=int, default=256, help="file size in MiB")
    parser.add_argument("--link", type=int, default=400, help="Mbit/s of each host in each direction")
    arguments = parser.parse_args()
    rng = random.Random(1)
    data = b"".join(rng.randbytes(1 << 20) for _ in range(arguments.size))
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder, ExitStack() as stack:
        net = stack.enter_context(network())
        upstream = net.host(100)
        hosts = {f"node-{number}": net.host(number) for number in range(1, arguments.nodes + 1)}
        for host in (upstream, *hosts.values()):
            host.limit(arguments.link, both_ways=True)
        hub = upstream.inside(partial(Hub, upstream.address))
        stack.callback(hub.stop)
        hub.repository("org/model").push({"model.safetensors": data})
        direct = load(hub, hosts, data, through_nodes=False)
        sent = hub.copies(data)
        options = ["--hub", f"hf={hub.url}", "--upstream-allow", f"{upstream.address}:*", "--log-level", "warning"]
        stack.enter_context(running_hosted_nodes(Path(folder), hosts, *options))
        through = load(hub, hosts, data, through_nodes=True)
        copies = hub.copies(data) - sent
    results = (("without peerd", direct, sent), ("with peerd", through, copies))
    print_table(
        ("", "slowest node", "median node", "copies from the hub"),
        ((name, f"{max(times):.1f} s", f"{statistics.median(times):.1f} s", f"{n:.2f}") for name, times, n in results),
    )
    is_met = check("share of the time without peerd", max(through) / max(direct), at_most=SHARE_MAX)
    return 0 if check("copies", copies, at_most=COPIES_MAX) and is_met else 1


def load(hub: Hub, hosts: Mapping[str, Host], data: bytes, *, through_nodes: bool) -> list[float]:
    """Download the file with a client on each host at the same time; returns the duration of each in seconds."""
    digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
    target = Place("/hf/org/model/resolve/main/model.safetensors", hub.address, f"/storage/{digest.partition(':')[2]}")
    barrier = threading.Barrier(len(hosts))

    def run(host: Host) -> float:
        client = Client(host, DOOR if through_nodes else None, known={digest: data})
        barrier.wait()
        began = time.monotonic()
        client.fetch(target, digest)
        return time.monotonic() - began

    with ThreadPoolExecutor(len(hosts)) as threads:
        return list(threads.map(run, hosts.values()))


if __name__ == "__main__":
    sys.exit(main())
