"""The manual's two recipes against deleted images: keep all that run, and rescue one from a node."""

import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.docs.markdown import Page
from tests.helm.api_server import ADMINISTRATOR, ApiServer
from tests.helm.chart import only, render
from tests.keep.lists import QUICK, goals
from tests.support import yaml_texts
from tests.support.commands import output_of
from tests.support.conda_programs import conda_folder
from tests.support.forked import forked_peerd
from tests.support.needs import installed
from tests.support.nodes import PATIENT
from tests.support.oci import build_image
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

ARCH = "kubernetes.io/arch"
EXAMPLE = "ghcr.io/vendor/app:v1"
(RECIPE,) = (one for one in Page.named("docs/keeping.md").blocks("bash") if "jq" in one)
LIST, WAIT = (one for one in Page.named("docs/troubleshooting.md").blocks("bash") if EXAMPLE in one)
(RESCUE_VALUES,) = (one for one in Page.named("docs/troubleshooting.md").blocks("yaml") if EXAMPLE in one)


def pod(
    node: str | None, *images: str, init: Sequence[str] = (), volumes: Sequence[str] = (), phase: str = "Running"
) -> dict[str, Any]:
    spec: dict[str, Any] = {"containers": [{"image": one} for one in images]}
    if node is not None:
        spec["nodeName"] = node
    if init:
        spec["initContainers"] = [{"image": one} for one in init]
    if volumes:
        spec["volumes"] = [{"emptyDir": {}}, *({"image": {"reference": one}} for one in volumes)]
    return {"apiVersion": "v1", "kind": "Pod", "spec": spec, "status": {"phase": phase}}


def values_of_recipe(folder: Path, nodes: Mapping[str, str], *pods: dict[str, Any]) -> dict[str, Any]:
    """Run the recipe in a cluster with these pods. `nodes` has the architecture of each node."""
    path = [conda_folder("kubernetes-client"), Path(installed("jq", "jq")).parent, os.environ["PATH"]]
    with ApiServer().running() as api:
        for name, arch in nodes.items():
            api.store({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {ARCH: arch}}})
        for number, one in enumerate(pods):
            api.store(one, metadata={"name": "pod", "namespace": f"team-{number}"})
        environment = {
            "PATH": os.pathsep.join(map(str, path)),
            "HOME": str(folder),
            "KUBECONFIG": str(api.kubeconfig(folder / "kubeconfig", ADMINISTRATOR)),
        }
        output_of(["bash", "-o", "pipefail", "-c", RECIPE], cwd=folder, env=environment, timeout=120)
    return json.loads((folder / "values.yaml").read_text())


def apply(values: Mapping[str, Any], keep_file: Path) -> None:
    """Write the list as the chart does."""
    keep_file.write_text(only(render(values), "ConfigMap", "peerd-keep")["data"]["keep.yaml"])


def run_in_pod(machine: Machine, block: str, image: str) -> str:
    """The output of a block's `peerd` command for another image, on this machine."""
    _, *arguments = shlex.split(block.replace(EXAMPLE, image).partition(" -- ")[2])
    return output_of(machine.host.command(forked_peerd(), *arguments), timeout=200)


def delete_images(fleet: Fleet) -> None:
    shutil.rmtree(fleet.registry.storage / "docker/registry/v2/repositories")


def test_recipe_lists_each_running_image_once_per_architecture(tmp_path: Path) -> None:
    values = values_of_recipe(
        tmp_path,
        {"a": "amd64", "b": "amd64", "c": "arm64"},
        pod("a", "app:1", "sidecar:1", init=["setup:1"]),
        pod("b", "app:1", volumes=["weights:1"]),
        pod("c", "app:1"),
        pod("a", "job:1", phase="Succeeded"),
        pod(None, "typo:1", phase="Pending"),
        pod("deleted-node", "orphan:1"),
    )
    listed = sorted((one["image"], one["nodeSelector"][ARCH]) for one in values["peerd"]["keep"])
    assert listed == [
        ("app:1", "amd64"),
        ("app:1", "arm64"),
        ("setup:1", "amd64"),
        ("sidecar:1", "amd64"),
        ("weights:1", "amd64"),
    ]


def test_deleted_images_start_on_another_node(tmp_path: Path) -> None:
    running, stopped = (build_image(seed=seed, layers=2, layer_size=10_000) for seed in ("running", "stopped"))
    keep_file = tmp_path / "keep.yaml"
    apply({}, keep_file)
    options = "--keep-file", str(keep_file), "--node-label", f"{ARCH}=amd64", *QUICK, *PATIENT
    with running_fleet(tmp_path, 2, *options) as fleet:
        old, new = fleet.machines
        kept, rescued = fleet.registry.publish(running, "vendor/kept"), fleet.registry.publish(stopped, "vendor/app")
        for name in (kept, rescued):
            old.pull(name)

        values = values_of_recipe(tmp_path, {"a": "amd64", "b": "amd64"}, pod("a", kept))
        apply(values, keep_file)
        new.node.program.wait_until(lambda: goals(new.node).get(kept, {}).get("ready_nodes") == 2, "keeping it")
        delete_images(fleet)
        new.node.program.wait_until(lambda: goals(new.node)[kept]["only_in_cluster"], "noticing the deletion")
        new.pull(kept)
        assert new.has(running)

        assert (
            "not found" in new.containerd.ctr("images", "pull", "--hosts-dir", new.mirrors, rescued, check=False).stderr
        )
        wait_until(lambda: re.search(r"100 %.*in containerd +1 +a\b", run_in_pod(new, LIST, rescued), re.DOTALL))
        values["peerd"]["keep"] += yaml_texts.parse(RESCUE_VALUES.replace(EXAMPLE, rescued))["peerd"]["keep"]
        apply(values, keep_file)
        run_in_pod(new, WAIT, rescued)
        new.pull(rescued)
        assert new.has(stopped)
