"""The list of a node includes the images in containerd's store."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.containerd.fleet import Machine, running_fleet
from tests.support.oci import build_image

pytestmark = pytest.mark.system


def lists(machine: Machine, expected: set[tuple[str | None, int]]) -> bool:
    """Whether the node lists exactly these complete images, by name and size."""
    items = json.loads(machine.node.ask("/api/v1/items").body)["items"]
    is_complete = all(one["kind"] == "image" and one["complete_nodes"] for one in items)
    return is_complete and {(one["name"], one["size_bytes"]) for one in items} == expected


def test_images_of_containerd(new_folder: Callable[[], Path]) -> None:
    """containerd may have needed a credential for what it pulled directly, so by default that has no name."""
    images = [
        build_image(seed=seed, layers=2, layer_size=size) for seed, size in (("mirrored", 1000), ("direct", 9000))
    ]
    with running_fleet(new_folder(), 2, by_api={"b"}, own={"b": ["--consent", "cluster"]}) as fleet:
        mirrored, direct = (fleet.registry.publish(image, f"team/{place}") for place, image in enumerate(images))
        sizes = [sum(map(len, image.blobs.values())) for image in images]
        for machine, shown in zip(fleet.machines, (None, direct), strict=True):
            machine.pull(mirrored)
            machine.pull(direct, mirrored=False)
            is_listed = partial(lists, machine, {(mirrored, sizes[0]), (shown, sizes[1])})
            machine.node.program.wait_until(is_listed, "listing both images")
        for machine in fleet.machines:
            machine.forget()
            machine.node.program.wait_until(partial(lists, machine, set()), "listing nothing")
