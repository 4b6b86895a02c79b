"""Pulls by tag like a kubelet, from another node, while the registry is stopped."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.entrances import ENTRANCES, Site, old_tags, pull_all, running_site
from tests.containerd.fleet import REGISTRY_NAME, Fleet, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, containerd_1, containerd_2, with_releases
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, build_image
from tests.support.seeds import sized

# In the short form, test_fresh_tags.py pulls through these entrances with the other release.
pytestmark = [pytest.mark.system, with_releases(containerd_2, *sized([], soak=[containerd_1]))]

IMPORTED = f"{REGISTRY_NAME}/imported:1"


@pytest.fixture(scope="module")
def site(programs: Programs, new_folder: Callable[[], Path]) -> Iterator[Site]:
    with running_site(new_folder(), programs, *PATIENT) as site:
        site.fleet.machines[1].host.limit_connection_attempts(2)  # For each of four dead addresses.
        yield site


def test_pull_by_tag_from_another_node_while_the_registry_is_stopped(site: Site) -> None:
    first, second = site.fleet.machines
    images = {one: site.push(one, "before the outage") for one in ENTRANCES.values() if not one.delay_seconds}
    # peerd cannot find out whether the images of a registry that it never reaches are public.
    unknown = [one for one in images if one.is_proxied]
    public = {one: str(image.config) for one, image in images.items() if one not in unknown}
    pull_all(first, images)
    site.fleet.wait_until_advertised()
    site.relays.stop()
    try:
        with site.fleet.registry.program.stopped():
            assert pull_all(second, public) == public
            targets = [f"/v2/app{one.port}/manifests/{images[one].target}?ns={one.name}" for one in unknown]
            assert [second.node.ask(target).status for target in targets] == [404] * len(unknown)
    finally:
        site.relays.start()
    assert old_tags(second) >= len(public)
    assert second.node.program.log.read_text().count("serving the last known version") == old_tags(second)


def import_on_first(fleet: Fleet, folder: Path) -> OciImage:
    """Import an image as IMPORTED, and wait until the other node can know that."""
    first, image = fleet.machines[0], build_image(seed="imported", layers=2, layer_size=20_000)
    first.containerd.import_image(image.save(folder / "image.tar", IMPORTED))
    first.node.program.wait_until(lambda: any(one["key"] == str(image.target) for one in first.contents()), "sharing")
    fleet.wait_until_advertised()
    return image


def test_import_stays_on_its_node_and_the_error_names_the_option(site: Site, tmp_path: Path) -> None:
    second, image = site.fleet.machines[1], import_on_first(site.fleet, tmp_path)
    with site.fleet.registry.program.stopped():
        assert second.node.ask(f"/v2/imported/blobs/{image.layers[0]}?ns={REGISTRY_NAME}").status == 404
        with pytest.raises(grpc.RpcError, match="--air-gapped"):
            pull_image(second.containerd.socket, IMPORTED)


def test_import_in_an_air_gap_is_pulled_by_tag_under_its_own_name_only(
    programs: Programs, new_folder: Callable[[], Path], tmp_path: Path
) -> None:
    containerd = partial(Containerd, programs=programs)
    with running_fleet(new_folder(), 2, "--air-gapped", *PATIENT, containerd=containerd) as fleet:
        image = import_on_first(fleet, tmp_path)
        fleet.registry.program.end()
        for name in (
            f"other/blobs/{image.layers[0]}?ns={REGISTRY_NAME}",
            f"imported/blobs/{image.layers[0]}?ns=containerd",
        ):
            assert [machine.node.ask(f"/v2/{name}").status for machine in fleet.machines] == [404, 404]
        assert pull_image(fleet.machines[1].containerd.socket, IMPORTED) == str(image.config)
