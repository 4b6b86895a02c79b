"""Measures a node whose cache is full of files of 1 KiB, while it starts, lists them, purges a URL and evicts them.

    python -m bench.small_files [--count 100000]

A download that is as large as the cache evicts the files. Exits with 1 if the node answers /healthz too late,
or needs too much memory.
"""

import argparse
import hashlib
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import httpx

from app.cache.capacity import ENTRY_BYTES
from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.layout import Layout, Meta
from app.content.key import ContentKey
from app.content.validator import Validator
from bench.memory import read_through
from bench.report import check, print_table
from bench.servers import cpu_seconds, free_port, peak_mib, running_nginx, running_node

GOAL_SECONDS, GOAL_MIB = 1.0, 512
SECONDS_MAX = 300
DATA = bytes(1024)


def main() -> int:
    """Measure all steps; returns 1 if one misses a goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100_000, help="number of files")
    count = parser.parse_args().count
    size, upstream, port = count * (ENTRY_BYTES + len(DATA)), free_port(), free_port()
    url, rows, waits = f"http://127.0.0.1:{upstream}/large", [], []
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_nginx(Path(folder), upstream, f"server {{ listen 127.0.0.1:{upstream}; }}"),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=SECONDS_MAX, trust_env=False) as client,
    ):
        fill(Layout(Path(folder, "cache")), count)
        with Path(folder, "files", "large").open("wb") as file:
            file.truncate(size)

        def listed() -> int:
            return int(client.get("/api/v1/items").raise_for_status().json()["total"])

        def evict() -> None:
            read_through(port, f"/blobs/{url}", size)
            deadline = time.monotonic() + SECONDS_MAX
            while listed() > max(100, count // 100):
                if time.monotonic() > deadline:
                    raise RuntimeError("the small files were not evicted")
                time.sleep(5)

        def list_all() -> None:
            for path in ("items?limit=10000", "items?all_nodes=true", "contents"):
                client.get(f"/api/v1/{path}").raise_for_status()

        def purge() -> None:
            client.delete(f"/api/v1/contents/{quote(url, safe='')}")  # Compares all entries, and finds none.

        steps: dict[str, Callable[[], object]] = {
            "start": lambda: client.get("/readyz"),
            "list": list_all,
            "purge": purge,
            "evict": evict,
        }
        with running_node(Path(folder), port, "--cache-size", str(size)) as node:
            for name, step in steps.items():
                began, cpu = time.monotonic(), cpu_seconds(node.pid)
                waits.append(longest_wait(client, step))
                took, cpu = time.monotonic() - began, cpu_seconds(node.pid) - cpu
                rows.append(
                    (name, f"{took:.1f} s", f"{cpu:.1f} s", f"{waits[-1]:.2f} s", f"{peak_mib(node.pid):.0f} MiB")
                )
            peak = peak_mib(node.pid)
    print_table(("step", "time", "CPU time", "slowest /healthz", "peak memory"), rows)
    is_alive = check("slowest /healthz in seconds", max(waits), at_most=GOAL_SECONDS)
    return 0 if check("peak memory in MiB", peak, at_most=GOAL_MIB) and is_alive else 1


def fill(layout: Layout, count: int) -> None:
    """Write `count` entries as a node does."""
    for number in range(count):
        name = hashlib.sha256(str(number).encode()).hexdigest()
        validator = Validator(f'"{name[:32]}"', None, None)
        meta = Meta(
            ContentKey(f"url:{name}"), len(DATA), 1 << 20, validator=validator, kind="file", source="files.test"
        )
        entry = Entry.create(meta, layout.content(meta.key))
        entry.file().write(DATA, 0)
        entry.commit(0, checksum_of(DATA), 0.0)


def longest_wait(client: httpx.Client, step: Callable[[], object]) -> float:
    """Run `step`, and return the longest time that /healthz took meanwhile."""
    waits: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(step)
        while not (waits and running.done()):
            began = time.monotonic()
            client.get("/healthz").raise_for_status()
            waits.append(time.monotonic() - began)
            time.sleep(0.02)
        running.result()
    return max(waits)


if __name__ == "__main__":
    sys.exit(main())
