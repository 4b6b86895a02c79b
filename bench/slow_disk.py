"""Measures a large image and a model on a node with the chart's memory limit and a slow disk, and without peerd.

    python -m bench.slow_disk [image model] [--size 2048] [--limit 1024] [--speed 125]

image   real containerd pulls and unpacks four layers from a docker-registry
model   curl saves one file from the tests' hub, as a pod does; then a second pod does the same

containerd, the pods and the node's cache share the disk. Only the node has a memory limit: first `--limit`, then that
plus the content's size. Links have no limit. Exits with 1 if peerd adds more than one copy to what is written, or if
this machine cannot create the disk or the cgroup.

Some machines free page cache although no memory is short. Rows in which that happened have a `*`: their content was
written earlier, and read more often, than the limit explains.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.memory_limit import MemoryGroup, memory_group, proactively_reclaimed_pages
from bench.report import check, print_table
from bench.servers import Missing
from bench.throttled_disk import Disk, throttled_disk
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.support import made
from tests.support.forked import EXECUTABLE
from tests.support.hub import Hub
from tests.support.nodes import Node
from tests.support.oci import image_of, random_layer

MIB = 1 << 20
LAYERS = 4
CHART_LIMIT_MIB = 1024
HUB_PORT = 8080
HUB_URL = f"http://198.18.0.100:{HUB_PORT}"
"""The hub runs on the registry's host."""

MODEL = "org/model/resolve/main/model.safetensors"
SAMPLE_SECONDS = 0.1
ADDED_COPIES_MAX = 1.05

COLUMNS = ("time", "written by then", "written in all", "read", "node's working set")


class Result(NamedTuple):
    """One download. `limit` is None without peerd. All sizes are in bytes, and `working_set` is the peak."""

    title: str
    limit: int | None
    seconds: float
    written_by_then: int
    written: int
    read: int
    working_set: int
    was_disturbed: bool


@dataclass(frozen=True)
class World:
    """One machine with its disk and its node's cgroup, and the registry."""

    fleet: Fleet
    disk: Disk
    memory: MemoryGroup

    @property
    def machine(self) -> Machine:
        """The only machine."""
        return self.fleet.machines[0]

    def start_over(self, limit: int | None) -> None:
        """Remove all content, and set the node's memory limit."""
        self.fleet.forget()
        self.disk.flush()
        if limit is not None:
            self.memory.limit(limit)

    def measure(
        self, title: str, limit: int | None, download: Callable[[], object], settle: Callable[[], object] = lambda: None
    ) -> Result:
        """Run `download` and `settle`, and then wait until the disk has all that they left."""
        reclaimed = proactively_reclaimed_pages()
        before = self.disk.traffic()
        began = time.monotonic()
        working_set = 0
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(download)
            while not running.done():
                wait([running], SAMPLE_SECONDS)
                working_set = max(working_set, self.memory.working_set())
            running.result()
        seconds = time.monotonic() - began
        by_then = self.disk.traffic()
        was_disturbed = proactively_reclaimed_pages() > reclaimed
        settle()
        self.disk.flush()
        result = Result(
            title,
            limit,
            seconds,
            written_by_then=by_then.written - before.written,
            written=self.disk.traffic().written - before.written,
            read=by_then.read - before.read,
            working_set=working_set,
            was_disturbed=was_disturbed,
        )
        print(*row(result), sep="  ", flush=True)
        return result


