"""Two machines with containerd, whose nodes run a release until they are upgraded."""

from functools import partial
from itertools import permutations
from pathlib import Path

import pytest

from tests.containerd.fleet import REGISTRY_NAME, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.releases.nodes import install, upgrade, wait_until_joined
from tests.support.oci import image_of, random_layer
from tests.support.registry import AUTHORIZATION, PASSWORD, USER
from tests.support.releases import LAST_RELEASE

pytestmark = pytest.mark.system

BASE = random_layer("base", 10_000)


def pull(machine: Machine, name: str) -> None:
    pull_image(machine.containerd.socket, name, USER, PASSWORD)


def test_each_node_pulls_what_the_other_has_pulled(tmp_path: Path) -> None:
    command = install(tmp_path / "peerd", LAST_RELEASE)
    with running_fleet(tmp_path, 2, "--prepare", f"{REGISTRY_NAME}/app", with_password=True, peerd=command) as fleet:
        for machine in fleet.machines:
            name = fleet.registry.publish(image_of([BASE], label="first"), "app", "first")
            pull(machine, name)
            machine.containerd.create_container(name)
        upgrade(fleet.machines[1].node, command)
        wait_until_joined([machine.node for machine in fleet.machines])

        for first, second in permutations(fleet.machines):
            tag = f"first-at-{first.node.name}"
            image = image_of([BASE, random_layer(tag, 3 << 20)], label=tag)
            name = fleet.registry.publish(image, "app", tag)
            fleet.wait_until_advertised()
            pull(first, name)
            pull(second, name)
            layer = image.layers[1]
            assert round(fleet.registry.sent_of(str(layer)) / len(image.blobs[layer]), 2) <= 2


def test_upgraded_nodes_serve_the_base_that_the_other_has_skipped(tmp_path: Path) -> None:
    command = install(tmp_path / "peerd", LAST_RELEASE)
    with running_fleet(tmp_path, 2, with_password=True, peerd=command) as fleet:
        upgrade(fleet.machines[1].node, command)
        wait_until_joined([machine.node for machine in fleet.machines])
        targets = {}
        for first, second in permutations(fleet.machines):
            team = first.node.name
            for app in ("api", "web"):
                image = image_of([random_layer(team, 10_000)], label=f"{team}/{app}")
                pull(first, fleet.registry.publish(image, f"{team}/{app}"))
            targets[f"/v2/{team}/web/blobs/{image.layers[0]}"] = second.node
        confirmation = list(targets)[-1]  # Only the upgraded node asks for one.
        node = fleet.machines[1].node
        node.program.wait_until(lambda: confirmation in (line.target for line in fleet.registry.log()), "confirming")
        fleet.registry.program.end()
        upgrade(fleet.machines[0].node, command)
        wait_until_joined([machine.node for machine in fleet.machines])

        for target, node in targets.items():
            ask = partial(node.ask, f"{target}?ns={REGISTRY_NAME}", headers={"Authorization": AUTHORIZATION})
            node.program.wait_until(lambda ask=ask: ask().status == 200, "serving the base")
