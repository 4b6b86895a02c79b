"""Nodes record the pulls of a kubelet, and see which have bypassed them, on containerds that discard layers."""

import json
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import pytest

from app.containerd.store.api import ContainerdApi
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image, pulling_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.system

SELFTEST = ("--registry", "selftest.test=http://127.0.0.1:5007")
BASE = random_layer("base", 10_000)


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    def containerd(host: Host, mirrors: Path) -> Containerd:
        programs = containerd_1() if mirrors.parent.name == "a" else containerd_2()
        return Containerd(host, mirrors, programs=programs, images="discard_unpacked_layers = true")

    with running_fleet(new_folder(), 2, *SELFTEST, "--hosts", "_default", *PATIENT, containerd=containerd) as fleet:
        for machine in fleet.machines:
            pull_image(machine.containerd.socket, fleet.registry.publish(image_of([BASE], label="base"), "base"))
        yield fleet


def pull_new_image(fleet: Fleet, machine: Machine, registry: str, label: str) -> OciImage:
    """Only its second layer is new."""
    image = image_of([BASE, random_layer(label, 1 << 20)], label=label)
    fleet.registry.publish(image, "secret/app", label)
    pull_image(machine.containerd.socket, f"{registry}/secret/app:{label}")
    return image


def findings(machine: Machine) -> list[dict[str, Any]]:
    return json.loads(machine.node.ask("/api/v1/status").body)["report"]["findings"]


def output(machine: Machine, *words: str) -> tuple[int, str]:
    run = completed(machine.host.command(forked_peerd(), *words), timeout=120)
    return run.returncode, run.stdout


@pytest.mark.parametrize("place", [0, 1], ids=["containerd 1", "containerd 2"])
def test_registry_with_its_own_folder_is_reported_until_it_is_gone(fleet: Fleet, place: int) -> None:
    machine, other = fleet.machines[place], fleet.machines[1 - place]
    node, registry = machine.node, f"own-folder-{place}.test"
    shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / registry)
    image = pull_new_image(fleet, machine, registry, f"direct-{place}")
    node.program.wait_until(lambda: bool(findings(machine)), "reporting the bypass")
    size = len(image.blobs[image.layers[1]])
    node.wait_for_metric("peerd_registry_bypassed_bytes_total", size, registry=registry)
    assert node.metric("peerd_bypassed_bytes_total") == size, "the pull of the base went through the node"
    node.wait_for_metric("peerd_findings", 1, kind="bypass", verdict="failed")
    assert node.metric("peerd_findings") == 1

    line = f"failed   {registry} (1.0 MiB): downloads bypassed peerd: containerd reads {machine.mirrors / registry} instead"
    for where, words, code in (
        (machine, ("status",), 0),
        (machine, ("doctor", "--containerd-socket", str(machine.containerd.socket)), 1),
        (other, ("status", "--cluster"), 0),
        (other, ("selftest", *SELFTEST), 1),
    ):
        returncode, text = output(where, *words)
        assert (returncode, line in text) == (code, True), text
        assert re.search(rf"--hosts '{REGISTRY_NAME} _default .*{registry}'", text)
        assert (f"reported by {node.name}" in text) is (where is other)
        assert "secret" not in text

    shutil.rmtree(machine.mirrors / registry)
    # Another bypass has the configuration read at once.
    shutil.copytree(machine.plain / REGISTRY_NAME, machine.mirrors / "later.test")
    pull_new_image(fleet, machine, "later.test", f"later-{place}")
    node.program.wait_until(
        lambda: [one["subject"] for one in findings(machine)] == ["later.test"], "seeing the repair"
    )


def ended_pull(machine: Machine, name: str, count: int = 1) -> dict[str, Any]:
    """The newest record of an image at one node, as soon as there are `count` that have ended."""

    def records() -> list[dict[str, Any]]:
        pulls = json.loads(machine.node.ask("/api/v1/pulls").body)["pulls"]
        return [one for one in pulls if name in (one["image"], one["digest"], one["error"])]

    wait_until(lambda: sum(one["state"] != "running" for one in records()) >= count, f"{count} records of {name}")
    found = records()
    assert len(found) == count
    return found[0]


def sources(pull: dict[str, Any]) -> dict[str, int]:
    return {source: count for source, count in pull["bytes"].items() if count}


def test_slow_registry_and_slow_peer_are_named_on_another_node(fleet: Fleet) -> None:
    a, b = fleet.machines
    image = image_of([BASE, random_layer("rollout", 2 << 20)], label="rollout")
    base, size = (len(image.blobs[layer]) for layer in image.layers)
    name = fleet.registry.publish(image, "rollout")
    for machine, sender in ((a, fleet.registry.host), (b, a.host)):
        sender.limit(10)
        pull_image(machine.containerd.socket, name)
        sender.limit(10_000)
        fleet.wait_until_advertised()
    first, second = ended_pull(a, name), ended_pull(b, name)
    assert (sources(first), sources(second)) == ({"present": base, "upstream": size}, {"present": base, "peer": size})
    assert 1 < second["last_byte_seconds"] <= second["seconds"]

    _, newer, older = output(a, "pulls", "--cluster", f"{REGISTRY_NAME}/rollout")[1].splitlines()[-3:]
    assert re.search(rf"ago +b +{name} .* 2.0 MiB peers, .* there already +peer a, ", newer)
    assert re.search(rf"ago +a +{name} .* 2.0 MiB upstream, .* the registry, ", older)
    assert re.search(rf"{name} +in containerd +2 +a, b", output(b, "ls", "--cluster", name)[1])
    assert f"pull of {name}: complete after" in b.node.program.log.read_text()

    pull_image(b.containerd.socket, name)
    assert sources(ended_pull(b, name, 2)) == {"present": base + size}


