"""Measures a flash crowd and a rolling update with real processes, over links that are slower than the machine.

In a flash crowd all nodes pull at the same time, in a rolling update three of them one after another.

Each node is in a separate network namespace with 100 Mbit/s in both directions, and mutual TLS between peers. Upstream
is a real docker-registry, and nginx for `/blobs`, on a host with 200 Mbit/s. Clients read like containerd: whole blobs,
three in parallel, and compare all bytes. For comparison, the same clients pull directly from upstream: one alone, which
can use its whole link, and all eight, which share upstream's link. Nodes find each other by Serf, and pull a small
image first, like nodes of a running cluster. There is one round per image, each with new nodes, and the median round is
the result. `--against OTHER` measures another version in turn with this one. `python -m bench.flashcrowd`; exits with 1
if the slowest node of a flash crowd took more than 1.35 times as long as a single client without peerd, the slowest of
a rolling update more than 1.05 times, or if upstream sent more than 1.05 copies. The time of a flash crowd counts
without the unavoidable work of its nodes (`reference`). `--picture FILE` draws the download rate of each node.

For images, clients follow the `hosts.toml` that their node has written: its mirror listener with TLS, then the
registry, and then the mirror listener again.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from pathlib import Path

from bench import processors
from bench.picture import BLUE, RED, Axis, Line, Panel, draw
from bench.reference import unavoidable_seconds
from bench.report import check, print_table
from bench.servers import cpu_seconds, peak_mib
from tests.containerd.fleet import REGISTRY_PORT, RegistryHost, running_registry_host
from tests.containerd.network import Host, network
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.client import BLOBS_AT_ONCE, Client, at_url, in_registry, read_hosts_toml
from tests.support.hosted import DOOR, running_hosted_nodes
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of

MIB = 1 << 20
GIB = 1 << 30
LAYERS, SIZE_MIB = 4, 128
LINK_MBIT_PER_S, UPSTREAM_MBIT_PER_S = 100, 200
FORMER_MIB = 8
NODES_IN_TURN = 3
COPIES_MAX = 1.05
REGISTRY_NAME = "registry.test"
SAMPLE_SECONDS = 0.5
HEAD_SECONDS, BODY_SECONDS = 30.0, 300.0
"""How long containerd 2.3 waits for a mirror's headers before it falls back, and its `image_pull_progress_timeout`."""
PICTURE = Path(__file__).parent.parent / "docs" / "images" / "flash-crowd.svg"


@dataclass(frozen=True)
class Traffic:
    """Bytes received and sent by each host so far, including frame headers, by its port of the bridge."""

    to_host: Mapping[str, int]
    from_host: Mapping[str, int]


@dataclass
class Crowd:
    """Result of one flash crowd or rolling update.

    Attributes:
        seconds: duration for each node.
        copies: how often upstream sent the content.
        past_nodes: the part that clients requested directly from upstream because a node was late or responded with
            an error; all of it without nodes. `copies` includes this part.
        busy: CPU use of this machine (`processors.Shares`).
        cpu_seconds: CPU time of the nodes.
        received: bytes on the links of the nodes, including frame headers.
        memory_mib: largest peak memory of a node since its start.
        longest_wait: the longest time in seconds in which a client got no byte of a blob.
        samples: traffic over time, with the seconds since the start.
    """

    seconds: dict[str, float] = field(default_factory=dict)
    copies: float = 0.0
    past_nodes: float = 0.0
    busy: float = 0.0
    cpu_seconds: float = 0.0
    received: int = 0
    memory_mib: float = 0.0
    longest_wait: float = 0.0
    samples: list[tuple[float, Traffic]] = field(default_factory=list)

    @property
    def slowest(self) -> float:
        """Duration of the slowest node in seconds."""
        return max(self.seconds.values())

    @property
    def cpu_per_gib(self) -> float:
        """CPU seconds of the nodes for each GiB that they received from upstream and from each other."""
        return self.cpu_seconds / self.received * GIB


@dataclass(frozen=True)
class World:
    """The hosts and upstream servers."""

    hosts: Mapping[str, Host]
    upstream: Host
    registry: RegistryHost
    store: BlobStore
    hosts_dirs: Path
    """Has a folder for each node's `hosts.toml` files."""

    def hosts_toml(self, node: str) -> Path:
        """Return the file in which a node lists itself as the registry's mirror."""
        return self.hosts_dirs / node / REGISTRY_NAME / "hosts.toml"


