"""Measures large images and a model on nodes with the chart's memory limit and a slow disk, and without peerd.

    python -m bench.slow_disk [CASE ...] [--rounds 3] [--against OTHER] [--size 2048] [--limit 1024] [--speed 125]

gzip        a peer has an image of three quarters of the size, which unpacks to more than twice that
weights     a peer has an image that does not compress
first       the same from the registry
three       the same on three nodes at once
discarded   the same from a peer, and containerd discards the layers
model       a pod saves a model that a peer has
memory      the same into memory, as with `HF_HOME` on a tmpfs
hub         a pod saves a model from the tests' hub
second      a pod saves a model that its node has just loaded for another pod
roomy       the same, and the node's memory limit is larger by the model's size

containerd 2 pulls and unpacks four layers, as for a kubelet. It shares the disk with the pods and the node's cache.
The pod is curl, which loads four files at once. A quarter of the model may stay in its page cache: real models are too
large to remain unwritten. The node's memory limit is `--limit`. Links have no limit. Each case runs in turn without
peerd, with it, and with the version of `--against`; the table has the medians. Rows with a `*` were disturbed
(`slow_machines`).

Exits with 1 if a goal is missed, or if this machine cannot create the disk or the cgroup.
"""

import argparse
import gzip
import math
import shutil
import signal
import statistics
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.report import check, print_table
from bench.slow_machines import HUB_PORT, HUB_URL, MIB, Hardware, Result, World, new_world
from tests.containerd.fleet import REGISTRY_NAME, Machine
from tests.containerd.kubelet import pulling_image
from tests.support import made
from tests.support.forked import EXECUTABLE
from tests.support.hub import Hub
from tests.support.memory_limit import memory_group
from tests.support.needs import Missing
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of
from tests.support.waiting import wait_until

LAYERS = 4
CHART_LIMIT_MIB = 1024
MODEL = "org/model"
MODEL_FILES = [f"model-{number}.safetensors" for number in range(4)]
POD_MEMORY_SHARE, POD_MEMORY_MIN = 0.25, 64 * MIB
TMPFS = Path("/dev/shm")
UNMIRRORED_NAME = "unmirrored.test"
"""Another name of the registry, for which containerd has no mirror."""

PULL_SECONDS_MAX = 900.0
ADDED_COPIES_MAX, READ_BACK_MAX, TRAFFIC_MAX = 1.05, 0.05, 1.1
"""Goals for a model's first pod, in its sizes: the node's writes, its reads, and both if the pod uses memory."""

WRITTEN_MAX, COPIES_MAX, LOSS_MAX = 1.1, 1.05, 0.5
"""Goals: bytes on disk relative to no mirror, copies from the registry, and lost time relative to `--against`."""

COLUMNS = ("time", "written by then", "written in all", "read", "node's working set", "copies")


@dataclass(frozen=True)
class Case:
    """A pull. `multiple_max` is the goal for its time relative to no mirror; without one, that is `LOSS_MAX`."""

    title: str
    is_compressed: bool = False
    has_peer: bool = False
    nodes: int = 1
    discards: bool = False
    multiple_max: float | None = None


PULLS = {
    "gzip": Case("gzip from a peer", is_compressed=True, has_peer=True, multiple_max=1.1),
    "weights": Case("weights from a peer", has_peer=True, multiple_max=1.25),
    "first": Case("weights on the first node"),
    "three": Case("weights on three nodes at once", nodes=3),
    "discarded": Case("weights from a peer, discarded", has_peer=True, discards=True),
}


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
CASES = (*PULLS, *LOADS)


