"""The time, memory and requests of a drill in a large cluster. `--capture no` prints them."""

import json
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.access.world import Image, basic
from tests.drill.cluster import Cluster, name, running_cluster
from tests.drill.kubectl import Object, node, owned, pod, secret
from tests.support import made
from tests.support.commands import output_of
from tests.support.forked import EXECUTABLE
from tests.support.nodes import Node, wait_until_agreed
from tests.support.oci import CONFIG, LAYER, Part, by_path, descriptor, document

pytestmark = [pytest.mark.system, pytest.mark.stress, pytest.mark.timeout(1800)]

REPLICAS, TEAMS, BLOBS = 10, 20, 6
MEMORY_LIMIT_MIB = 1024
"""That of the chart, for the node and the command together."""

PEAK_KIB = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""Runs a command, and prints its peak memory. A child of the tests' own process would count that process's memory."""

ENVIRONMENT = [{"name": f"VARIABLE_{number}", "value": "x" * 30} for number in range(50)]
"""Gives a pod the usual size."""


@dataclass(frozen=True)
class LayeredImage(Image):
    """An image with a configuration, two layers of its own and three common ones."""

    blobs: tuple[bytes, ...]

    @classmethod
    def numbered(cls, number: int) -> LayeredImage:
        config, *layers = blobs = [made.content(f"{part} {number * (part % 2)}", 2000) for part in range(1, BLOBS + 1)]
        manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, one) for one in layers])
        return cls(manifest, config, tuple(blobs))

    @property
    def parts(self) -> dict[str, Part]:
        return super().parts | by_path(*(Part(LAYER, one) for one in self.blobs))


def objects(cluster: Cluster, pods: int) -> Iterator[Object]:
    """Each workload has a private image of its own, and the pull secret of its team."""
    yield node()
    for team in range(TEAMS):
        yield secret(f"team-{team}", "reg.test", basic(f"team-{team}"))
    for number in range(pods // REPLICAS):
        team, repository, image = f"team-{number % TEAMS}", f"app{number}", LayeredImage.numbered(number)
        cluster.registry.push(repository, image)
        cluster.registry.rights.setdefault(basic(team), set()).add(repository)
        for replica in range(REPLICAS):
            one = pod(f"{repository}-{replica}", name(repository), team, runs=made.digest_of(image.manifest))
            one["spec"]["containers"][0]["env"] = ENVIRONMENT
            yield owned(one, "StatefulSet", repository)


def peak_mib(peer: Node) -> float:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{peer.program.pid}/status").read_text())[1]) / 1024


def measured_requests(cluster: Cluster, given: Path, peer: Node, *options: str) -> int:
    """Run a drill in which all workloads must be safe, and return how many requests the registry has got."""
    wait_until_agreed([cluster.worker, cluster.drilling, cluster.new])
    key = f"PEERD_TLS_KEY={cluster.folder}/certs/{peer.name}.key"
    before, began = cluster.requests(), time.monotonic()
    command = ["env", key, EXECUTABLE, "drill", "--node", peer.netloc, *options]
    with given.open() as file:
        command_mib = int(output_of([sys.executable, "-c", PEAK_KIB, *command], stdin=file).split()[-1]) / 1024
    seconds, requests = time.monotonic() - began, cluster.requests() - before
    print(
        f"{options}: {seconds:.0f} s, {requests} requests, command {command_mib:.0f} MiB, node {peak_mib(peer):.0f} MiB"
    )
    assert command_mib + peak_mib(peer) < MEMORY_LIMIT_MIB / 2
    return requests


@pytest.mark.parametrize("pods", [1000, 10_000])
def test_large_cluster(tmp_path: Path, pods: int) -> None:
    with running_cluster(tmp_path) as cluster:
        with (given := tmp_path / "objects.json").open("w") as file:
            json.dump({"items": list(objects(cluster, pods))}, file, indent=4)
        print(
            f"{pods} pods in {given.stat().st_size >> 20} MiB; the idle node has {peak_mib(cluster.drilling):.0f} MiB"
        )
        images = pods // REPLICAS
        assert measured_requests(cluster, given, cluster.worker, "--fetch") <= (10 + 2 * BLOBS) * images
        assert measured_requests(cluster, given, cluster.drilling) <= 3 * images
