"""Measures the peak memory of a node while it serves a file of 4 GiB, with a cache that fits it and a smaller one.

    python -m bench.memory [--gib 4]

Upstream is nginx with a sparse file; the client discards the data. Exits with 1 if the peak exceeds the goal.
"""

import argparse
import http.client
import sys
import tempfile
from pathlib import Path

from bench.report import check, print_table
from bench.servers import free_port, peak_mib, running_nginx, running_node

GOAL_MIB = 120
PIECE_BYTES = 1 << 20


def main() -> int:
    """Measure both cases; returns 1 if one exceeds the goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=int, default=4, help="size of the file")
    size = parser.parse_args().gib << 30
    peaks = {}
    for name, cache in (("fits the file", f"{(size >> 30) * 2 + 2}GiB"), ("1 GiB", "1GiB")):
        with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder:
            peaks[name] = measure(Path(folder), size, cache)
    print_table(("cache", "peak memory"), ((name, f"{peak:.0f} MiB") for name, peak in peaks.items()))
    return 0 if check("peak memory in MiB", max(peaks.values()), at_most=GOAL_MIB) else 1


def measure(folder: Path, size: int, cache: str) -> float:
    """Return the node's peak resident memory in MiB."""
    (folder / "files").mkdir()
    with (folder / "files" / "large").open("wb") as file:
        file.truncate(size)
    upstream, node_port = free_port(), free_port()
    with (
        running_nginx(folder, upstream, f"server {{ listen 127.0.0.1:{upstream}; }}"),
        running_node(folder, node_port, "--cache-size", cache) as node,
    ):
        read_through(node_port, f"/blobs/http://127.0.0.1:{upstream}/large", size)
        return peak_mib(node.pid)


def read_through(port: int, path: str, size: int) -> None:
    """Read and discard a whole file. Raises RuntimeError if it is incomplete."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("GET", path)
    response = connection.getresponse()
    got, buffer = 0, bytearray(PIECE_BYTES)
    while count := response.readinto(buffer):
        got += count
    connection.close()
    if response.status != 200 or got != size:
        raise RuntimeError(f"{path} returned status {response.status} and {got} of {size} bytes")


if __name__ == "__main__":
    sys.exit(main())