def main() -> int:
    """Measure and print the table; returns 1 if the goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--size", type=int, default=2048, help="size of the image and of the model in MiB")
    parser.add_argument("--limit", type=int, default=CHART_LIMIT_MIB, help="memory limit of the node in MiB")
    parser.add_argument("--speed", type=int, default=125, help="MiB/s of the disk, for reads and writes together")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the disk and the cgroup are removed.
    size = arguments.size * MIB
    limit = arguments.limit * MIB
    results: list[Result] = []
    try:
        with new_world(size, arguments.speed * MIB) as world:
            for case in arguments.cases or CASES:
                results += CASES[case](world, size, (None, limit, limit + size))
    except Missing as error:
        raise SystemExit(f"cannot measure on this machine: {error}") from error
    print_table((f"content, memory limit ({world.memory.version.name})", *COLUMNS), map(row, results))
    direct = {one.title: one.written for one in results if one.limit is None}
    added = max(one.written - direct[one.title] for one in results if one.title in direct)
    return 0 if check("copies that peerd adds to the disk's writes", added / size, at_most=ADDED_COPIES_MAX) else 1


@contextmanager
def new_world(size: int, bytes_per_second: int) -> Iterator[World]:
    """Create a machine whose disk has room for content of this size: cached, downloaded and unpacked."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        memory = stack.enter_context(memory_group())
        disk = stack.enter_context(throttled_disk(folder, 4 * size + 1024 * MIB, bytes_per_second))
        options = ["--cache-dir", str(disk.root / "cache"), "--cache-size", f"{2 * size // MIB + 1024}MiB"]
        options += ["--hub", f"hf={HUB_URL}"]
        containerd = partial(Containerd, parent=disk.root)
        peerd = memory.launcher(folder / "peerd", EXECUTABLE)
        fleet = stack.enter_context(running_fleet(folder, 1, *options, containerd=containerd, peerd=peerd))
        yield World(fleet, disk, memory)


def pull_image(world: World, size: int, limits: tuple[int | None, ...]) -> Iterator[Result]:
    """Pull an image under each limit."""
    layers = [random_layer(f"bench/{number}", size // LAYERS) for number in range(LAYERS)]
    name = world.fleet.registry.publish(image_of(layers, label="bench"), "bench/app")
    machine = world.machine
    for limit in limits:
        world.start_over(limit)
        before = sum(machine.served().values())
        download = partial(pull, machine.containerd, name, machine.plain if limit is None else machine.mirrors)
        yield world.measure("image", limit, download, settle=partial(wait_until_dropped, machine.node))
        if limit is not None and sum(machine.served().values()) - before < size:
            raise SystemExit("some of the image did not come through the node")


def pull(containerd: Containerd, name: str, hosts_dir: Path) -> None:
    """Pull and unpack an image. Unlike in tests, that may take minutes."""
    process = containerd.begin("images", "pull", *containerd.programs.one_platform, "--hosts-dir", hosts_dir, name)
    output, _ = process.communicate()
    if process.returncode != 0:
        raise SystemExit(f"the pull failed: {output[-2000:]}")


def wait_until_dropped(node: Node) -> None:
    """Wait until the node has deleted its copy of the layers that containerd has now."""
    node.program.wait_until(lambda: node.metric("peerd_cache_bytes") < MIB, "without layers")


def load_model(world: World, size: int, limits: tuple[int | None, ...]) -> Iterator[Result]:
    """Load a model under each limit; through the node, twice."""
    upstream = world.fleet.registry.host
    hub = upstream.inside(partial(Hub, upstream.address, HUB_PORT))
    try:
        hub.repository("org/model").push({"model.safetensors": made.content("bench", size)})
        for limit in limits:
            world.start_over(limit)
            if limit is None:
                yield load_in_pod(world, "model", limit, HUB_URL)
            else:
                endpoint = f"http://{world.machine.node.netloc}/hf"
                yield load_in_pod(world, "model", limit, endpoint)
                yield load_in_pod(world, "model in a second pod", limit, endpoint)
    finally:
        hub.stop()


def load_in_pod(world: World, title: str, limit: int | None, endpoint: str) -> Result:
    """Save the model on the disk without waiting for write-back, like `huggingface_hub`. Then delete it."""
    file = world.disk.root / "model.safetensors"
    curl = ("curl", "--fail", "--silent", "--show-error", "--location", "--noproxy", "*")
    command = world.machine.host.command(*curl, "--output", file, f"{endpoint}/{MODEL}")
    result = world.measure(title, limit, partial(subprocess.run, command, check=True))
    file.unlink()
    return result


def row(result: Result) -> tuple[str, ...]:
    """Return the row of a download in the table."""
    limit = "without peerd" if result.limit is None else in_mib(result.limit)
    mark = " *" if result.was_disturbed else ""
    traffic = map(in_mib, (result.written_by_then, result.written, result.read))
    working_set = "" if result.limit is None else in_mib(result.working_set)
    return f"{result.title}, {limit}{mark}", f"{result.seconds:.1f} s", *traffic, working_set


def in_mib(count: int) -> str:
    """Format a number of bytes."""
    return f"{count / MIB:,.0f} MiB"


CASES = {"image": pull_image, "model": load_model}

if __name__ == "__main__":
    sys.exit(main())