@dataclass(frozen=True)
class Published:
    """An image in the registry with the tag 1, whose blobs are also in the blob store."""

    repository: str
    image: OciImage

    @property
    def size(self) -> int:
        """Size of all blobs in bytes."""
        return sum(map(len, self.image.blobs.values()))


@dataclass(frozen=True)
class Case:
    """One kind of measurement: what clients read, and whether one after another."""

    name: str
    endpoint: str
    in_turn: bool
    multiple_max: float
    """How many times as long as a single client without peerd the slowest node may take."""


CASES = [
    Case("an image, all at once", "/v2", in_turn=False, multiple_max=1.35),
    Case("files by URL, all at once", "/blobs", in_turn=False, multiple_max=1.35),
    Case("an image, three nodes in turn", "/v2", in_turn=True, multiple_max=1.05),
]


def main() -> int:
    """Measure and print the tables; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    parser.add_argument("--link", type=int, default=LINK_MBIT_PER_S, help="Mbit/s of a node in each direction")
    parser.add_argument("--upstream", type=int, default=UPSTREAM_MBIT_PER_S, help="Mbit/s of upstream")
    parser.add_argument("--rounds", type=int, default=3, help="rounds through the nodes")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    parser.add_argument("--picture", type=Path, default=PICTURE)
    arguments = parser.parse_args()
    programs: list[Path | None] = [None, arguments.against] if arguments.against else [None]
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as name, ExitStack() as stack:
        world = stack.enter_context(running_world(Path(name), arguments.nodes, arguments.link, arguments.upstream))
        number = count()

        def image() -> Published:
            return published(world, f"image-{next(number)}", arguments.size)

        first = dict(list(world.hosts.items())[:1])
        alone = {case: crowd(world, ENDPOINTS[case.endpoint](world, image()), [], first) for case in CASES}
        straight = {
            case: crowd(world, ENDPOINTS[case.endpoint](world, image()), [], world.hosts, in_turn=case.in_turn)
            for case in CASES
        }
        small = published(world, "former", FORMER_MIB)
        through: dict[Case, list[list[Crowd]]] = {case: [[] for _ in programs] for case in CASES}
        for turn in range(arguments.rounds):
            for which, program in enumerate(programs):
                with running_cluster(Path(name) / f"{turn}-{which}", world, program) as pids:
                    for want in ENDPOINTS.values():
                        crowd(world, want(world, small), pids, world.hosts)
                    for case, results in through.items():
                        wanted = ENDPOINTS[case.endpoint](world, image())
                        results[which].append(crowd(world, wanted, pids, world.hosts, in_turn=case.in_turn))
    print_table(
        ("pulls", "slowest node without peerd", "with peerd", "copies without peerd", "with peerd", "CPUs busy"),
        (row(case, straight[case], middle(results[0])) for case, results in through.items()),
    )
    work = unavoidable_seconds(arguments.nodes * arguments.size * MIB, is_cached=True)
    met = [report(case, alone[case], results, 0.0 if case.in_turn else work) for case, results in through.items()]
    arguments.picture.write_text(picture(world, straight[CASES[0]], middle(through[CASES[0]][0])))
    return 0 if all(met) else 1


def middle(rounds: Sequence[Crowd]) -> Crowd:
    """Return the median round, by the time of its slowest node."""
    return sorted(rounds, key=lambda one: one.slowest)[len(rounds) // 2]


@contextmanager
def running_cluster(
    folder: Path, world: World, program: Path | None, *more: str, port: int = REGISTRY_PORT
) -> Iterator[list[int]]:
    """Run a node on each host during this block, with `more` options; returns their pids."""
    folder.mkdir()
    options = ["--registry", f"{REGISTRY_NAME}=http://{world.upstream.address}:{port}"]
    options += ["--upstream-allow", f"{world.upstream.address}:*", "--log-level", "warning", *more]
    options += ["--hosts", REGISTRY_NAME]
    shutil.rmtree(world.hosts_dirs, ignore_errors=True)  # Another version may have written them.
    own = {name: ("--hosts-dir", str(world.hosts_dirs / name)) for name in world.hosts}
    with running_hosted_nodes(folder, world.hosts, *options, own=own, membership="serf", program=program) as nodes:
        for name, node in nodes.items():
            node.program.wait_until(world.hosts_toml(name).exists, "with its hosts.toml")
        yield [node.program.pid for node in nodes.values()]


@contextmanager
def running_world(folder: Path, nodes: int, link: int | None, upstream_link: int | None) -> Iterator[World]:
    """Run the network, the registry and the blob store during this block. Links are in Mbit/s."""
    with ExitStack() as stack:
        net = stack.enter_context(network())
        upstream = net.host(100)
        hosts = {f"node-{number}": net.host(number) for number in range(1, nodes + 1)}
        for host, mbit_per_s in ((upstream, upstream_link), *((host, link) for host in hosts.values())):
            if mbit_per_s is not None:
                host.limit(mbit_per_s, both_ways=True)
        registry = stack.enter_context(running_registry_host(folder / "registry", upstream))
        (folder / "store").mkdir()
        store = stack.enter_context(running_blob_store(folder / "store", upstream))
        yield World(hosts, upstream, registry, store, folder / "certs.d")


def published(world: World, name: str, mib: int, layers: int = LAYERS) -> Published:
    """Publish an image with random data in the registry, and its blobs in the blob store."""
    image = image_of([random_layer(f"{name}/{number}", mib * MIB // layers) for number in range(layers)], label=name)
    world.registry.publish(image, f"bench/{name}", "1")
    for digest, data in image.blobs.items():
        (world.store.files / digest.hex).write_bytes(data)
    return Published(f"bench/{name}", image)


Job = Callable[[Client], None]


@dataclass(frozen=True)
class Want:
    """What each client does with an image, and how many bytes upstream has sent of it so far."""

    do: Job
    what: Published
    sent: Callable[[], int]


def pull(world: World, what: Published) -> Want:
    """Pull the image from the registry or its mirror."""
    place_of = in_registry((world.upstream.address, REGISTRY_PORT), REGISTRY_NAME, what.repository)

    def do(client: Client) -> None:
        client.pull(place_of, "1", str(what.image.target), set())

    return Want(do, what, lambda: world.registry.sent(what.image))


def read_files(world: World, what: Published) -> Want:
    """Read the same data as files by URL, without digests."""
    origin = (world.store.address, world.store.port)

    def do(client: Client) -> None:
        with ThreadPoolExecutor(BLOBS_AT_ONCE) as threads:
            for done in [
                threads.submit(client.fetch, at_url(origin, f"/{digest.hex}"), str(digest))
                for digest in what.image.blobs
            ]:
                done.result()

    return Want(do, what, lambda: sum(world.store.sent_of(f"/{digest.hex}") for digest in what.image.blobs))


ENDPOINTS = {"/v2": pull, "/blobs": read_files}


def crowd(world: World, want: Want, nodes: Sequence[int], hosts: Mapping[str, Host], *, in_turn: bool = False) -> Crowd:
    """Run the clients of these hosts, through the nodes with these pids, or directly if there are none.

    They run at the same time, or a few of them `in_turn`.
    """
    if in_turn:
        hosts = dict(list(hosts.items())[:NODES_IN_TURN])
    result, size = Crowd(), want.what.size
    known = {str(digest): data for digest, data in want.what.image.blobs.items()}
    node = DOOR if nodes else None
    like_containerd = partial(
        Client, head_seconds=HEAD_SECONDS, body_seconds=BODY_SECONDS, may_node_be_late=True, agent="containerd/2"
    )
    clients = {
        name: like_containerd(
            host, node, known=known, hosts_toml=read_hosts_toml(world.hosts_toml(name)) if nodes else ()
        )
        for name, host in hosts.items()
    }

    def run(names: Sequence[str]) -> None:
        for name in names:
            began = time.monotonic()
            want.do(clients[name])
            result.seconds[name] = time.monotonic() - began

    sent, ticks, cpu, before = want.sent(), processors.ticks(), cpu_seconds(*nodes), traffic_of(world)
    threads = [
        threading.Thread(target=run, args=(names,))
        for names in ([list(clients)] if in_turn else [[name] for name in clients])
    ]
    began = time.monotonic()
    result.samples.append((0.0, before))
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        time.sleep(SAMPLE_SECONDS)
        result.samples.append((time.monotonic() - began, traffic_of(world)))
    if len(result.seconds) < len(clients):
        raise RuntimeError("a client failed")
    after = traffic_of(world)
    ports = [host.port for host in world.hosts.values()]
    result.received = sum(after.to_host[port] - before.to_host[port] for port in ports)
    result.past_nodes = sum(client.tally.from_origin for client in clients.values()) / size
    result.longest_wait = max(client.tally.longest_wait_seconds for client in clients.values())
    result.busy = processors.since(ticks).busy
    result.cpu_seconds = cpu_seconds(*nodes) - cpu
    result.memory_mib = max(map(peak_mib, nodes), default=0.0)
    result.copies = (want.sent() - sent) / size
    return result


def traffic_of(world: World) -> Traffic:
    """Read the counters of the bridge's ports."""
    command = ["ip", "-n", world.upstream.bridge, "-j", "-s", "link", "show"]
    links = json.loads(subprocess.run(command, check=True, capture_output=True, timeout=10).stdout)
    counters = {link["ifname"]: link["stats64"] for link in links}
    return Traffic(
        {name: one["tx"]["bytes"] for name, one in counters.items()},
        {name: one["rx"]["bytes"] for name, one in counters.items()},
    )


