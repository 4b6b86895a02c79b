"""A kept image with real containerd, which has its own copy, deletes it, and pulls a tag that the registry has lost."""

import shutil
from pathlib import Path

import pytest

from tests.containerd.fleet import running_fleet
from tests.keep.lists import QUICK, goals, write_list
from tests.support.nodes import PATIENT
from tests.support.oci import build_image

pytestmark = pytest.mark.system


def test_image_outlives_containerds_copy_and_the_registry(tmp_path: Path) -> None:
    image, config = build_image(seed="kept", layers=2, layer_size=100_000), tmp_path / "peerd.yaml"
    options = *write_list(config, []), *QUICK, *PATIENT
    with running_fleet(tmp_path, 2, *options, own={"a": ["--node-label", "seed=yes"]}) as fleet:
        seed, other = fleet.machines
        name = fleet.registry.publish(image, "vendor/app")
        seed.pull(name, mirrored=False)
        write_list(config, [{"image": name, "node-selector": {"seed": "yes"}}])
        other.node.program.wait_until(lambda: goals(other.node).get(name, {}).get("ready_nodes") == 1, "kept")
        shutil.rmtree(tmp_path / "registry/data/docker/registry/v2/repositories")
        other.node.program.wait_until(lambda: goals(other.node)[name]["only_in_cluster"], "noticing the deletion")

        for machine in (seed, other):
            seed.containerd.remove_images()
            machine.pull(name)
            assert machine.has(image)
        seed.node.wait_for_metric("peerd_kept_bytes", sum(map(len, image.blobs.values())))
