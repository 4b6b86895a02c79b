"""Measures Docker, Ollama and overlaybd's first reads at a registry like Docker Hub, on the first and second node.

    python -m bench.other_clients [docker] [ollama] [overlaybd] [--rounds 3] [--timeline] [--against OTHER]

The registry and its distance are those of `bench.everyday hub`, and the cluster has five nodes. Each round has new
content, and no client finds an open connection. Brackets show the requests that the registry's servers got.
"""

import argparse
import gzip
import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

from app.content.digest import Digest
from bench import replay
from bench.distant_files import Load, median
from bench.everyday import NODES, PLACES
from bench.overlaybd import PYTHON
from bench.real_files import compressed_layer, image_of_compressed, real_files
from bench.replay import MIB
from bench.report import print_table
from bench.servers import wait_for_gossip
from tests.compose.daemon import running_daemon
from tests.containerd.fleet import RegistryHost, running_registry_host
from tests.containerd.network import Host, network
from tests.support import made, ollama
from tests.support.hosted import DOOR, running_hosted_nodes
from tests.support.oci import Part, image_of, layer, publish_blobs
from tests.support.relay import RELAY_PORT, Relay, running_relay
from tests.support.releases import program_of
from tests.support.wire import Wire

IMAGE_MIB = (19, 0.3, 7, 1.5, 0.1)
"""The layers of Docker's image, which have real files."""

WEIGHTS_BYTES = 130_000_000
SMALL_PARTS = {"template": 1400, "license": 7700, "params": 96}
"""The other layers of Ollama's model, with their bytes."""

FIRST_STEPS = 40
"""How many steps of Python's start are overlaybd's first reads."""

DIRECT, FIRST, SECOND = "without peerd", "first node", "second node"
NODE_URL = f"http://{DOOR[0]}:{DOOR[1]}"


@dataclass(frozen=True)
class Route:
    """The host of a client, whether it uses the node on that host, and a folder for its files."""

    host: Host
    uses_node: bool
    folder: Path


type Download = Callable[[], float]
"""Downloads some content, and returns the seconds."""


@dataclass(frozen=True)
class Upstream:
    """The real registry, and the relay that clients and nodes use."""

    registry: RegistryHost
    relay: Relay


class Docker:
    """`docker pull` of an image from Docker Hub's library."""

    title = "Docker, an image of 28 MiB"

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._files = real_files(MIB // 8, MIB)  # Otherwise the disk would decide the time.

    def publish(self, name: str) -> None:
        """Publish a new image."""
        layers = [compressed_layer(self._files, round(mib * MIB)) for mib in IMAGE_MIB]
        image = image_of_compressed([*layers, gzip.compress(layer({name: name.encode()}))], name)
        self._upstream.registry.publish(image, f"library/{name}", "latest")

    @contextmanager
    def client(self, route: Route, name: str) -> Iterator[Download]:
        """Run a new daemon within this block. Without peerd, its mirror is the registry."""
        mirror = NODE_URL if route.uses_node else self._upstream.relay.url
        options = "--bridge=none", "--iptables=false", f"--registry-mirror={mirror}"
        with running_daemon(route.folder, route.host, *options) as daemon:
            yield lambda: seconds_of(lambda: daemon.docker("pull", name))


class Ollama:
    """`ollama pull` of a small model. Its registry needs no token."""

    title = "Ollama, a model of 130 MB"

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._blobs: dict[str, bytes] = {}

    def publish(self, name: str) -> None:
        """Publish a new model."""
        config = Part(ollama.CONFIG, json.dumps({"model_format": "gguf", "model_family": name}).encode())
        layers = [Part(ollama.GGUF, made.content(name, WEIGHTS_BYTES))]
        for kind, size in SMALL_PARTS.items():
            layers.append(Part(f"application/vnd.ollama.image.{kind}", made.content(f"{name}/{kind}", size)))
        self._blobs = {made.digest_of(one.data): one.data for one in (config, *layers)}
        manifest = ollama.manifest_of(config, layers)
        blobs = {Digest.of(data): data for data in (manifest, *self._blobs.values())}
        publish_blobs(self._upstream.registry.storage, f"library/{name}", "latest", blobs, [Digest.of(manifest)])
        self._upstream.relay.need_no_token(f"library/{name}")

    @contextmanager
    def client(self, route: Route, name: str) -> Iterator[Download]:
        """Run a new server within this block. It follows no redirect to the same host, so the registry gets a name."""
        (names := route.folder / "hosts").write_text(f"{self._upstream.registry.host.address} registry.test\n")
        around = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(names)]
        netloc = urlsplit(NODE_URL).netloc if route.uses_node else f"registry.test:{RELAY_PORT}"
        with ollama.running_ollama(route.folder, route.host, around) as server:
            yield lambda: seconds_of(lambda: server.pull(f"{netloc}/library/{name}").check_returncode())
            if not server.has(self._blobs):
                raise RuntimeError(f"Ollama got wrong bytes of {name}")


