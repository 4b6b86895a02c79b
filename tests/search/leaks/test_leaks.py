"""Repeats pulls, ranges, broken connections, purges, failing upstreams and restarts: resource use must not grow.

Each lap uses new content. The cache has room for a few laps, so nodes must also free the memory that they use per blob
or file.
"""

import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.containerd.processes import open_files
from tests.search.leaks.resources import used_resources, wait_for_stable_resources
from tests.search.leaks.work import REGISTRY_NAME, Lap
from tests.support.blob_store import BlobStore
from tests.support.nodes import Node, running_nodes
from tests.support.origin import Origin
from tests.support.registry import running_registry
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures

pytestmark = [pytest.mark.search, pytest.mark.stress]

SECONDS = sized(0, soak=300)
"""Minimum time after the warm-up."""

WARM_LAPS = sized(1, soak=3)
LAPS_MIN = sized(2, soak=6)
CLIENTS_AT_ONCE = 8
SLACK = {"files": 8, "sockets": 24, "threads": 16, "MiB": 16}
"""Allowed growth: connection and thread pools fill up to their limits, and the allocator keeps some memory."""

TASKS_SLACK = 8
"""Each of the two other nodes may have a second gossip stream, with four tasks. Each kind of broken connection occurs
more often than this, so that one task for each is found."""


@pytest.fixture(scope="module")
def registry_folder(new_folder: Callable[[], Path]) -> Path:
    return new_folder()


@pytest.fixture(scope="module")
def nodes(new_folder: Callable[[], Path], registry_folder: Path) -> Iterator[list[Node]]:
    """Three nodes. Tests restart the third."""
    with (
        running_registry(registry_folder) as registry,
        running_nodes(
            new_folder(),
            3,
            *("--registry", f"{REGISTRY_NAME}={registry.url}"),
            *("--chunk-size", "256KiB", "--cache-size", "24MiB"),
        ) as nodes,
    ):
        yield nodes


def restart(node: Node, number: int) -> None:
    node.program.end(signal.SIGKILL if number % 2 else signal.SIGTERM)
    node.program.start_again()


def lap(number: int, nodes: Sequence[Node], storage: Path, store: BlobStore, origin: Origin, seed: int) -> None:
    """Do everything once."""
    work = Lap(number, storage, store, origin, random.Random(f"{seed} {number}"))
    with ThreadPoolExecutor(CLIENTS_AT_ONCE) as clients:
        futures = [clients.submit(restart, nodes[2], number)]
        futures += [clients.submit(job) for job in work.jobs(nodes[:2])]
        for one in futures:
            one.result()


@pytest.mark.timeout(1200)
def test_use_of_resources_does_not_grow(
    nodes: list[Node], registry_folder: Path, blob_store: BlobStore, origin: Origin, figures: Figures
) -> None:
    curves: dict[str, list[dict[str, int]]] = {node.name: [] for node in nodes[:2]}
    started, warm = time.monotonic(), 0.0
    idle = {node.name: wait_for_stable_resources(node)["tasks"] for node in nodes[:2]}
    number = 0
    while number < WARM_LAPS + LAPS_MIN or time.monotonic() - warm < SECONDS:
        lap(number, nodes, registry_folder / "data", blob_store, origin, SEED)
        number += 1
        for node in nodes[:2]:
            curves[node.name].append(wait_for_stable_resources(node))
            cells = {"after": f"{time.monotonic() - started:.0f} s", "lap": number, "node": node.name}
            figures("What nodes hold", {**cells, **curves[node.name][-1]})
        if number == WARM_LAPS:
            warm = time.monotonic()
    for node in nodes[:2]:
        curve = curves[node.name]
        for kind, slack in SLACK.items():
            before = max(one[kind] for one in curve[:WARM_LAPS])
            # The minimum of the last third: a leak shows in all laps, a peak or uncollected garbage does not.
            after = min(one[kind] for one in curve[-(len(curve) // 3) :])
            files = "\n".join(open_files(node.program.pid))
            assert after <= before + slack, f"{node.name}: {kind} grew from {before} to {after}\n{files}"
        # Fetches in the background go on for a while if their upstream fails, so tasks are only counted once these have
        # ended.
        node.program.wait_until(
            lambda node=node: used_resources(node)["tasks"] <= idle[node.name] + TASKS_SLACK,
            f"back to {idle[node.name]} tasks, with {used_resources(node)['tasks']}",
        )
