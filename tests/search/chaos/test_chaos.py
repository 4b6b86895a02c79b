"""Nodes serve pulls and reads while nodes and upstream fail and one node lies: all get the right bytes.

Clients fall back to the origin as containerd does (`tests/support/client.py`). If the origin is down too, they retry
the pull, as the kubelet does. This is allowed only during a real outage of upstream.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from app.content.byte_range import ByteRange
from tests.containerd.fleet import REGISTRY_PORT, HostedNode, RegistryHost, running_registry_host
from tests.containerd.network import network
from tests.search.chaos.faults import Faults
from tests.search.chaos.liar import Lie, lying
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.client import Client, OriginAway, Place, Tally, at_url, in_registry
from tests.support.hosted import DOOR, PEER_PORT, running_hosted_nodes
from tests.support.made import content, write
from tests.support.nodes import wait_until_agreed
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures

pytestmark = [pytest.mark.search, pytest.mark.stress]

PULLS = sized(4, soak=100)
READS = sized(40, soak=1000)
"""Reads of ranges."""

NAMES = sized("abcd", soak="abcdefgh")
LIAR = NAMES[-1]
LINK_MBIT_PER_S = 100
CLIENTS_AT_ONCE = sized(4, soak=12)

IMAGES = sized(2, soak=8)
LAYER_BYTES = sized(1, soak=3) << 20
FILES = sized(4, soak=6)
FILE_BYTES = (sized(3, soak=8) << 20) + 321
PART_BYTES_MAX = 600_000
CACHE = sized("8MiB", soak="40MiB")
"""Less than half of the content, so that nodes must evict and download it again."""

HANG_SECONDS = 180.0
"""A request may meet several silent peers in turn. On a busy machine, a node waits up to 20 s for each."""

ATTEMPTS_MAX = 60
"""Maximum number of attempts, one per second."""


@dataclass(frozen=True)
class Environment:
    """The cluster and its upstream servers."""

    nodes: dict[str, HostedNode]
    registry: RegistryHost
    blob_store: BlobStore
    folder: Path
    images: dict[str, OciImage]

    @property
    def files(self) -> dict[str, bytes]:
        return {f"/file-{number}": content(f"chaos file {number}", FILE_BYTES + number) for number in range(FILES)}


@pytest.fixture(scope="module")
def environment(new_folder: Callable[[], Path]) -> Iterator[Environment]:
    folder = new_folder()
    all_seeds = ["base", "left", "right", *map(str, range(IMAGES))]
    layers = {seed: random_layer(f"chaos {seed}", LAYER_BYTES) for seed in all_seeds}
    with ExitStack() as stack:
        net = stack.enter_context(network())
        upstream = net.host(100)
        hosts = {name: net.host(number) for number, name in enumerate(NAMES, start=1)}
        for host in (upstream, *hosts.values()):
            host.limit(LINK_MBIT_PER_S, both_ways=True)
        registry = stack.enter_context(running_registry_host(folder / "registry", upstream))
        (folder / "store").mkdir()
        blob_store = stack.enter_context(running_blob_store(folder / "store", upstream))
        images = {}
        for number in range(IMAGES):
            seeds = ["base", "left" if number % 2 else "right", str(number)]
            images[f"team/chaos-{number}"] = image_of([layers[seed] for seed in seeds], label=f"chaos {number}")
        for repository, image in images.items():
            registry.publish(image, repository)
        for number in range(FILES):
            write(blob_store.files / f"file-{number}", f"chaos file {number}", FILE_BYTES + number)
        nodes = stack.enter_context(
            running_hosted_nodes(
                folder,
                hosts,
                *("--registry", f"registry.test={registry.url}"),
                *("--upstream-allow", f"{upstream.address}:*"),
                *("--chunk-size", "512KiB", "--cache-size", CACHE),
                own={LIAR: ("--peer-addr", f"127.0.0.1:{PEER_PORT}")},
            )
        )
        yield Environment(nodes, registry, blob_store, folder, images)


class Work:
    """Random pulls and reads."""

    def __init__(self, environment: Environment, faults: Faults, tally: Tally) -> None:
        self._environment = environment
        self._faults = faults
        self._files = environment.files
        self._clients = {
            name: Client(node.machine, DOOR, tally, head_seconds=HANG_SECONDS, body_seconds=HANG_SECONDS)
            for name, node in environment.nodes.items()
        }
        self._lock = threading.Lock()
        self.retries = 0

    def jobs(self, rng: random.Random) -> list[Callable[[], None]]:
        """All pulls and reads, in random order."""
        jobs = [self._pull(rng.choice(NAMES), rng.choice(sorted(self._environment.images))) for _ in range(PULLS)]
        jobs += [self.random_read(rng) for _ in range(READS)]
        rng.shuffle(jobs)
        return jobs

    def random_read(self, rng: random.Random) -> Callable[[], None]:
        """Read a random range through a random node."""
        start = rng.randrange(FILE_BYTES - 1)
        length = rng.randint(1, min(PART_BYTES_MAX, FILE_BYTES - start))
        return self._read(rng.choice(NAMES), rng.choice([*sorted(self._files), None]), start, length, rng)

    def _pull(self, node: str, repository: str) -> Callable[[], None]:
        image = self._environment.images[repository]
        place_of = in_registry((self._environment.registry.host.address, REGISTRY_PORT), "registry.test", repository)
        held: set[str] = set()

        def pull() -> None:
            self._retry_during_outages(lambda: self._clients[node].pull(place_of, "1", str(image.target), held))
            assert held == {str(digest) for digest in image.digests}

        return pull

    def _read(self, node: str, path: str | None, start: int, length: int, rng: random.Random) -> Callable[[], None]:
        """Read a range of a file, or of a layer, as lazy snapshotters do."""
        store = self._environment.blob_store
        if path is not None:
            place, data = at_url((store.address, store.port), path), self._files[path]
        else:
            place, data = self._layer(rng)
            start %= len(data) - PART_BYTES_MAX
        span = ByteRange(start, start + length)

        def read() -> None:
            received = bytearray()

            def attempt() -> None:
                received[:] = b"".join(self._clients[node].read(place, span))

            self._retry_during_outages(attempt)
            assert received == data[start : start + length], f"wrong bytes: {place.at_node} {span}"

        return read

    def read_whole(self, node: str, path: str) -> None:
        """Read a whole file now."""
        self._read(node, path, 0, len(self._files[path]), random.Random(SEED))()

    def _layer(self, rng: random.Random) -> tuple[Place, bytes]:
        repository = rng.choice(sorted(self._environment.images))
        image = self._environment.images[repository]
        layer = rng.choice(image.layers)
        origin = (self._environment.registry.host.address, REGISTRY_PORT)
        return in_registry(origin, "registry.test", repository)(f"blobs/{layer}"), image.blobs[layer]

    def _retry_during_outages(self, attempt: Callable[[], None]) -> None:
        """Retry every second while upstream is down."""
        for _ in range(ATTEMPTS_MAX):
            started = time.monotonic()
            try:
                attempt()
            except OriginAway:
                if not self._faults.had_outage(started):
                    raise
                with self._lock:
                    self.retries += 1
                time.sleep(1.0)
            else:
                return
        pytest.fail(f"failed {ATTEMPTS_MAX} times")


def provoke_wrong_bytes(environment: Environment, work: Work, lie_counts: Mapping[Lie, int]) -> None:
    """Let nodes read files that only the liar has, until one asks it. A short run might not do that by chance."""
    for path in environment.files:
        work.read_whole(LIAR, path)
        wait_until_agreed(list(environment.nodes.values()))
        for name in NAMES:
            work.read_whole(name, path)
            if lie_counts[Lie.WRONG_BYTES]:
                return


@pytest.mark.timeout(3000)
def test_no_request_fails_and_all_data_is_correct(environment: Environment, figures: Figures) -> None:
    servers = [environment.registry.program, environment.blob_store.program]
    faults = Faults([node.program for node in environment.nodes.values()], servers, environment.registry.host, SEED)
    tally = Tally()
    work = Work(environment, faults, tally)
    started = time.monotonic()
    with (
        lying(environment.nodes[LIAR].machine, LIAR, environment.folder / "certs", random.Random(SEED)) as lie_counts,
        ExitStack() as stack,
        ThreadPoolExecutor(CLIENTS_AT_ONCE) as threads,
    ):
        provoke_wrong_bytes(environment, work, lie_counts)
        stack.enter_context(faults.running())
        rng = random.Random(SEED)
        futures = [threads.submit(job) for job in work.jobs(rng)]
        wait(futures)
        while not faults.are_complete:  # A fast run may end before each kind of fault has occurred.
            futures += [threads.submit(work.random_read(rng)) for _ in range(CLIENTS_AT_ONCE)]
            wait(futures)
        failures = [error for one in futures if (error := one.exception()) is not None]
    lies = {lie.value: count for lie, count in lie_counts.items() if lie is not Lie.TRUE}
    figures(
        f"Chaos: {PULLS} pulls and {READS} reads of ranges (PEERD_TEST_SEED={SEED})",
        {
            "seconds": f"{time.monotonic() - started:.0f}",
            "failed": len(failures),
            "MiB by nodes": tally.from_node >> 20,
            "by origins": tally.from_origin >> 20,
            "resumed": tally.gone_on,
            "fell back to the origin": tally.turned_to_origin,
            "retried": work.retries,
            "longest wait": f"{tally.longest_wait_seconds:.1f} s",
        },
    )
    figures("Faults", {**faults.counts, "lies": sum(lies.values())})
    figures("Lies", lies)
    assert not failures, f"{len(failures)} failed; the first: {failures[0]!r}"
    assert lie_counts[Lie.WRONG_BYTES], "no node has asked the liar for a range"