def row(case: Case, straight: Crowd, through: Crowd) -> tuple[str, ...]:
    """Return the row of a case in the table."""
    seconds = f"{straight.slowest:.1f} s", f"{through.slowest:.1f} s"
    return case.name, *seconds, f"{straight.copies:.2f}", f"{through.copies:.2f}", f"{100 * through.busy:.0f} %"


def report(case: Case, alone: Crowd, results: Sequence[Sequence[Crowd]], work_seconds: float) -> bool:
    """Print the rounds of each version; returns whether this version met its goals, with `work_seconds` deducted."""
    print(f"{case.name}; one client alone takes {alone.slowest:.1f} s:")
    for name, rounds in zip(("peerd", "other version"), results, strict=False):
        for one in rounds:
            print(
                f"  {name}: {one.slowest:.1f} s, {one.copies:.2f} copies, of which {one.past_nodes:.2f} bypassed the "
                f"nodes, {one.cpu_per_gib:.1f} CPU s/GiB, {one.memory_mib:.0f} MiB of memory"
            )
    for other in results[1:]:
        print_comparison(results[0], other)
    ours = middle(results[0])
    multiple = (ours.slowest - work_seconds) / alone.slowest
    is_met = check("net time relative to one client", multiple, at_most=case.multiple_max)
    return check("copies", ours.copies, at_most=COPIES_MAX) and is_met


