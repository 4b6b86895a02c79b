"""Measures an image pull on a link that pods fill with their downloads.

    python -m bench.shared_link [--rounds 3] [--against OTHER]

Sixteen pods each download a file from nginx, and containerd 2 then pulls three layers, as for a kubelet. All share the
node's link. They all go directly to their servers, and then all through peerd. Each round has a new node, and each file
outlasts the pull. `--against` measures another version in turn with this one. Exits with 1 if the pull misses its goal,
or if it meets it by starving the pods.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.containerd import MIB
from bench.report import check, median_and_range, print_table
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.client import Address, Client, at_url
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of
from tests.support.waiting import wait_until

PODS = 16
FILE_BYTES = 256 * MIB
LAYERS = 3
POD_LISTENER = ("127.0.0.1", 5006)
SERVERS = "198.18.0.*"

UNMIRRORED = "direct.test"
"""Another name of the registry, for which containerd has no mirror."""

MULTIPLE_MAX = 1.25
"""How many times as long as without peerd the pull may take."""

POD_SLOWDOWN_MAX = 2.0
"""How many times as slow as without peerd the pods may be during the pull."""

RAMP_SECONDS = 2.0
"""From the first bytes of all downloads to the pull, so that their connections have reached a steady rate."""


@dataclass(frozen=True, slots=True)
class Pull:
    """One pull's duration, and the rate of all pods together meanwhile."""

    seconds: float
    pod_mbit_per_s: float


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--size", type=int, default=18, help="image size in MiB")
    parser.add_argument("--link", type=int, default=100, help="link speed of the node in Mbit/s")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    layers = [random_layer(f"bench/{number}", arguments.size * MIB // LAYERS) for number in range(LAYERS)]
    image = image_of(layers, label="bench")
    without: list[Pull] = []
    through: dict[Path | None, list[Pull]] = {program: [] for program in (None, arguments.against)}
    for _ in range(arguments.rounds):
        for program, pulls in through.items():
            direct, mirrored = measure(image, arguments.link, program)
            without.append(direct)
            pulls.append(mirrored)
            print(f"{program or 'peerd'}: {described(mirrored)}; without it: {described(direct)}", flush=True)
    if arguments.against:
        print(*row("the other version", through[arguments.against], without), sep="  ")
    rows = [row("without peerd", without, without), row("with peerd", through[None], without)]
    print_table(("", "pull duration", "ratio", "all pods meanwhile"), rows)
    ours, base = median(through[None]), median(without)
    slowdown = base.pod_mbit_per_s / ours.pod_mbit_per_s if ours.pod_mbit_per_s else float("inf")
    is_met = check("ratio of the pull", ours.seconds / base.seconds, at_most=MULTIPLE_MAX)
    is_met &= check("slowdown of the pods", slowdown, at_most=POD_SLOWDOWN_MAX)
    return 0 if is_met else 1


def measure(image: OciImage, link_mbit_per_s: int, program: Path | None) -> tuple[Pull, Pull]:
    """Pull on a new node, without peerd and then with it. In the other order, peerd could still be prefetching."""
    options = ("--hub-addr", "{}:{}".format(*POD_LISTENER), "--pod-hosts", SERVERS, "--upstream-allow", f"{SERVERS}:*")
    containerd = partial(Containerd, programs=containerd_2())
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), 1, *options, containerd=containerd, peerd=program) as fleet,
        running_blob_store(Path(folder), fleet.registry.host) as store,
    ):
        (machine,) = fleet.machines
        machine.host.limit(link_mbit_per_s, both_ways=True)
        fleet.registry.host.send_fairly()
        name = fleet.registry.publish(image, "bench/app")
        shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / UNMIRRORED)
        direct = pull_beside_pods(machine, name.replace(REGISTRY_NAME, UNMIRRORED), store, None)
        machine.containerd.remove_images()
        mirrored = pull_beside_pods(machine, name, store, POD_LISTENER)
        machine.node.wait_for_metric("peerd_pull_duration_seconds_count", 1, source="upstream")
        if machine.node.metric("peerd_registry_bypassed_bytes_total", registry=REGISTRY_NAME):
            raise SystemExit("some of the image bypassed peerd")
    return direct, mirrored


def pull_beside_pods(machine: Machine, image: str, store: BlobStore, listener: Address | None) -> Pull:
    """Pull an image while pods download through `listener`, or directly if that is None."""
    pods = [Client(machine.host, listener) for _ in range(PODS)]
    with downloading(pods, store):
        wait_until(lambda: all(map(received_by, pods)), "the first bytes of each download")
        time.sleep(RAMP_SECONDS)
        before = sum(map(received_by, pods))
        began = time.monotonic()
        pull_image(machine.containerd.socket, image)
        seconds = time.monotonic() - began
        received = sum(map(received_by, pods)) - before
    if any(pod.tally.turned_to_origin for pod in pods):
        raise SystemExit("peerd has failed a pod's download")
    return Pull(seconds, received * 8 / 1e6 / seconds)


@contextmanager
def downloading(pods: Sequence[Client], store: BlobStore) -> Iterator[None]:
    """Let each pod download a separate file throughout this block."""
    has_ended = threading.Event()

    def download(number: int) -> None:
        with (store.files / str(number)).open("wb") as file:
            file.truncate(FILE_BYTES)
        for _ in pods[number].read(at_url((store.address, store.port), f"/{number}")):
            if has_ended.is_set():
                return
        raise SystemExit("a download ended before the pull; use a smaller --size")

    with ThreadPoolExecutor(len(pods)) as threads:
        downloads = [threads.submit(download, number) for number in range(len(pods))]
        try:
            yield
        finally:
            has_ended.set()
            for one in downloads:
                one.result()


def received_by(pod: Client) -> int:
    """Return how many bytes a pod has received so far."""
    return pod.tally.from_node + pod.tally.from_origin


def median(pulls: Sequence[Pull]) -> Pull:
    """Return the median of each figure."""
    return Pull(statistics.median(one.seconds for one in pulls), statistics.median(one.pod_mbit_per_s for one in pulls))


def described(pull: Pull) -> str:
    """Format the result of one round."""
    return f"{pull.seconds:.1f} s beside {pull.pod_mbit_per_s:.0f} Mbit/s"


def row(name: str, pulls: Sequence[Pull], without: Sequence[Pull]) -> tuple[str, ...]:
    """Return a row of the table."""
    ratio = median(pulls).seconds / median(without).seconds
    return (
        name,
        median_and_range([one.seconds for one in pulls], decimals=2),
        f"{ratio:.2f}",
        f"{median(pulls).pod_mbit_per_s:.0f} Mbit/s",
    )


if __name__ == "__main__":
    sys.exit(main())
