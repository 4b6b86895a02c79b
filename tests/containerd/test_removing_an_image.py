"""The steps of docs/emergencies.md remove a layer from all nodes, also where containerd discards layers."""

import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_2
from tests.support.commands import completed
from tests.support.forked import EXECUTABLE
from tests.support.oci import OciImage, build_image

pytestmark = pytest.mark.system

MIB = 1 << 20


def purge(machine: Machine, target: str) -> subprocess.CompletedProcess[str]:
    key = machine.cache_dir.parents[1] / "certs" / f"{machine.node.name}.key"
    return completed(machine.host.command("env", f"PEERD_TLS_KEY={key}", EXECUTABLE, "purge", "--all-nodes", target))


def cached_layers(machine: Machine, image: OciImage) -> set[str]:
    return {str(layer) for layer in image.layers} & {str(content["key"]) for content in machine.contents()}


def test_image_and_layer_are_purged_from_all_nodes(tmp_path: Path) -> None:
    containerd = partial(Containerd, programs=containerd_2(), images="discard_unpacked_layers = true")
    leaked, missed = (build_image(seed=seed, layers=1, layer_size=2 * MIB) for seed in ("leaked", "missed"))
    with running_fleet(tmp_path, 2, containerd=containerd) as fleet:
        for tag, image in (("leaked", leaked), ("missed", missed)):
            name = fleet.registry.publish(image, "team/app", tag)
            for machine in fleet.machines:
                pull_image(machine.containerd.socket, name)
                wait_until_only_cached(machine, image)
        first = fleet.machines[0]
        repository = name.rpartition(":")[0]

        assert purge(first, f"{repository}@{leaked.target}").returncode == 0
        for machine in fleet.machines:
            assert not cached_layers(machine, leaked)
            machine.containerd.remove_images()
            assert cached_layers(machine, missed)

        # No node has a manifest any more.
        assert purge(first, str(missed.layers[0])).returncode == 0
        assert not any(cached_layers(machine, missed) for machine in fleet.machines)
        assert purge(first, str(leaked.layers[0])).returncode == 1


def wait_until_only_cached(machine: Machine, image: OciImage) -> None:
    layers = {str(layer) for layer in image.layers}
    machine.node.program.wait_until(
        lambda: not layers & machine.containerd.blobs() and cached_layers(machine, image) == layers,
        "with the only copy of the layers",
    )
