"""One wrong byte in a layer costs a kubelet at most one attempt, and no other client gets all of that layer."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.folders import flip
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.oci import build_image
from tests.support.seeds import sized

pytestmark = pytest.mark.system

PARALLEL = "max_concurrent_downloads = 4\nconcurrent_layer_fetch_buffer = 1048576"
LAYER_BYTES = sized(5 << 19, soak=4 << 20)
"""More than two runs, and more than two ranges of `PARALLEL`."""

RELEASES = {"1.6": (containerd_1, ""), "2": (containerd_2, ""), "2, parallel ranges": (containerd_2, PARALLEL)}


@pytest.fixture(scope="module", params=RELEASES)
def fleet(request: pytest.FixtureRequest, new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    programs, images = RELEASES[request.param]
    containerd = partial(Containerd, programs=programs(), images=images)
    with running_fleet(new_folder(), 2, "--chunk-size", "256KiB", containerd=containerd) as fleet:
        yield fleet


def attempt(machine: Machine, name: str) -> bool:
    with suppress(grpc.RpcError):
        return bool(pull_image(machine.containerd.socket, name))
    # containerd collects what the pull has left before a kubelet's next attempt, ten seconds later.
    machine.containerd.ctr("leases", "create", "--id", "collect")
    machine.containerd.ctr("leases", "delete", "--sync", "collect")
    return False


@pytest.mark.parametrize("where", ["upstream", "peer", "cache"])
def test_second_attempt_succeeds(fleet: Fleet, where: str) -> None:
    (a, b), image = fleet.machines, build_image(seed=where, layers=1, layer_size=LAYER_BYTES)
    name, layer = fleet.registry.publish(image, where), image.layers[0]
    target = f"/v2/{where}/blobs/{layer}?ns={REGISTRY_NAME}"
    if where == "cache":
        assert b.node.ask(target).correct
        flip(b.cached_file(layer))
    else:
        flip(stored := next(fleet.registry.storage.rglob(f"{layer.hex}/data")))
        assert not attempt(a if where == "peer" else b, name)
        flip(stored)
    fleet.wait_until_advertised()
    assert (where == "peer" and attempt(b, name)) or attempt(b, name)
    assert str(layer) in b.containerd.blobs()
    for machine in fleet.machines:
        response = machine.node.ask(target)
        assert response.body == image.blobs[layer] or len(response.body) < len(image.blobs[layer])


def test_client_with_only_the_name_of_containerd_does_not_get_a_wrong_layer(fleet: Fleet) -> None:
    """containerd's Go library sends its `User-Agent` for any program, but only the content store verifies."""
    image = build_image(seed="library", layers=1, layer_size=LAYER_BYTES)
    fleet.registry.publish(image, "library")
    layer = image.layers[0]
    flip(next(fleet.registry.storage.rglob(f"{layer.hex}/data")))
    target = f"/v2/library/blobs/{layer}?ns={REGISTRY_NAME}"
    response = fleet.machines[0].node.ask(target, headers={"User-Agent": "containerd/2.1.0"})
    assert len(response.body) < len(image.blobs[layer])
