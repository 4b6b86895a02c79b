"""Measures memory and CPU time of a node with the filters of 3,000 members, 20,000 cached chunks and 8 transfers.

    python -m bench.node [--members 3000] [--keys 1000] [--chunks 20000] [--seconds 30]

The node is `peerd serve` with mutual TLS. bench/cluster.py simulates the other members: a Serf agent and their gossip
listeners. The costs of a Serf agent are not included. The cache contains files as if from an earlier run. Exits with 1
if resident memory or idle CPU time exceeds its goal.
"""

import argparse
import hashlib
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.layout import Layout, Meta, hash_of_checksums
from app.content.digest import Digest
from app.content.key import ContentKey
from bench.cluster import NODE, certify, files_of
from bench.reference import cpu_seconds_per_gib
from bench.report import check, print_table
from bench.servers import cpu_seconds, free_port, resident_mib, running, running_node

RSS_MIB = 150
"""Most of it is Python and the libraries, which a node needs without any member (`bench.memory`)."""

IDLE_PERCENT, IDLE_MIB_PER_SECOND = 1.0, 3
"""An idle node may need this share of a core, or what `reference` needs to forward at this rate, if that is more."""

TRANSFERS = 8
TRANSFER_BYTES_PER_SECOND = 2 << 20
CHUNK_BYTES = 1 << 20
KNOWN_SECONDS_MAX = 120
CHUNKS_EACH = 500
"""Chunks per blob, as in a large layer."""


def main() -> int:
    """Measure and print; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=3000)
    parser.add_argument("--keys", type=int, default=1000, help="number of keys per member")
    parser.add_argument("--chunks", type=int, default=20_000, help="number of cached chunks of 1 MiB")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of each measurement")
    parser.add_argument(
        "--settle", type=float, default=60.0, help="seconds to wait until gossip about the new filters has ended"
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name:
        folder = Path(name)
        digests = fill(folder / "cache", arguments.chunks)
        port = free_port()
        with (
            running_cluster(folder / "certificates", arguments.members, arguments.keys) as options,
            # No registry has these blobs, and by default the node would ask Docker Hub who may read them.
            running_node(folder, port, *options, "--cache-size", "25GiB", "--consent", "cluster") as node,
        ):
            wait_until_known(port, arguments.members, arguments.keys)
            time.sleep(arguments.settle)
            began, before = time.monotonic(), cpu_seconds(node.pid)
            time.sleep(arguments.seconds)
            idle = (cpu_seconds(node.pid) - before) / (time.monotonic() - began) * 100
            at_rest = resident_mib(node.pid)
            with transferring(port, digests[:TRANSFERS]):
                time.sleep(arguments.seconds)
                resident = resident_mib(node.pid)
    print_table(
        ("members", "CPU when idle", "memory when idle", f"memory with {TRANSFERS} transfers"),
        [(f"{arguments.members:,}", f"{idle:.1f} % of a core", f"{at_rest:.0f} MiB", f"{resident:.0f} MiB")],
    )
    forwarding_percent = 100 * cpu_seconds_per_gib(is_cached=False) * IDLE_MIB_PER_SECOND / 1024
    is_met = check("idle CPU time in %", idle, at_most=max(IDLE_PERCENT, round(forwarding_percent, 2)))
    return 0 if check("memory in MiB", resident, at_most=RSS_MIB) and is_met else 1


def fill(cache: Path, chunks: int) -> list[str]:
    """Fill the cache with verified blobs of zeros, as from an earlier run; returns their digests."""
    layout = Layout(cache)
    layout.prepare()
    checksum = checksum_of(bytes(CHUNK_BYTES))
    proof = hash_of_checksums(checksum * CHUNKS_EACH)
    digests = []
    for number in range(chunks // CHUNKS_EACH):
        digest = Digest.parse(f"sha256:{hashlib.sha256(b'%d' % number).hexdigest()}")
        key = ContentKey.of_digest(digest)
        meta = Meta(key, CHUNKS_EACH * CHUNK_BYTES, CHUNK_BYTES, digest, verified=True, proof=proof, source="bench")
        entry = Entry.create(meta, layout.content(key))
        file = entry.file()
        os.ftruncate(file.fileno(), meta.size)
        for index in range(CHUNKS_EACH):
            entry.commit(index, checksum, 1.0)
        digests.append(str(digest))
    return digests


@contextmanager
def running_cluster(folder: Path, members: int, keys: int) -> Iterator[list[str]]:
    """Run the simulated cluster during this block; yields the options for the node."""
    certify(folder, members)
    rpc_port = free_port()
    command = [sys.executable, "-m", "bench.cluster", "--members", str(members), "--keys", str(keys)]
    with running([*command, "--folder", folder, "--rpc-port", str(rpc_port)], rpc_port):
        files = files_of(folder, NODE)
        yield [
            *("--node-name", NODE, "--advertise-host", "127.0.0.1"),
            *("--peer-addr", f"127.0.0.1:{free_port()}", "--gossip-addr", f"127.0.0.1:{free_port()}"),
            *("--membership", "serf", "--serf-rpc-addr", f"127.0.0.1:{rpc_port}"),
            *("--tls-ca", str(files.ca), "--tls-cert", str(files.cert), "--tls-key", str(files.key)),
        ]


def wait_until_known(port: int, members: int, keys: int) -> None:
    """Wait until the node knows all members and their keys."""
    began = time.monotonic()
    while (
        _metric(port, 'peerd_members{state="alive"}') <= members or _metric(port, "peerd_index_keys") < members * keys
    ):
        if time.monotonic() - began > KNOWN_SECONDS_MAX:
            raise TimeoutError(
                f"the node did not learn {members} members and their filters within {KNOWN_SECONDS_MAX} s"
            )
        time.sleep(1)
    print(f"learned {members} members and their filters within {time.monotonic() - began:.0f} s", flush=True)


def _metric(port: int, name: str) -> float:
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("GET", "/metrics/prometheus")
    text = connection.getresponse().read().decode()
    connection.close()
    return next(float(line.rpartition(" ")[2]) for line in text.splitlines() if line.startswith(name + " "))


@contextmanager
def transferring(port: int, digests: Sequence[str]) -> Iterator[None]:
    """Run clients during this block that slowly read a blob each."""
    over = threading.Event()

    def read(digest: str) -> None:
        connection = HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("GET", f"/v2/bench/blobs/{digest}")
        response = connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"{digest} returned status {response.status}")
        while not over.is_set() and response.read(TRANSFER_BYTES_PER_SECOND // 10):
            time.sleep(0.1)
        connection.close()

    with ThreadPoolExecutor(len(digests)) as clients:
        done = [clients.submit(read, digest) for digest in digests]
        try:
            yield
        finally:
            over.set()
        for one in done:
            one.result()


if __name__ == "__main__":
    sys.exit(main())
