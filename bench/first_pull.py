"""Measures the first pull of a node without peers, which begins as soon as the node is ready.

    python -m bench.first_pull [--size 50] [--rounds 7] [--against OTHER]

The node has Serf and a name to join, as under the chart. Its first requests wait until it has searched that name's
addresses. `--against` measures another version in turn with this one.
"""

import argparse
import tempfile
import time
from pathlib import Path
from statistics import median

from bench.report import print_table
from tests.containerd.fleet import REGISTRY_NAME, REGISTRY_PORT
from tests.search.churn.cloud import running_cloud
from tests.support.client import Client, in_registry
from tests.support.forked import EXECUTABLE
from tests.support.hosted import DOOR
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of

LAYERS = 10
CASES = {"only this node": (0, 0), "and four that are starting": (4, 0), "and four lost machines": (0, 4)}
"""How many of the other listed addresses refuse connections, and how many are silent."""


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=50, help="image size in MiB")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    size = (arguments.size << 20) // LAYERS
    image = image_of([random_layer(f"bench/{number}", size) for number in range(LAYERS)], label="bench")
    programs = {"peerd": Path(EXECUTABLE)} | ({"other version": arguments.against} if arguments.against else {})
    rows = []
    for case, others in CASES.items():
        rounds = [[measure(image, program, *others) for program in programs.values()] for _ in range(arguments.rounds)]
        cells = [f"{median(one):.2f} s ({min(one):.2f} to {max(one):.2f})" for one in zip(*rounds, strict=True)]
        rows.append((case, *cells))
    print_table(("listed", *programs), rows)


def measure(image: OciImage, program: Path, refusing: int, silent: int) -> float:
    """Return the seconds of the pull."""
    with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder, running_cloud(Path(folder), program) as cloud:
        cloud.registry.publish(image, "bench/app")
        for number in range(refusing + silent):
            cloud.new_host(is_silent=number < silent)
        machine = cloud.start(cloud.new_host(), ())
        known = {str(digest): data for digest, data in image.blobs.items()}
        client = Client(machine.host, DOOR, known=known)
        places = in_registry((cloud.registry.host.address, REGISTRY_PORT), REGISTRY_NAME, "bench/app")
        machine.wait_until_ready()
        began = time.monotonic()
        client.pull(places, "1", str(image.target), set())
        seconds = time.monotonic() - began
        if client.tally.turned_to_origin:
            raise SystemExit("some of the image did not come through the node")
        return seconds


if __name__ == "__main__":
    main()
