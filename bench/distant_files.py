"""Measures small files from a distant server, on the first node of three that needs them.

    python -m bench.distant_files [model] [packages] [--rounds 3] [--against OTHER]

Each response of the server takes 100 ms. `model` loads ten files of 5 kB and one of 5 MiB with the hub's real client.
`packages` downloads twenty files of 200 kB through /blobs, one after another, as pip does. Each measurement has new
files. Brackets show the requests that the server got. Exits with 1 if a goal is missed.
"""

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.report import check, print_table
from tests.containerd.network import Host, Network, network
from tests.support import hub_client, made
from tests.support.hosted import DOOR, running_hosted_nodes
from tests.support.hub import Hub
from tests.support.origin import Origin, file
from tests.support.releases import program_of
from tests.support.wire import Wire
from tests.upstream import conversation

NODES = 3
RESPONSE_SECONDS = 0.1
MODEL_FILES = {f"file-{number}.json": 5000 for number in range(10)} | {"model.safetensors": 5 << 20}
PACKAGES, PACKAGE_BYTES = 20, 200_000
MULTIPLE_MAX = 1.15
SETTLE_SECONDS = 1.0
"""Requests count for this time after a download, so that a node cannot put any off."""

DIRECT, PEERD, OTHER = "without peerd", "with peerd", "other version"


class Load(NamedTuple):
    """The duration of a download, and the requests that the server got."""

    seconds: float
    requests: float

    def __str__(self) -> str:
        return f"{self.seconds:.2f} s ({self.requests:g})"


@dataclass(frozen=True)
class World:
    """The distant servers, which share a host, and a folder for nodes and clients."""

    folder: Path
    net: Network
    upstream: Host
    hub: Hub
    package_server: Origin

    def request_count(self) -> int:
        """Return how many requests both servers have got so far."""
        return len(self.hub.requests) + len(self.package_server.asked)


@dataclass(frozen=True)
class Route:
    """The host of a client, and whether that client uses the node on its host."""

    host: Host
    uses_node: bool


def load_model(world: World, route: Route, name: str) -> float:
    """Publish a model, and load it with `huggingface_hub`. Returns the seconds, without the client's start."""
    files = {path: made.content(f"{name}/{path}", size) for path, size in MODEL_FILES.items()}
    world.hub.repository(f"org/{name}").push(files)
    endpoint = f"http://{DOOR[0]}:{DOOR[1]}/hf" if route.uses_node else world.hub.url
    client = hub_client.Client(endpoint, world.folder / name)
    call = route.host.inside(partial(client.begin, "snapshot_download", repo_id=f"org/{name}"))
    if hub_client.contents(call.result()) != files:
        raise RuntimeError(f"the client got wrong files of {name}")
    return call.seconds


def load_packages(world: World, route: Route, name: str) -> float:
    """Publish packages, and download each on a new connection. Returns the seconds."""
    server = world.package_server
    packages = {f"/{name}-{number}.whl": made.content(f"{name}/{number}", PACKAGE_BYTES) for number in range(PACKAGES)}
    for path, data in packages.items():
        server.at(path, delayed(file(data, ETag=f'"{path[1:]}"', Content_Type="application/octet-stream")))
    address = DOOR if route.uses_node else (world.upstream.address, int(server.netloc.rpartition(":")[2]))
    prefix = f"/blobs/{server.url}" if route.uses_node else ""

    def download() -> float:
        began = time.monotonic()
        for path, data in packages.items():
            with Wire(*address) as wire:
                if wire.ask(f"{prefix}{path}").body != data:
                    raise RuntimeError(f"the client got wrong bytes of {path}")
        return time.monotonic() - began

    return route.host.inside(download)


class Case(NamedTuple):
    """A row of the table. `load` gets a name that no earlier measurement has used."""

    title: str
    load: Callable[[World, Route, str], float]


CASES = {"model": Case("a small model", load_model), "packages": Case("twenty packages", load_packages)}


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], help="downloads to measure (default: both)")
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--against", type=program_of, help="also measure a release, or another version's program")
    arguments = parser.parse_args()
    cases = [CASES[name] for name in arguments.cases or CASES]
    rounds: dict[tuple[Case, str], list[Load]] = defaultdict(list)
    names = (f"load-{number}" for number in itertools.count())
    with running_world() as world, ExitStack() as stack:
        ours = stack.enter_context(running_cluster(world, 1, None))
        routes = {DIRECT: Route(ours, uses_node=False), PEERD: Route(ours, uses_node=True)}
        if arguments.against:
            other = stack.enter_context(running_cluster(world, 1 + NODES, arguments.against))
            routes[OTHER] = Route(other, uses_node=True)
        for _, case, way in itertools.product(range(arguments.rounds), cases, routes):
            before = world.request_count()
            seconds = case.load(world, routes[way], next(names))
            time.sleep(SETTLE_SECONDS)
            rounds[case, way].append(Load(seconds, world.request_count() - before))
            print(f"{case.title}, {way}: {rounds[case, way][-1]}", flush=True)
    medians = {key: median(loads) for key, loads in rounds.items()}
    for case in cases if arguments.against else ():
        multiple = medians[case, PEERD].seconds / medians[case, OTHER].seconds
        print(f"{case.title}, relative to the other version's {medians[case, OTHER]}: time {multiple:.2f}")
    ratios = {case: medians[case, PEERD].seconds / medians[case, DIRECT].seconds for case in cases}
    rows = [
        (case.title, str(medians[case, DIRECT]), str(medians[case, PEERD]), f"{ratios[case]:.2f}") for case in cases
    ]
    print_table(("download", DIRECT, PEERD, "ratio"), rows)
    goals = [check(f"{case.title}, ratio", ratios[case], at_most=MULTIPLE_MAX) for case in cases]
    return 0 if all(goals) else 1


def median(loads: Sequence[Load]) -> Load:
    """Return the median of each figure."""
    return Load(*map(statistics.median, zip(*loads, strict=True)))


def delayed(script: conversation.Script) -> conversation.Script:
    """Return a script that waits for `RESPONSE_SECONDS` before each response."""

    async def wait_and_respond(asked: conversation.Asked, wire: conversation.Wire) -> None:
        await asyncio.sleep(RESPONSE_SECONDS)
        await script(asked, wire)

    return wait_and_respond


@contextmanager
def running_world() -> Iterator[World]:
    """Run the network, the hub and the package server within this block."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        net = stack.enter_context(network())
        upstream = net.host(100)
        hub = upstream.inside(partial(Hub, upstream.address))
        stack.callback(hub.stop)
        hub.before = lambda _target, _token: time.sleep(RESPONSE_SECONDS)
        hub.candidates_xet, hub.page_files = False, len(MODEL_FILES)
        package_server = upstream.inside(lambda: stack.enter_context(Origin.running(address=upstream.address)))
        yield World(folder, net, upstream, hub, package_server)


@contextmanager
def running_cluster(world: World, first_number: int, program: Path | None) -> Iterator[Host]:
    """Run nodes on new hosts within this block, and yield the first host. `program` is that of another version."""
    hosts = {f"node-{number}": world.net.host(number) for number in range(first_number, first_number + NODES)}
    folder = world.folder / f"cluster-{first_number}"
    folder.mkdir()
    options = "--hub", f"hf={world.hub.url}", "--upstream-allow", f"{world.upstream.address}:*"
    with running_hosted_nodes(folder, hosts, *options, "--log-level", "warning", program=program):
        yield hosts[f"node-{first_number}"]


if __name__ == "__main__":
    sys.exit(main())