class Row(NamedTuple):
    """A result, and how many copies upstream has sent for it; None if they were not counted."""

    title: str
    result: Result
    copies: float | None = None

    def cells(self) -> tuple[str, ...]:
        """Return the row of the table."""
        seconds, *sizes, was_disturbed = self.result
        in_mib = (f"{count / MIB:,.0f} MiB" for count in sizes)
        copies = "" if self.copies is None else f"{self.copies:.2f}"
        return self.title + (" *" if was_disturbed else ""), f"{seconds:.1f} s", *in_mib, copies


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="cases to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="downloads of each kind")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--size", type=int, default=2048, help="size of the weights and of the model in MiB")
    parser.add_argument("--limit", type=int, default=CHART_LIMIT_MIB, help="memory limit of the node in MiB")
    parser.add_argument("--speed", type=int, default=125, help="MiB/s of the disk, for reads and writes together")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the disks and the cgroups are removed.
    size = arguments.size * MIB
    hardware = Hardware(5 * size + 1024 * MIB, arguments.speed * MIB, arguments.limit * MIB)
    programs = [Path(EXECUTABLE), *filter(None, [arguments.against])]
    rows: list[Row] = []
    goals: list[bool] = []
    try:
        for name in arguments.cases or CASES:
            if (case := PULLS.get(name)) is None:
                direct, ours, *others = compare_loads(LOADS[name], size, hardware, programs, arguments.rounds)
                goals += load_checks(LOADS[name], size, direct, ours, others)
            else:
                image = compressed_image(size * 3 // 4) if case.is_compressed else weights(size)
                direct, ours, *others = compare(case, image, hardware, programs, arguments.rounds)
                goals += checks(case, direct, ours, others)
            rows += [direct, ours]
    except Missing as error:
        raise SystemExit(f"cannot measure on this machine: {error}") from error
    print_table(("content", *COLUMNS), [row.cells() for row in rows])
    return 0 if all(goals) else 1


def shown(row: Row) -> Row:
    """Print a row, and return it."""
    print(*row.cells(), sep="  ", flush=True)
    return row


def checks(case: Case, direct: Row, ours: Row, others: Sequence[Row]) -> Iterator[bool]:
    """Print and yield whether each goal of a case is met."""
    without = direct.result
    if case.multiple_max is not None:
        multiple = ours.result.seconds / without.seconds
        yield check(f"{case.title}: time relative to no mirror", multiple, at_most=case.multiple_max)
        written = ours.result.written / without.written
        yield check(f"{case.title}: bytes written relative to no mirror", written, at_most=WRITTEN_MAX)
    yield check(f"{case.title}: copies", ours.copies or 0.0, at_most=COPIES_MAX)
    for other in map(shown, others):
        if case.multiple_max is None:
            allowed = LOSS_MAX * max(0.0, other.result.seconds - without.seconds)
            yield check(f"{case.title}: lost seconds", ours.result.seconds - without.seconds, at_most=allowed)


def weights(size: int) -> OciImage:
    """Return an image that does not compress."""
    return image_of([random_layer(f"bench/{number}", size // LAYERS) for number in range(LAYERS)], label="bench")


def compressed_image(size: int) -> OciImage:
    """Return an image of about this compressed size. A layer repeats one gzip member, which saves minutes."""
    block = made.content("bench", MIB).translate(bytes(b"etaoinsh"[value % 8] for value in range(256)))
    member = gzip.compress(block, mtime=0)
    count = math.ceil(size / LAYERS / len(member))
    end = bytes(2 * tarfile.BLOCKSIZE)
    archives, packed = [], []
    for number in range(LAYERS):
        file = tarfile.TarInfo(f"file-{number}")
        file.size = count * len(block)
        archives.append(b"".join([file.tobuf(), *[block] * count, end]))
        packed.append(b"".join([gzip.compress(file.tobuf(), mtime=0), *[member] * count, gzip.compress(end, mtime=0)]))
    return image_of(archives, label="bench", compressed=packed)


def compare(case: Case, image: OciImage, hardware: Hardware, programs: Sequence[Path], rounds: int) -> list[Row]:
    """Return the medians without peerd, and with each program."""
    with ExitStack() as stack:
        new = partial(new_world, hardware=hardware, count=case.nodes, has_peer=case.has_peer, discards=case.discards)
        worlds = [stack.enter_context(new(program)) for program in programs]
        name, *_ = [publish(world, image) for world in worlds]
        sides = [
            (f"{case.title}, without peerd", worlds[0], name.replace(REGISTRY_NAME, UNMIRRORED_NAME)),
            (case.title, worlds[0], name),
            *((f"{case.title}, other version", world, name) for world in worlds[1:]),
        ]
        results = [[shown(pull(case, image, *side)) for side in sides] for _ in range(rounds)]
    return [median(rows) for rows in zip(*results, strict=True)]


def median(rows: Sequence[Row]) -> Row:
    """Return the median of each figure."""
    *figures, disturbed = zip(*(row.result for row in rows), strict=True)
    result = Result._make([*map(statistics.median, figures), any(disturbed)])
    copies = [row.copies for row in rows if row.copies is not None]
    return Row(rows[0].title, result, statistics.median(copies) if copies else None)


def publish(world: World, image: OciImage) -> str:
    """Put an image into the registry, and onto the peer if there is one. Returns its name."""
    name = world.fleet.registry.publish(image, "bench/app")
    for machine in world.machines:
        shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / UNMIRRORED_NAME)
    for peer in world.fleet.machines[len(world.machines) :]:
        peer.fetch(name)
        wait_until_dropped(peer)
    return name


def pull(case: Case, image: OciImage, title: str, world: World, name: str) -> Row:
    """Pull an image on all machines at once."""
    size = sum(len(image.blobs[layer]) for layer in image.layers)
    is_mirrored = name.startswith(REGISTRY_NAME)
    world.start_over()
    sent = world.fleet.registry.sent(image)
    served = [sum(machine.served().values()) for machine in world.machines]

    def download(machine: Machine) -> None:
        with pulling_image(machine.containerd.socket, name, seconds_max=PULL_SECONDS_MAX) as call:
            call.result()

    settle = partial(wait_until_copied, size=size) if is_mirrored and case.discards else wait_until_dropped
    result = world.measure(download, settle)
    for machine, before in zip(world.machines, served, strict=True):
        if is_mirrored and sum(machine.served().values()) - before < size:
            raise SystemExit("some of the image did not come through the node")
    return Row(title, result, (world.fleet.registry.sent(image) - sent) / size)


def wait_until_dropped(machine: Machine) -> None:
    """Wait until the node has deleted its copy of the layers that containerd has now."""
    machine.node.program.wait_until(lambda: machine.node.metric("peerd_cache_bytes") < MIB, "without layers")


def wait_until_copied(machine: Machine, size: int) -> None:
    """Wait until the cache's own files have the layers that containerd has discarded."""
    cache = machine.containerd.folder.parent / "cache"

    def copied() -> int:
        return sum(file.stat().st_blocks * 512 for file in cache.glob("v2/contents/*/*/data"))

    wait_until(lambda: copied() >= size, "a copy of the layers", seconds=PULL_SECONDS_MAX, pause=0.5)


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


def compare_loads(load: Load, size: int, hardware: Hardware, programs: Sequence[Path], rounds: int) -> list[Row]:
    """Return the medians without peerd, and with each program."""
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
        return Row(title, world.measure(lambda machine: save_model(machine, endpoint, home, curl)))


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
    sys.exit(main())
