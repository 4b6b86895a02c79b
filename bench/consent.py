"""Measures the cost of consent: a remembered decision, and a request to upstream.

    python -m bench.consent [--requests 10000]

Sends HEAD requests for a cached, private blob to two nodes alternately: one that checks with upstream and remembers the
decision, and one that does not check. HEAD passes through all layers without transferring data. Exits with 1 if a
remembered decision costs more than the goal.
"""

import argparse
import http.client
import statistics
import sys
import tempfile
import time
from pathlib import Path

from app.content.digest import Digest
from bench.report import check, print_table
from bench.servers import free_port, running_nginx, running_node

GOAL_RATIO = 1.25
"""A decision takes about 0.1 ms, in some forty Python calls of which none dominates. That is 1.13 to 1.17."""

ROUNDS = 50
CREDENTIAL = {"Authorization": "Bearer of-a-client"}
SERVER = """
map $http_authorization $allowed {{ default 0; "Bearer of-a-client" 1; }}
server {{ listen 127.0.0.1:{port}; location / {{ if ($allowed = 0) {{ return 401; }} }} }}
"""


def main() -> int:
    """Measure and print; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--requests", type=int, default=10_000, help="requests to each node, over all rounds")
    requests = parser.parse_args().requests
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder:
        ratio = through_nodes(Path(folder), requests)
    return 0 if check("time of a remembered decision, relative to no check", ratio, at_most=GOAL_RATIO) else 1


def through_nodes(folder: Path, requests: int) -> float:
    """Return the request time with a remembered decision, divided by the time without a check."""
    upstream, checking, unchecked = free_port(), free_port(), free_port()
    blobs = [b"%09d" % number * 10_000 for number in range(ROUNDS)]
    paths = [f"v2/app/blobs/{Digest.of(blob)}" for blob in blobs]
    (folder / "files/v2/app/blobs").mkdir(parents=True)
    for path, blob in zip(paths, blobs, strict=True):
        (folder / "files" / path).write_bytes(blob)
    registry = ("--registry", f"bench.test=http://127.0.0.1:{upstream}")
    with (
        running_nginx(folder, upstream, SERVER.format(port=upstream)),
        running_node(folder / "checking", checking, *registry, "--consent-ttl", "1h"),
        running_node(folder / "unchecked", unchecked, *registry, "--consent", "cluster"),
    ):
        first: list[float] = []
        durations: dict[int, list[float]] = {checking: [], unchecked: []}
        for path in paths:
            target = f"/{path}?ns=bench.test"
            for port in (checking, unchecked):
                connection = http.client.HTTPConnection("127.0.0.1", port)
                seconds = duration_of(connection, "GET", target)
                first += [seconds] if port == checking else []
                durations[port] += [duration_of(connection, "HEAD", target) for _ in range(requests // ROUNDS)]
                connection.close()
    rows = {
        "`HEAD` without a check (`--consent cluster`)": statistics.median(durations[unchecked]),
        "`HEAD` with a remembered decision (the default)": statistics.median(durations[checking]),
        "first `GET` of 90 kB, which asks the registry": statistics.median(first),
    }
    print_table(("request", "median time"), ((name, f"{seconds * 1000:.2f} ms") for name, seconds in rows.items()))
    return statistics.median(durations[checking]) / statistics.median(durations[unchecked])


def duration_of(connection: http.client.HTTPConnection, method: str, target: str) -> float:
    """Return the duration of a request in seconds. Raises RuntimeError unless the status is 200."""
    began = time.perf_counter()
    connection.request(method, target, headers=CREDENTIAL)
    response = connection.getresponse()
    response.read()
    if response.status != 200:
        raise RuntimeError(f"{method} {target} returned status {response.status}")
    return time.perf_counter() - began


if __name__ == "__main__":
    sys.exit(main())
