"""Measures one node against a registry that limits each connection, as those of clouds do.

Each connection carries 80 Mbit/s, and each response begins after 40 ms. The image has 256 MiB in eight layers, of which
one has 60 %. The client reads like containerd, but does not unpack. `--against OTHER` measures another version in turn
with this one. Exits with 1 if the node misses its goals.
"""

import argparse
import itertools
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench.containerd import new_image
from bench.flashcrowd import MIB, REGISTRY_NAME, Published, World, crowd, pull, running_cluster, running_world
from bench.report import check, print_table
from tests.containerd.fleet import REGISTRY_PORT
from tests.containerd.network import Host
from tests.support.client import Client, in_registry
from tests.support.releases import program_of

PORT = 5080
BYTES_PER_S, DELAY_SECONDS = 10_000_000, 0.04
LARGE_BYTES, OTHER_LAYERS = 256 * MIB * 6 // 10, 7
LAYER_SIZES = [LARGE_BYTES, *[(256 * MIB - LARGE_BYTES) // OTHER_LAYERS] * OTHER_LAYERS]
LINK_MBIT_PER_S = 1000
REQUESTS_MAX = 30
_SO_MAX_PACING_RATE = 47


@dataclass(frozen=True)
class Case:
    """With `slow_every`, one of this many connections has a tenth of the speed."""

    name: str
    slow_every: int | None
    ratio_max: float


CASES = [Case("all connections alike", None, 0.4), Case("every fourth has a tenth of the speed", 4, 0.6)]


class Cloud:
    """A relay in front of the registry on `host`. `requests` has the head of each request."""

    def __init__(self, host: Host) -> None:
        self.slow_every: int | None = None
        self.requests: list[bytes] = []
        self._host = host

    @contextmanager
    def running(self) -> Iterator[None]:
        """Accept connections during this block."""
        with self._host.inside(partial(socket.create_server, (self._host.address, PORT))) as listener:
            threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
            yield
            listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            for number in itertools.count(1):
                client, _ = listener.accept()
                is_slow = self.slow_every is not None and number % self.slow_every == 0
                client.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, BYTES_PER_S // (10 if is_slow else 1))
                registry = self._host.inside(partial(socket.create_connection, (self._host.address, REGISTRY_PORT)))
                for source, target in ((client, registry), (registry, client)):
                    threading.Thread(target=self._copy, args=(source, target, source is client), daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket, has_requests: bool) -> None:
        with source, suppress(OSError):
            while data := source.recv(MIB):
                if has_requests:
                    self.requests.append(data)
                    time.sleep(DELAY_SECONDS)
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    rows, is_met = [], True
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        world = stack.enter_context(running_world(folder, 1, LINK_MBIT_PER_S, None))
        cloud, image = Cloud(world.upstream), publish(world)
        stack.enter_context(cloud.running())
        direct, _ = measure(world, cloud, image, [])
        for case in CASES:
            cloud.slow_every, results = case.slow_every, []
            for _, program in itertools.product(range(arguments.rounds), dict.fromkeys([None, arguments.against])):
                with (
                    tempfile.TemporaryDirectory(dir=folder) as name,
                    running_cluster(Path(name) / "nodes", world, program, port=PORT) as pids,
                ):
                    seconds, requests = measure(world, cloud, image, pids)
                print(f"{case.name}, {program or 'peerd'}: {seconds:.1f} s, {requests} requests", flush=True)
                results += [] if program else [(seconds, requests)]
            seconds, requests = statistics.median_high(results)
            rows.append((case.name, f"{seconds:.1f} s", f"{seconds / direct:.2f}", str(requests)))
            is_met &= check("time relative to no mirror", seconds / direct, at_most=case.ratio_max)
            is_met &= check("requests for the large layer", requests, at_most=REQUESTS_MAX)
    without = ("without peerd, all connections alike", f"{direct:.1f} s", "1.00", "1")
    print_table(("registry", "time", "ratio", "requests for the large layer"), [without, *rows])
    return 0 if is_met else 1


def publish(world: World) -> Published:
    """Publish the image."""
    image = new_image(LAYER_SIZES)
    world.registry.publish(image, "bench/cloud", "1")
    return Published("bench/cloud", image)


def measure(world: World, cloud: Cloud, image: Published, nodes: list[int]) -> tuple[float, int]:
    """Return the time of a pull through the relay, and the number of requests for the large layer."""
    place_of = in_registry((world.upstream.address, PORT), REGISTRY_NAME, image.repository)

    def do(client: Client) -> None:
        client.pull(place_of, "1", str(image.image.target), set())

    cloud.requests.clear()
    seconds = crowd(world, replace(pull(world, image), do=do), nodes, world.hosts).slowest
    large = max(image.image.blobs, key=lambda digest: len(image.image.blobs[digest]))
    return seconds, sum(large.hex.encode() in request for request in cloud.requests)


if __name__ == "__main__":
    sys.exit(main())
