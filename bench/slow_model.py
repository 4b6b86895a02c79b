"""Measures a model on nodes with the chart's memory limit and a slow disk, and without peerd.

    python -m bench.slow_model [CASE ...] [--rounds 3] [--against OTHER] [--size 2048] [--limit 1024] [--speed 125]

model       a pod saves a model that a peer has
memory      the same into memory, as with `HF_HOME` on a tmpfs
hub         a pod saves a model from the tests' hub
second      a pod saves a model that its node has just loaded for another pod
roomy       the same, and the node's memory limit is larger by the model's size

The pod is curl, which loads four files at once. It shares the disk with the node's cache. A quarter of the model may
stay in its page cache: real models are too large to remain unwritten.

The node's memory limit is `--limit`. Links have no limit. Each case runs in turn without peerd, with it, and with the
version of `--against`; the table has the medians. *Written in all* includes what the node caches after the pod has
ended. Rows with a `*` were disturbed (`slow_machines`).

Exits with 1 if a goal is missed, or if this machine cannot create the disk or the cgroup.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.report import check
from bench.slow_machines import HUB_PORT, HUB_URL, MIB, World, new_world
from bench.slow_rows import Conditions, Row, median, run, shown
from tests.containerd.fleet import Machine
from tests.support import made
from tests.support.hub import Hub
from tests.support.memory_limit import memory_group
from tests.support.waiting import wait_until

MODEL = "org/model"
MODEL_FILES = [f"model-{number}.safetensors" for number in range(4)]
POD_MEMORY_SHARE, POD_MEMORY_MIN = 0.25, 64 * MIB
TMPFS = Path("/dev/shm")
CACHING_SECONDS_MAX = 1800.0

ADDED_COPIES_MAX, READ_BACK_MAX, TRAFFIC_MAX = 1.05, 0.05, 1.1
"""Goals for a model's first pod, in its sizes: the node's writes, its reads, and both if the pod uses memory."""


@dataclass(frozen=True)
class Load:
    """A pod's download of a model."""

    title: str
    has_peer: bool = False
    is_in_memory: bool = False
    is_second: bool = False
    is_roomy: bool = False


LOADS = {
    "model": Load("model from a peer", has_peer=True),
    "memory": Load("model from a peer into memory", has_peer=True, is_in_memory=True),
    "hub": Load("model on the first node"),
    "second": Load("model in a second pod", is_second=True),
    "roomy": Load("model in a second pod, larger limit", is_second=True, is_roomy=True),
}


def measure(name: str, conditions: Conditions) -> tuple[list[Row], Iterator[bool]]:
    """Return the rows of a case, and whether each of its goals is met."""
    direct, ours, *others = compare_loads(LOADS[name], conditions)
    return [direct, ours], load_checks(LOADS[name], conditions.size, direct, ours, others)


def load_checks(load: Load, size: int, direct: Row, ours: Row, others: Sequence[Row]) -> Iterator[bool]:
    """Print and yield whether each goal of a model's first pod is met. Only the node reads from the disk."""
    for row in map(shown, others):
        other = row.result
        print(f"{row.title}: read back {other.read / size:.2f}, disk traffic {(other.written + other.read) / size:.2f}")
    if load.is_second:
        return
    result = ours.result
    yield check(
        f"{load.title}: added writes", (result.written - direct.result.written) / size, at_most=ADDED_COPIES_MAX
    )
    yield check(f"{load.title}: read back", result.read / size, at_most=READ_BACK_MAX)
    if load.is_in_memory:
        yield check(f"{load.title}: disk traffic", (result.written + result.read) / size, at_most=TRAFFIC_MAX)


def compare_loads(load: Load, conditions: Conditions) -> list[Row]:
    """Return the medians without peerd, and with each program."""
    size, hardware, programs, rounds = conditions
    files = {name: made.content(name, size // len(MODEL_FILES)) for name in MODEL_FILES}
    if load.is_roomy:
        hardware = hardware._replace(memory_limit=hardware.memory_limit + size)
    with ExitStack() as stack:
        worlds = [stack.enter_context(new_world(program, hardware, has_peer=load.has_peer)) for program in programs]
        for world in worlds:
            upstream = world.fleet.registry.host
            hub = upstream.inside(partial(Hub, upstream.address, HUB_PORT))
            stack.callback(hub.stop)
            hub.repository(MODEL).push(files)
            for peer in world.fleet.machines[len(world.machines) :]:
                cache_model(peer)
        sides = [
            (f"{load.title}, without peerd", worlds[0], HUB_URL),
            (load.title, worlds[0], endpoint_of(worlds[0].machines[0])),
            *((f"{load.title}, other version", world, endpoint_of(world.machines[0])) for world in worlds[1:]),
        ]
        results = [[shown(load_in_pod(load, size, *side)) for side in sides] for _ in range(rounds)]
    return [median(rows) for rows in zip(*results, strict=True)]


def load_in_pod(load: Load, size: int, title: str, world: World, endpoint: str) -> Row:
    """Save the model without waiting for write-back, like `huggingface_hub`. Then delete it."""
    disk = world.disks[0]
    world.start_over()
    if load.is_second and endpoint != HUB_URL:
        cache_model(world.machines[0])
        disk.flush()
    with (
        memory_group() as pod,
        tempfile.TemporaryDirectory(prefix="peerd-bench-", dir=TMPFS if load.is_in_memory else disk.root) as home,
    ):
        if not load.is_in_memory:
            pod.limit(max(POD_MEMORY_MIN, int(POD_MEMORY_SHARE * size)))
        curl = pod.launcher(disk.root.with_name("pod"), "curl")
        return Row(title, world.measure(lambda machine: save_model(machine, endpoint, home, curl), wait_until_cached))


def wait_until_cached(machine: Machine) -> None:
    """Wait until the node has fetched the chunks again that it has passed on without writing them."""
    wait_until(lambda: all(content["whole"] for content in machine.contents()), seconds=CACHING_SECONDS_MAX)


def endpoint_of(machine: Machine) -> str:
    """Return `HF_ENDPOINT` for the pods of a machine."""
    return f"http://{machine.node.netloc}/hf"


def cache_model(machine: Machine) -> None:
    """Load the model through a machine's node, and keep no other copy."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as home:
        save_model(machine, endpoint_of(machine), home)


def save_model(machine: Machine, endpoint: str, home: str, curl: str | Path = "curl") -> None:
    """Download all files of the model at once into the directory `home`."""
    options = ("--fail", "--no-progress-meter", "--location", "--noproxy", "*", "--parallel", "--parallel-immediate")
    urls = (f"{endpoint}/{MODEL}/resolve/main/{name}" for name in MODEL_FILES)
    subprocess.run(machine.host.command(curl, *options, "--output-dir", home, "--remote-name-all", *urls), check=True)


if __name__ == "__main__":
    sys.exit(run(__doc__, LOADS, measure))
