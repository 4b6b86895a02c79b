"""A private image is prepared on machines with containerd 1.6 and 2, which pull like kubelets."""

import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from app.content.digest import Digest
from app.prepare.formats import STEP_BYTES_MIN
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.holding_proxy import HoldingProxy, holding_proxy
from tests.containerd.kubelet import pull_image, pulling_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.registry import PASSWORD, USER

pytestmark = pytest.mark.system

BASE = random_layer("base", 10_000)
FIRST = image_of([BASE], label="1")

MIB = 1 << 20
CTR_PAUSE = 0.25
"""Seconds between two looks that each start a process."""

# The same registry behind a proxy.
HELD_NAME = "held.test"
HELD_PORT = 5001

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
    """Machines that have a container of the first version. No node has a credential."""

    def containerd(host: Host, mirrors: Path) -> Containerd:
        programs, discards = MACHINES[mirrors.parent.name]
        return Containerd(host, mirrors, programs=programs(), images="discard_unpacked_layers = true" * discards)

    options = (
        *("--prepare", f"{REGISTRY_NAME}/app"),
        *("--prepare", f"{REGISTRY_NAME}/ap"),
        *("--prepare", f"{HELD_NAME}/held"),
        *("--registry", f"{HELD_NAME}=http://198.18.0.100:{HELD_PORT}"),
        *("--hosts", HELD_NAME),
        *PATIENT,
    )
    with running_fleet(new_folder(), 5, *options, with_password=True, by_api="c", containerd=containerd) as fleet:
        for machine in fleet.machines:
            use(machine, fleet.registry.publish(FIRST, "app", "1"))
        for machine in fleet.machines:  # Their layers are then in snapshots only, unless containerd keeps them.
            machine.node.ask(f"/api/v1/contents/{FIRST.layers[0]}", method="DELETE")
        fleet.wait_until_advertised()
        yield fleet


@pytest.fixture(scope="module")
def proxy(fleet: Fleet) -> Iterator[HoldingProxy]:
    """The first four machines, one of each kind, have the first version of its repository too."""
    with holding_proxy(fleet.registry, HELD_PORT) as proxy:
        for machine in fleet.machines[:4]:
            use(machine, publish_held(fleet, FIRST, "1"))
        fleet.wait_until_advertised()
        yield proxy


def publish_held(fleet: Fleet, image: OciImage, tag: str) -> str:
    return fleet.registry.publish(image, "held", tag).replace(REGISTRY_NAME, HELD_NAME)


def update_of(label: str, last_size: int) -> tuple[OciImage, Digest]:
    """An image with two new layers, and the name of the lower one's snapshot."""
    lower = random_layer(f"{label}/1", 50_000)
    image = image_of([BASE, lower, random_layer(f"{label}/2", last_size)], label=label)
    return image, Digest.of(f"{Digest.of(BASE)} {Digest.of(lower)}".encode())


def has_snapshot(machine: Machine, name: Digest) -> bool:
    return machine.containerd.ctr("snapshots", "info", name, check=False).returncode == 0


def wait_for_snapshot(machines: list[Machine], name: Digest) -> None:
    for machine in machines:
        machine.node.program.wait_until(partial(has_snapshot, machine, name), "with the lower layer", pause=CTR_PAUSE)


def is_storing(machine: Machine, layer: Digest) -> bool:
    return layer.hex in machine.containerd.ctr("content", "active").stdout


def wait_until_given_up(machines: list[Machine], image: OciImage, snapshot: Digest) -> None:
    for machine in machines:
        wait_for_state(machine, image, "given up")
        machine.node.program.wait_until(lambda one=machine: not has_snapshot(one, snapshot), "without the snapshot")
        assert not machine.containerd.blobs() & set(map(str, image.layers[1:]))


def pull(machine: Machine, name: str) -> None:
    pull_image(machine.containerd.socket, name, USER, PASSWORD)


def use(machine: Machine, name: str) -> None:
    pull(machine, name)
    machine.containerd.create_container(name)


def wait_for_state(machine: Machine, image: OciImage, text: str) -> None:
    machine.node.program.wait_for_log(f"{image.target} (prepared): {text}")


