"""Measures one node against a registry that limits each connection, as those of clouds do.

    python -m bench.cloud [--rounds 3] [--spegel PATH] [--against OTHER]

Each connection carries 80 Mbit/s, and each response begins after 40 ms. containerd 2 pulls and unpacks 256 MiB in eight
layers, of which one has 60 %. Only peerd is also measured with some slow connections, because a pull without it would
then take minutes. Exits with 1 if a goal is missed.
"""

import itertools
import socket
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from bench.comparison import FIRST, NO_MIRROR, PEERD, Comparison, parser_for
from bench.containerd import MIB, new_image
from bench.mirrors import Cluster, Pull, with_peerd
from bench.report import check
from tests.containerd.fleet import REGISTRY_PORT
from tests.containerd.network import Host

PORT = 5080
BYTES_PER_S, DELAY_SECONDS = 10_000_000, 0.04
LARGE_BYTES, OTHER_LAYERS = 256 * MIB * 6 // 10, 7
LAYER_SIZES = [LARGE_BYTES, *[(256 * MIB - LARGE_BYTES) // OTHER_LAYERS] * OTHER_LAYERS]
LINK_MBIT_PER_S = 1000
REQUESTS_MAX = 30
MULTIPLE_MAX, UNEVEN_MULTIPLE_MAX = 0.4, 0.6
"""How many times as long as without a mirror a pull may take: with equal connections, and with some slow ones."""

SLOW_EVERY = 4
_SO_MAX_PACING_RATE = 47


class Cloud:
    """A relay in front of the registry on `host`. `requests` has the head of each request.

    With `slow_every`, one of this many connections has a tenth of the speed.
    """

    def __init__(self, host: Host, slow_every: int | None) -> None:
        self._slow_every = slow_every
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
                is_slow = self._slow_every is not None and number % self._slow_every == 0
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
    arguments = parser_for(__doc__, rounds=3).parse_args()
    image = new_image(LAYER_SIZES)
    large = max(image.blobs, key=lambda digest: len(image.blobs[digest]))
    requests: dict[int | None, list[float]] = {None: [], SLOW_EVERY: []}

    def pull(cluster: Cluster, mirror: str, slow_every: int | None = None) -> Iterator[tuple[str, Pull]]:
        cluster.limit(LINK_MBIT_PER_S, None)
        cloud = Cloud(cluster.registry.host, slow_every)
        with cloud.running():
            yield FIRST, cluster.pull(image, cluster.machines[:1])
        if mirror == PEERD:
            requests[slow_every].append(sum(large.hex.encode() in request for request in cloud.requests))

    comparison = Comparison(arguments)
    comparison.measure(pull, registry_port=PORT)
    uneven: list[float] = []
    for _ in range(arguments.rounds):
        with with_peerd(2, PORT) as cluster:
            uneven += (one.seconds for _, one in pull(cluster, PEERD, SLOW_EVERY))
    uneven_ratio = statistics.median(uneven) / comparison.median(FIRST, NO_MIRROR).seconds
    most_requests = max(statistics.median(counts) for counts in requests.values())
    goals = [
        comparison.report(),
        check("ratio", comparison.ratio(FIRST), at_most=MULTIPLE_MAX),
        check("ratio with slow connections", uneven_ratio, at_most=UNEVEN_MULTIPLE_MAX),
        check("requests for the large layer", most_requests, at_most=REQUESTS_MAX),
    ]
    return 0 if all(goals) else 1


if __name__ == "__main__":
    sys.exit(main())
