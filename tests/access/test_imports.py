"""A name that a user has given to an image in one containerd does not replace the registry's in an outage."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, build_image

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    with running_fleet(new_folder(), 2, *PATIENT) as fleet:
        yield fleet


def small_image(seed: str) -> OciImage:
    return build_image(seed=seed, layers=1, layer_size=1000)


def wait_until_shared(machine: Machine, image: OciImage) -> None:
    def is_shared() -> bool:
        return any(one["key"] == str(image.target) for one in machine.contents())

    machine.node.program.wait_until(is_shared, "sharing the image")


@pytest.mark.parametrize("how", ["imported", "retagged"])
def test_registrys_image_outranks_a_later_name_in_containerd(fleet: Fleet, tmp_path: Path, how: str) -> None:
    running, odd = fleet.machines
    released, debug, marker = (small_image(f"{how} {one}") for one in ("release", "debug", "marker"))
    running.fetch(name := fleet.registry.publish(released, how))
    if how == "imported":
        odd.containerd.import_image(debug.save(tmp_path / "debug.tar", name))
    else:
        odd.fetch(debug_name := fleet.registry.publish(debug, how, "debug"))
        odd.containerd.ctr("images", "tag", debug_name, name)
    # Once the node shares a later image, it has seen the name too.
    odd.containerd.import_image(marker.save(tmp_path / "marker.tar", f"{REGISTRY_NAME}/marker:{how}"))
    wait_until_shared(odd, marker)
    fleet.wait_until_advertised()

    with fleet.registry.program.stopped():
        replies = [one.node.ask(f"/v2/{how}/manifests/1?ns={REGISTRY_NAME}") for one in fleet.machines]

    assert [one.headers.get("docker-content-digest") for one in replies] == [str(released.target)] * 2