def test_a_pull_finds_the_image_unpacked_but_still_needs_its_secret(fleet: Fleet) -> None:
    first, *others = fleet.machines
    image = image_of([BASE, random_layer("2/1", 3 << 20), random_layer("2/2", 50_000)], label="2")
    name, new_layers = fleet.registry.publish(image, "app", "2"), set(map(str, image.layers[1:]))
    new_bytes = sum(len(image.blobs[layer]) for layer in image.layers[1:])
    pull(first, name)
    for machine in others:
        wait_for_state(machine, image, "ready")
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
        node.wait_for_metric("peerd_prepared_unused_bytes", new_bytes)
        assert node.metric("peerd_delivered_bytes_total") == served, "only a pull saves something"
        pull(machine, name)
        assert sum(machine.served().values()) - served < 10_000
        # The end is that of a pull without peerd.
        left = set() if MACHINES[node.name][1] else new_layers
        node.program.wait_until(lambda c=containerd: "peerd" not in c.ctr("leases", "ls").stdout, "without a lease")
        node.program.wait_until(lambda c=containerd, left=left: c.blobs() & new_layers == left, "with these layers")
        assert containerd.ctr("snapshots", "ls").stdout.count("Committed") == 3
        node.wait_for_metric("peerd_delivered_bytes_total", sum(machine.served().values()) + new_bytes)
        assert node.metric("peerd_prepared_unused_bytes") == 0
        assert node.metric("peerd_pull_duration_seconds_count", source="prepared") == 1
    assert [machine.node.metric("peerd_bypassed_bytes_total") for machine in fleet.machines] == [0] * 5
    savings = json.loads(first.node.ask("/api/v1/savings").body)
    assert savings["saved_share"] == pytest.approx(4 / 5, abs=0.01)
    assert others[0].containerd.ctr("images", "check", f"name=={name}").stdout.count("complete (4/4)") == 1
    goals = json.loads(first.node.ask("/api/v1/goals").body)["goals"]
    (goal,) = (one for one in goals if one["version"] == str(image.target))
    assert goal["size_bytes"] == sum(len(image.blobs[layer]) for layer in image.layers)
    assert not [one for one in goal["remarks"] if "had to pull" in (one["why"] or "")]


def test_only_nodes_with_a_container_of_the_repository_prepare_it(fleet: Fleet) -> None:
    first, user, *left = fleet.machines[:4]
    # All machines have a container of the repository "app", whose name begins with this one.
    old = fleet.registry.publish(image_of([BASE], label="old"), "ap", "1")
    use(user, old)
    for machine in left:
        pull(machine, old)
        machine.containerd.ctr("containers", "delete", machine.containerd.create_container(old))
    for machine in (user, *left):
        machine.node.program.wait_for_log(f"pull of {old}: complete")
    fleet.wait_until_advertised()
    image, snapshot = update_of("left", 50_000)
    pull(first, fleet.registry.publish(image, "ap", "2"))
    wait_for_state(user, image, "ready")
    for machine in left:
        machine.node.program.wait_for_log(f"{image.target} (prepared): declined")
        assert not has_snapshot(machine, snapshot)


def test_a_manifest_cannot_bring_the_layer_of_another_repository_to_a_node(fleet: Fleet) -> None:
    first, holder, *_, victim = fleet.machines
    secret = image_of([random_layer("secret", 10_000)], label="secret")
    pull(holder, fleet.registry.publish(secret, "secret"))
    # containerd requests no layer whose snapshot it has, so this pull succeeds.
    decoy = random_layer("decoy", 10_000)
    pull(first, fleet.registry.publish(image_of([decoy], label="decoy"), "decoy"))
    forged = image_of([decoy], label="forged", compressed=[secret.blobs[secret.layers[0]]])
    del forged.blobs[secret.layers[0]]  # The repository does not really have it.
    pull(first, fleet.registry.publish(forged, "app", "forged"))
    wait_for_state(victim, forged, f"failed: no node has {secret.layers[0]} as a part of this repository")
    assert secret.layers[0].hex not in f"{victim.contents()} {victim.containerd.blobs()}"
    for target in ("/api/v1/status", "/api/v1/goals"):
        reply = victim.node.ask(target)
        assert (reply.status, b"/app" in reply.body) == (200, False)


def test_nodes_unpack_the_lower_layer_while_the_first_pull_waits_for_the_last(
    fleet: Fleet, proxy: HoldingProxy
) -> None:
    first = fleet.machines[1]
    others = [machine for machine in fleet.machines[:4] if machine is not first]
    image, snapshot = update_of("followed", STEP_BYTES_MIN + 2 * MIB)
    name = publish_held(fleet, image, "followed")
    last = image.layers[-1]
    with pulling_image(first.containerd.socket, name, USER, PASSWORD) as call:
        with proxy.holding(last, STEP_BYTES_MIN + MIB):
            wait_for_snapshot(others, snapshot)
            for machine in others:
                machine.node.program.wait_until(
                    partial(is_storing, machine, last), "storing the last layer", pause=CTR_PAUSE
                )
                assert image.target.hex not in machine.containerd.ctr("images", "ls").stdout
                assert machine.node.ask(f"/v2/held/blobs/{image.layers[1]}?ns={HELD_NAME}").status == 404
            assert not call.done()
        call.result()
    for machine in others:
        wait_for_state(machine, image, "ready")
        served = sum(machine.served().values())
        pull(machine, name)
        assert sum(machine.served().values()) - served < 10_000
    for layer in image.layers[1:]:
        assert proxy.sent[str(layer)] == {first.host.address: pytest.approx(len(image.blobs[layer]), rel=0.05)}


