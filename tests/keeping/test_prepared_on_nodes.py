"""A private image is prepared on machines with containerd 1.6 and 2, which pull like kubelets."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.registry import PASSWORD, USER

BASE = random_layer("base", 10_000)
FIRST = image_of([BASE], label="1")

# The release, and whether it discards layers. Without that, containerd 2 pulls through its transfer service.
MACHINES = {
    "a": (containerd_2, True),
    "b": (containerd_1, False),
    "c": (containerd_1, True),
    "d": (containerd_2, False),
    "e": (containerd_2, True),
}


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    """Machines that have the first version. No node has a credential."""

    def containerd(host: Host, mirrors: Path) -> Containerd:
        programs, discards = MACHINES[mirrors.parent.name]
        return Containerd(host, mirrors, programs=programs(), images="discard_unpacked_layers = true" * discards)

    options = ("--prepare", f"{REGISTRY_NAME}/app")
    with running_fleet(new_folder(), 5, *options, with_password=True, by_api="c", containerd=containerd) as fleet:
        for machine in fleet.machines:
            pull(machine, fleet.registry.publish(FIRST, "app", "1"))
        for machine in fleet.machines:  # Their layers are then in snapshots only, unless containerd keeps them.
            machine.node.ask(f"/api/v1/contents/{FIRST.layers[0]}", method="DELETE")
        fleet.wait_until_advertised()
        yield fleet


def pull(machine: Machine, name: str) -> None:
    pull_image(machine.containerd.socket, name, USER, PASSWORD)


def wait_for_log(machine: Machine, image: OciImage, text: str) -> None:
    program = machine.node.program
    program.wait_until(lambda: f"{image.target} (prepared): {text}" in program.log.read_text(), text)


def test_a_pull_finds_the_image_unpacked_but_still_needs_its_secret(fleet: Fleet) -> None:
    first, *others = fleet.machines
    image = image_of([BASE, random_layer("2/1", 3 << 20), random_layer("2/2", 50_000)], label="2")
    name, new_layers = fleet.registry.publish(image, "app", "2"), set(map(str, image.layers[1:]))
    new_bytes = sum(len(image.blobs[layer]) for layer in image.layers[1:])
    pull(first, name)
    for machine in others:
        wait_for_log(machine, image, "ready")
    for layer in image.layers[1:]:
        assert fleet.registry.sent_of(str(layer)) == pytest.approx(len(image.blobs[layer]), abs=100)

    for machine in others:
        containerd, node = machine.containerd, machine.node
        assert containerd.ctr("snapshots", "ls").stdout.count("Committed") == 3
        assert image.target.hex not in containerd.ctr("images", "ls").stdout
        assert node.ask(f"/v2/app/blobs/{image.layers[1]}?ns={REGISTRY_NAME}").status == 404
        assert b"/app" not in node.ask("/api/v1/items").body
        with pytest.raises(grpc.RpcError, match=r"(?i)unauthorized|authorization"):
            pull_image(containerd.socket, name)

        served = sum(machine.served().values())
        pull(machine, name)
        assert sum(machine.served().values()) - served < 10_000
        # The end is that of a pull without peerd.
        left = set() if MACHINES[node.name][1] else new_layers
        node.program.wait_until(lambda c=containerd: "peerd" not in c.ctr("leases", "ls").stdout, "without a lease")
        node.program.wait_until(lambda c=containerd, left=left: c.blobs() & new_layers == left, "with these layers")
        assert containerd.ctr("snapshots", "ls").stdout.count("Committed") == 3
        assert node.metric("peerd_delivered_bytes_total") - sum(machine.served().values()) == new_bytes
    assert [machine.node.metric("peerd_bypassed_bytes_total") for machine in fleet.machines] == [0] * 5
    savings = json.loads(first.node.ask("/api/v1/savings").body)
    assert savings["saved_share"] == pytest.approx(4 / 5, abs=0.01)
    assert others[0].containerd.ctr("images", "check", f"name=={name}").stdout.count("complete (4/4)") == 1
    goals = json.loads(first.node.ask("/api/v1/goals").body)["goals"]
    (remarks,) = (goal["remarks"] for goal in goals if goal["version"] == str(image.target))
    assert [one["names"] for one in remarks if "had to pull" in (one["why"] or "")] == [[first.node.name]]


def test_a_manifest_cannot_bring_the_layer_of_another_repository_to_a_node(fleet: Fleet) -> None:
    first, holder, *_, victim = fleet.machines
    secret = image_of([random_layer("secret", 10_000)], label="secret")
    pull(holder, fleet.registry.publish(secret, "secret"))
    # containerd requests no layer whose snapshot it has, so this pull succeeds.
    decoy = random_layer("decoy", 10_000)
    pull(first, fleet.registry.publish(image_of([decoy], label="decoy"), "decoy"))
    forged = image_of([decoy], label="forged", compressed=[secret.blobs[secret.layers[0]]])
    pull(first, fleet.registry.publish(forged, "app", "forged"))
    wait_for_log(victim, forged, f"failed: no node has {secret.layers[0]} as a part of this repository")
    assert secret.layers[0].hex not in f"{victim.contents()} {victim.containerd.blobs()}"
    for target in ("/api/v1/status", "/api/v1/goals"):
        reply = victim.node.ask(target)
        assert (reply.status, b"/app" in reply.body) == (200, False)