class Overlaybd:
    """The first reads of a recorded start. With or without a proxy, overlaybd first gets the redirect itself."""

    title = f"overlaybd, the first {FIRST_STEPS} reads"

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._layer = b""
        self._digest = ""

    def publish(self, name: str) -> None:
        """Publish an image with a new layer."""
        self._layer = made.content(name, PYTHON.size)
        self._digest = made.digest_of(self._layer)
        self._upstream.registry.publish(image_of([b""], label=name, compressed=[self._layer]), f"library/{name}")
        self._upstream.relay.need_no_token(f"library/{name}")

    @contextmanager
    def client(self, route: Route, name: str) -> Iterator[Download]:
        """Get the layer's signed URL, and connect a player within this block."""
        with route.host.inside(lambda: Wire(self._upstream.registry.host.address, RELAY_PORT)) as wire:
            url = wire.ask(f"/v2/library/{name}/blobs/{self._digest}").headers["location"]
        trace, store = replace(PYTHON, steps=PYTHON.steps[:FIRST_STEPS]), urlsplit(url)
        if route.uses_node:
            server, target = DOOR, f"/blobs/{url}"
        else:
            server, target = (self._upstream.registry.host.address, store.port or 0), f"{store.path}?{store.query}"
            trace = replay.without_proxy(trace)
        with replay.connected(trace, route.host, server, target) as player:
            yield player.play
            player.compare(self._layer)


CLIENTS: dict[str, type[Docker | Ollama | Overlaybd]] = {"docker": Docker, "ollama": Ollama, "overlaybd": Overlaybd}


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clients", nargs="*", choices=[*CLIENTS, []], help="clients to measure (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--timeline", action="store_true", help="print the requests of each download")
    parser.add_argument("--against", type=program_of, help="also measure a release, or another version's program")
    arguments = parser.parse_args()
    rounds: dict[str, dict[str, list[Load]]] = defaultdict(lambda: defaultdict(list))
    with running_world(arguments.against) as (upstream, hosts):
        for kind in arguments.clients or CLIENTS:
            client = CLIENTS[kind](upstream)
            for name in (f"{kind}-{number}" for number in range(arguments.rounds)):
                client.publish(name)
                for way, host in hosts.items():
                    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder:
                        route = Route(host, way != DIRECT, Path(folder))
                        load = measure(client.client(route, name), upstream.relay, prints=arguments.timeline)
                    rounds[client.title][way].append(load)
                    print(f"{client.title}, {way}: {load}", flush=True)
    rows = []
    for title, by_way in rounds.items():
        direct, first, second, *others = map(median, by_way.values())
        if others:
            print(f"{title}, the other version: {FIRST} {others[0]}, {SECOND} {others[1]}")
        ratios = f"{first.seconds / direct.seconds:.2f}, {second.seconds / direct.seconds:.2f}"
        rows.append((title, str(direct), str(first), str(second), ratios))
    print_table(("client", DIRECT, FIRST, SECOND, "ratios"), rows)


def seconds_of(action: Callable[[], object]) -> float:
    """Return how long an action takes."""
    began = time.monotonic()
    action()
    return time.monotonic() - began


def measure(client: AbstractContextManager[Download], relay: Relay, *, prints: bool) -> Load:
    """Start a client, and time its download. Requests count until all nodes know of the content."""
    relay.close_connections()
    with client as download:
        relay.requests.clear()
        began = time.monotonic()
        seconds = download()
        wait_for_gossip()
    for one in relay.requests if prints else ():
        times = (f"{1000 * ((at or began) - began):6.0f}" for at in (one.began_at, one.ended_at))
        print(*times, one.client, one.method, one.kind, one.reference[:13], one.range or "-", one.status)
    return Load(seconds, len(relay.requests))


@contextmanager
def running_world(other_program: Path | None) -> Iterator[tuple[Upstream, dict[str, Host]]]:
    """Run the registry and a cluster of each version within this block. Yields the clients' hosts by their way."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        net = stack.enter_context(network())
        registry = stack.enter_context(running_registry_host(folder / "registry", net.host(100)))
        relay = stack.enter_context(running_relay(registry, PLACES["hub"].distance))
        options = ["--upstream-allow", f"{registry.host.address}:*", "--log-level", "warning"]
        for name in ("docker.io", "registry.ollama.ai"):
            options += ["--registry", f"{name}={relay.url}"]

        def cluster(first_number: int, program: Path | None) -> Sequence[Host]:
            hosts = {f"node-{number}": net.host(number) for number in range(first_number, first_number + NODES)}
            (home := folder / f"cluster-{first_number}").mkdir()
            stack.enter_context(running_hosted_nodes(home, hosts, *options, program=program))
            return list(hosts.values())

        ways = {DIRECT: net.host(99), **dict(zip((FIRST, SECOND), cluster(1, None), strict=False))}
        if other_program:
            others = cluster(1 + NODES, other_program)
            ways |= {f"the other version's {FIRST}": others[0], f"the other version's {SECOND}": others[1]}
        yield Upstream(registry, relay), ways


if __name__ == "__main__":
    main()