def test_preparing_ends_with_a_failed_pull(fleet: Fleet, proxy: HoldingProxy) -> None:
    first, *others = fleet.machines[:3]
    image, snapshot = update_of("failed", 2 * MIB)
    name = publish_held(fleet, image, "failed")
    with pulling_image(first.containerd.socket, name, USER, PASSWORD) as call:
        with proxy.holding(image.layers[-1], MIB) as hold:
            wait_for_snapshot(others, snapshot)
            hold.is_deleted = True
        assert call.exception() is not None
    wait_until_given_up(others, image, snapshot)
    assert hold.asked_by <= {first.host.address}


def test_preparing_ends_with_a_cancelled_pull_and_begins_again_with_the_next(fleet: Fleet, proxy: HoldingProxy) -> None:
    second, _, follower, first, _ = fleet.machines
    image, snapshot = update_of("cancelled", 2 * MIB)
    name = publish_held(fleet, image, "cancelled")
    with proxy.holding(image.layers[-1], MIB) as hold:
        with pulling_image(first.containerd.socket, name, USER, PASSWORD):
            wait_for_snapshot([follower, second], snapshot)
        wait_until_given_up([follower, second], image, snapshot)
    assert hold.asked_by <= {first.host.address}
    pull(second, name)
    for machine in fleet.machines[1:4]:  # Work that is left over would change the cluster's totals in the next test.
        wait_for_state(machine, image, "ready")


def ask(machine: Machine, *words: str) -> str:
    """The output of a command that can read the node's key, as in its pod."""
    key = machine.cache_dir.parents[1] / "certs" / f"{machine.node.name}.key"
    return completed(machine.host.command("env", f"PEERD_TLS_KEY={key}", forked_peerd(), *words), timeout=120).stdout


def restart(fleet: Fleet) -> None:
    for machine in fleet.machines:
        machine.node.program.end()
        machine.node.program.start_again()
    fleet.wait_until_advertised()


def test_an_operator_s_questions_after_a_rollout_and_a_restart(fleet: Fleet) -> None:
    first, second, late, *_ = fleet.machines
    image, _snapshot = update_of("asked", 2 * MIB)
    name = fleet.registry.publish(image, "app", "asked")
    new_bytes = sum(len(image.blobs[layer]) for layer in image.layers[1:])

    def rollout() -> dict[str, Any]:
        listed: dict[str, Any] = json.loads(ask(first, "pulls", "--cluster", "--json", name))
        return listed

    def totals() -> dict[str, Any]:
        found: dict[str, Any] = json.loads(first.node.ask("/api/v1/savings").body)["totals"]
        return found

    def unused_by_late(cluster: dict[str, Any]) -> int:
        """The restart also makes nodes announce the images of earlier tests again, which others may then prepare."""
        return next(one["unused_prepared_bytes"] for one in cluster["nodes"] if one["node"] == late.node.name)

    pull(first, name)
    for machine in fleet.machines[1:]:
        wait_for_state(machine, image, "ready")
    pull(second, name)
    first.node.program.wait_until(lambda: rollout()["rollout"]["complete_nodes"] == 2, "with both pulls")
    before = totals()
    # The first containerd has discarded the layers, and still has the image.
    assert re.findall(
        rf"{name} +(\D+?) +\d +([a-e, ]+?) *$", ask(late, "ls", "--cluster", "app:asked"), re.MULTILINE
    ) == [
        ("in containerd", "a, b"),
        ("unpacked in advance", "c, d, e"),
    ]

    restart(fleet)
    first.node.program.wait_until(lambda: totals() == before, "with the same totals")
    assert late.node.metric("peerd_delivered_bytes_total") == 0
    pull(late, name)
    first.node.program.wait_until(lambda: rollout()["rollout"]["complete_nodes"] == 3, "with all three pulls")
    listed = rollout()
    assert [one["bytes"]["prepared"] for one in listed["pulls"]] == [new_bytes, new_bytes, 0]
    assert totals()["delivered_bytes"] - before["delivered_bytes"] == pytest.approx(new_bytes, abs=10_000)
    assert unused_by_late(before) - unused_by_late(totals()) == new_bytes
    sent = sum(fleet.registry.sent_of(str(layer)) for layer in image.layers[1:])
    assert listed["rollout"]["copies"]["registry_bytes"] == pytest.approx(sent, abs=2000)
    summary = ask(first, "pulls", "--cluster", name).splitlines()
    assert summary[1] == "nodes     3 complete, 2 without a pull"
    assert summary[4].startswith("copies    1.00 (2.1 MiB from the registry)")
