"""Nodes see which pulls of a kubelet have bypassed them, on containerds that discard layers."""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import containerd_1, containerd_2
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.oci import OciImage, image_of, random_layer

pytestmark = pytest.mark.system

SELFTEST = ("--registry", "selftest.test=http://127.0.0.1:5007")
BASE = random_layer("base", 10_000)


@pytest.fixture(scope="module")
def fleet(new_folder: Callable[[], Path]) -> Iterator[Fleet]:
    def containerd(host: Host, mirrors: Path) -> Containerd:
        programs = containerd_1() if mirrors.parent.name == "a" else containerd_2()
        return Containerd(host, mirrors, programs=programs, images="discard_unpacked_layers = true")

    with running_fleet(new_folder(), 2, *SELFTEST, "--hosts", "_default", containerd=containerd) as fleet:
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