def test_cancelled_pull_is_resumed_by_a_slow_containerd(fleet: Fleet) -> None:
    machine = fleet.machines[1]
    image = image_of([BASE, random_layer("twice", 2 << 20)], label="twice")
    name = fleet.registry.publish(image, "twice")

    def latest() -> dict[str, Any]:
        return json.loads(machine.node.ask(f"/api/v1/pulls?image={name}").body)["pulls"][0]

    fleet.registry.host.limit(1)
    with pulling_image(machine.containerd.socket, name):
        wait_until(lambda: machine.transferred() > 10_000, "within the layer", pause=0.05)
    assert ended_pull(machine, name)["state"] == "abandoned"

    with pulling_image(machine.containerd.socket, name) as call:
        wait_until(lambda: latest()["state"] == "running", pause=0.05)
        with machine.containerd.paused():
            fleet.registry.host.limit(10_000)
            wait_until(
                lambda: latest()["waited_for"], holds=lambda wait: wait["kind"] == "containerd" and wait["seconds"] > 2
            )
        call.result()
    pull = ended_pull(machine, name, 2)
    assert (pull["state"], pull["waited_for"]["kind"], pull["bytes"]["bypassed"]) == ("complete", "containerd", 0)
    assert sum(pull["bytes"].values()) == sum(len(image.blobs[layer]) for layer in image.layers)


def test_failed_pull_has_a_record_whose_name_needs_the_key(fleet: Fleet) -> None:
    machine, other = fleet.machines
    name = f"{REGISTRY_NAME}/hidden/app:absent"
    with pytest.raises(grpc.RpcError):
        pull_image(machine.containerd.socket, name)
    pull = ended_pull(machine, "the image or a part of it was not found")
    assert (pull["state"], pull["image"], pull["registry"]) == ("failed", None, REGISTRY_NAME)
    for one in fleet.machines:
        assert json.loads(one.node.ask(f"/api/v1/pulls?all_nodes=true&image={name}").body)["pulls"] == []

    # A name in containerd is free text, and is private like all that the node has not resolved itself.
    markup = f"{REGISTRY_NAME}/hidden/[red]<b>\x1b[2J:1"
    machine.containerd.ctr("images", "tag", f"{REGISTRY_NAME}/base:1", markup)
    wait_until(lambda: "hidden" in with_key(other, other, "ls", "--cluster"), "the name")
    assert f"{REGISTRY_NAME}/hidden/[red]<b>?[2J:1" in with_key(other, other, "ls", "--cluster")
    assert name in with_key(other, other, "pulls", "--cluster")
    for command in ("pulls", "ls"):
        assert "hidden" not in with_key(other, machine, command, "--cluster", "--json"), "another node's key"


def with_key(machine: Machine, owner: Machine, *words: str) -> str:
    """The output of a command on `machine` that can read the key of `owner`."""
    key = owner.cache_dir.parents[1] / "certs" / f"{owner.node.name}.key"
    command = machine.host.command("env", f"PEERD_TLS_KEY={key}", forked_peerd(), *words)
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


def test_pull_that_reads_nothing_from_the_cache_is_the_last_read(fleet: Fleet) -> None:
    machine = fleet.machines[1]
    name = fleet.registry.publish(image_of([BASE], label="again"), "again")

    def last_read() -> float:
        found = json.loads(machine.node.ask(f"/api/v1/items?image={name}").body)["items"]
        return max(
            (datetime.fromisoformat(one["last_read_at"] or "1970-01-01").timestamp() for one in found), default=0
        )

    pull_image(machine.containerd.socket, name)
    with machine.node.program.stopped():
        pulled_at = time.time()
        pull_image(machine.containerd.socket, name)
    machine.node.program.wait_until(lambda: last_read() >= pulled_at, "listing the time of the pull")


def test_pull_before_the_first_peerd_is_a_finding_and_no_bypass(fleet: Fleet) -> None:
    machine = fleet.machines[1]
    with machine.node.program.stopped():
        shutil.rmtree(machine.cache_dir)
        image = pull_new_image(fleet, machine, REGISTRY_NAME, "early")
    pull = ended_pull(machine, str(image.target))
    assert (pull["before_peerd"], pull["bytes"]["bypassed"]) == (True, len(image.blobs[image.layers[1]]))
    machine.node.wait_for_metric("peerd_findings", 1, kind="before_peerd", verdict="warning")
    assert machine.node.metric("peerd_bypassed_bytes_total") == 0


@pytest.mark.parametrize("place", [0, 1], ids=["containerd 1", "containerd 2"])
async def test_pull_dies_with_containerd_although_its_lease_stays(fleet: Fleet, place: int) -> None:
    machine = fleet.machines[place]
    containerd = machine.containerd
    image = image_of([BASE, random_layer(f"killed-{place}", 32 << 20)], label=f"killed-{place}")
    name = fleet.registry.publish(image, f"killed-{place}")
    fleet.registry.host.limit(5)  # containerd must get a whole MiB soon, and the last one much later.
    with pulling_image(containerd.socket, name):
        async with ContainerdApi(containerd.socket, containerd.namespace) as api:
            await until(api.downloads, holds=lambda found: image.layers[1] in found)
            seen_at = time.time()
            await until(api.downloads, holds=lambda found: found.get(image.layers[1], 0) > seen_at)
            assert await api.pull_leases()
        containerd.stop(signal.SIGKILL)
    fleet.registry.host.limit(10_000)
    containerd.start()
    assert "gc.expire" in containerd.ctr("leases", "ls").stdout
    async with ContainerdApi(containerd.socket, containerd.namespace) as api:
        assert not await api.pull_leases()
    # It is unknown if the node takes long to connect again.
    assert ended_pull(machine, name)["state"] in ("abandoned", "failed", "unknown")
