"""Measures the first start after an upgrade, which migrates the cache, in turn with a restart of the last release.

    python -m bench.upgrade [--count 50000] [--rounds 3]

The release first caches `count` small files, each with a header that nodes store. Every start gets a copy of that
cache. Exits with 1 if the first start takes more than twice as long as the restart.
"""

import argparse
import http.client
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.report import check, print_table
from bench.servers import free_port, running_nginx, running_node
from tests.support.nodes import NO_CONTAINERD, is_ready
from tests.support.releases import LAST_RELEASE

GOAL_RATIO = 2.0
CLIENTS = 4
SECONDS_MAX = 600


def main() -> int:
    """Measure the starts; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=50_000, help="number of files")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    times: dict[str, list[float]] = {"the last release": [], "this tree, first start": [], "this tree, next start": []}
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name:
        filled = Path(name, "filled")
        fill(filled, arguments.count)
        for number in range(arguments.rounds):
            old, new = (copy_of(filled, Path(name, f"{version}-{number}")) for version in ("old", "new"))
            starts = ((old, LAST_RELEASE.program), (new, None), (new, None))
            for seconds, (folder, program) in zip(times.values(), starts, strict=True):
                seconds.append(seconds_until_ready(folder, program))
    restart, first, _ = medians = [statistics.median(seconds) for seconds in times.values()]
    rows = [(what, f"{median:.1f} s", f"{median / restart:.2f}") for what, median in zip(times, medians, strict=True)]
    print_table(("start", "until ready", "ratio"), rows)
    return 0 if check("first start, as a multiple of the restart", first / restart, at_most=GOAL_RATIO) else 1


def fill(folder: Path, count: int) -> None:
    """Let the last release cache `count` files in `folder/cache`."""
    upstream, port = free_port(), free_port()
    server = f"server {{ listen 127.0.0.1:{upstream}; add_header Content-Language en; }}"
    with running_nginx(folder, upstream, server):
        (folder / "files/file").write_bytes(bytes(1024))
        with running_node(folder, port, *NO_CONTAINERD, program=LAST_RELEASE.program):
            wait_until_ready(port)
            shares = [range(client, count, CLIENTS) for client in range(CLIENTS)]
            with ThreadPoolExecutor(CLIENTS) as pool:
                list(pool.map(partial(download, port, f"http://127.0.0.1:{upstream}/file"), shares))


def download(port: int, url: str, numbers: range) -> None:
    """Download the file through the node, under one query for each number."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)
    for number in numbers:
        connection.request("GET", f"/blobs/{url}?number={number}")
        response = connection.getresponse()
        if (response.status, len(response.read())) != (200, 1024):
            raise RuntimeError(f"file {number} has status {response.status}")
    connection.close()


def copy_of(filled: Path, folder: Path) -> Path:
    """Copy the cache into a new folder, and return that folder."""
    folder.mkdir()
    subprocess.run(["cp", "--archive", filled / "cache", folder], check=True)
    subprocess.run(["sync", "--file-system", folder], check=True)
    return folder


def seconds_until_ready(folder: Path, program: Path | None) -> float:
    """Start a node with the cache in `folder`, and return how long it takes to become ready."""
    port, began = free_port(), time.monotonic()
    with running_node(folder, port, *NO_CONTAINERD, program=program):
        wait_until_ready(port)
        return time.monotonic() - began


def wait_until_ready(port: int) -> None:
    """Wait until the node at `port` has loaded its cache."""
    deadline = time.monotonic() + SECONDS_MAX
    while not is_ready("127.0.0.1", port):
        if time.monotonic() > deadline:
            raise RuntimeError("the node did not become ready")
        time.sleep(0.05)


if __name__ == "__main__":
    sys.exit(main())
