"""In an outage, a layer that containerd has skipped is served in exactly those repositories that really have it."""

from functools import partial
from pathlib import Path

import pytest

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, with_each_release
from tests.support.nodes import PATIENT
from tests.support.oci import image_of, random_layer
from tests.support.registry import AUTHORIZATION, PASSWORD, USER

pytestmark = [pytest.mark.system, with_each_release]

BASE = random_layer("base", 10_000)


def gets(machine: Machine, repository: str, layer: Digest) -> bool:
    target = f"/v2/{repository}/blobs/{layer}?ns={REGISTRY_NAME}"
    return machine.node.ask(target, headers={"Authorization": AUTHORIZATION}).status == 200


@pytest.mark.parametrize("discards", ["false", "true"], ids=["keeps layers", "discards layers"])
def test_shared_base_is_served_but_no_layer_that_a_manifest_only_claims(
    tmp_path: Path, programs: Programs, discards: str
) -> None:
    api, web = (image_of([BASE, random_layer(name, 10_000)], label=name) for name in ("api", "web"))
    base, secret = api.layers
    # Its configuration names the base, so containerd does not notice that the repository lacks the layer.
    forged = image_of([BASE], label="forged", compressed=[api.blobs[secret]])
    del forged.blobs[secret]
    containerd = partial(Containerd, programs=programs, images=f"discard_unpacked_layers = {discards}")
    options = ("--consent-ttl", "0", "--mirror-timeout", "25s", *PATIENT)
    with running_fleet(tmp_path, 2, *options, with_password=True, containerd=containerd) as fleet:
        first, new = fleet.machines
        for repository, image in (("red/api", api), ("red/web", web), ("blue/app", forged)):
            pull_image(first.containerd.socket, fleet.registry.publish(image, repository), USER, PASSWORD)

        def requests_for(path: str) -> int:
            return sum(path in line.target and line.status != 401 for line in fleet.registry.log())

        skipped = [f"/red/web/blobs/{base}", f"/blue/app/blobs/{secret}"]
        first.node.program.wait_until(lambda: all(map(requests_for, skipped)), "asking about the skipped layers")
        first.node.program.wait_for_log("the registry does not confirm it")
        for repository in ("red/web", "blue/app"):
            pull_image(first.containerd.socket, f"{REGISTRY_NAME}/{repository}:1", USER, PASSWORD)
        fleet.wait_until_advertised()
        confirmed, refused = map(requests_for, skipped)
        assert confirmed == 1
        assert refused <= 2, "at most once for each pull"
        fleet.registry.program.end()

        assert [gets(machine, "blue/app", secret) for machine in fleet.machines] == [False, False]
        pull_image(new.containerd.socket, f"{REGISTRY_NAME}/red/web:1", USER, PASSWORD)
        assert gets(new, "red/api", secret)