def print_comparison(ours: Sequence[Crowd], other: Sequence[Crowd]) -> None:
    """Print the median time and the median CPU time of this version's rounds, relative to those of another version."""
    seconds = statistics.median(one.slowest for one in ours) / statistics.median(one.slowest for one in other)
    cpu = statistics.median(one.cpu_seconds for one in ours) / statistics.median(one.cpu_seconds for one in other)
    print(f"relative to the other version: time {seconds:.2f}, CPU time {cpu:.2f}", flush=True)


def picture(world: World, straight: Crowd, through: Crowd) -> str:
    """Draw the download rate of each node, and the upload rate of upstream."""
    panels = []
    for title, one in (("Straight from the registry", straight), ("Through peerd", through)):
        lines = [
            Line("to each node", BLUE, rates((at, traffic.to_host[host.port]) for at, traffic in one.samples))
            for host in world.hosts.values()
        ]
        sent = rates((at, traffic.from_host[world.upstream.port]) for at, traffic in one.samples)
        panels.append(Panel(title, [*lines, Line("from the registry", RED, sent, 2.5)]))
    return draw(panels, title="A flash crowd", x=Axis("seconds"), y=Axis("Mbit/s"))


def rates(samples: Iterable[tuple[float, int]]) -> list[tuple[float, float]]:
    """Return the rates in Mbit/s between successive samples of seconds and bytes, each with the time in the middle."""
    return [
        ((began + ended) / 2, (after - before) * 8 / 1e6 / (ended - began))
        for (began, before), (ended, after) in pairwise(samples)
    ]


if __name__ == "__main__":
    sys.exit(main())
