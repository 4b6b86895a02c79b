"""The chart's pods on each platform find containerd's configuration, and can write to its folder of mirror files."""

import os
import subprocess
from functools import cache, partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import main
from app.containerd.mirrors import install
from tests.containerd.folders import Tree, snapshot
from tests.helm.chart import Document, containers, environment, only, peerd_of, pod_specs, refusal, render, serve_of
from tests.platforms.platforms import FOLDER, PLATFORMS, Platform
from tests.support.machine import machine

pytestmark = pytest.mark.system

HELM = {
    "gke": ("--kube-version", "v1.33.4-gke.1"),
    "k3s": ("--kube-version", "v1.33.4+k3s1"),
    "rke2": ("--kube-version", "v1.33.4+rke2r1"),
    "talos": ("--set", "peerd.platform=talos"),
}
"""Options by which Helm recognises a platform. Talos needs an explicit value, because `helm template` cannot look up
nodes."""
READ_ONLY = {"talos": "/etc/cri"}
"""Read-only folders. Other mounts below them may be writable."""


@cache
def rendered(*arguments: str) -> list[Document]:
    return render(None, *arguments)


def restrict_writes(container: Document, platform: Platform) -> None:
    """Make all folders read-only, except those that this container may write to."""
    mounts = {mount["mountPath"]: mount.get("readOnly", False) for mount in container["volumeMounts"]}
    for path, is_read_only in mounts.items():
        if path.startswith(("/etc", "/var/lib/rancher")):
            mode = "ro" if is_read_only or path == READ_ONLY.get(platform.files) else "rw"
            subprocess.run(["mount", "--bind", path, path], check=True)
            subprocess.run(["mount", "-o", f"remount,bind,{mode}", path], check=True)
    for folder in ("/etc", "/var/lib"):
        subprocess.run(["mount", "-o", "remount,bind,ro", folder], check=True)


def configuration_files() -> dict[str, Tree]:
    return {folder: snapshot(Path(folder)) for folder in ("/etc", "/var/lib")}


@pytest.mark.parametrize(
    "platform", [one for one in PLATFORMS if one.files != "bottlerocket"], ids=lambda one: one.files
)
def test_chart_installs_and_restores_mirrors(platform: Platform, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(install, "release_at", lambda _: platform.containerd)
    documents = rendered(*HELM.get(platform.files, ()))
    serve = serve_of(documents)
    restore = containers(only(documents, "DaemonSet", "peerd-restore")["spec"]["template"]["spec"])[0]
    options = {name: value for name, value in environment(documents).items() if "CONTAINERD" in name or "HOST" in name}

    def peerd(*arguments: str, **environ: str) -> None:
        run = CliRunner().invoke(main, arguments, env=environ)
        assert run.exit_code == 0, run.output

    root = FOLDER / platform.files
    files = {f"/{path.relative_to(root)}": path.read_text() for path in root.rglob("*") if path.is_file()}
    folders = {f"{mount['mountPath']}/.mounted": "" for mount in serve["volumeMounts"]}  # The kubelet creates them.
    prepare = containers(peerd_of(documents)["spec"]["template"]["spec"])[0]
    prepare_options = {one["name"]: one["value"] for one in prepare["env"] if "value" in one}
    mirror_file = Path(platform.mirrors, "docker.io/hosts.toml")
    with machine({**files, **folders}) as node:
        before = node.run(configuration_files)
        node.run(partial(restrict_writes, prepare, platform))
        node.run(partial(peerd, "hosts", "install", **prepare_options))
        assert "https://127." in node.run(mirror_file.read_text)
        node.run(partial(peerd, *restore["command"][1:]))
        assert node.run(configuration_files) == before
    with machine({**files, **folders}) as node:
        node.run(partial(restrict_writes, serve, platform))
        node.run(partial(peerd, "hosts", "install", **options))
        assert "https://127." in node.run(mirror_file.read_text)
        folder = Path(options["PEERD_CONTAINERD_CONFIG"]).parent
        assert node.run(partial(os.access, folder, os.W_OK)) is (platform.files in ("k3s", "rke2"))


def test_chart_installs_mirrors_behind_symlink(monkeypatch: pytest.MonkeyPatch) -> None:
    platform = next(one for one in PLATFORMS if one.files == "aks")
    monkeypatch.setattr(install, "release_at", lambda _: platform.containerd)
    config = (FOLDER / "aks/etc/containerd/config.toml").read_text()
    with machine({"/etc/containerd/config.toml": config, "/etc/docker/certs.d/.mounted": ""}) as node:
        node.run(partial(Path("/etc/containerd/certs.d").symlink_to, "/etc/docker/certs.d"))
        node.run(partial(restrict_writes, serve_of(rendered()), platform))
        run = node.run(partial(CliRunner().invoke, main, ["hosts", "install", "--hosts", "docker.io"]))
        assert run.exit_code == 0, run.output
        assert "https://127." in node.run(Path("/etc/docker/certs.d/docker.io/hosts.toml").read_text)


def test_pods_on_bottlerocket_work_without_containerds_configuration() -> None:
    """SELinux closes its folder."""
    documents = render({"peerd": {"platform": "bottlerocket", "configureMirrors": False}})
    pods = [pod for _, pod in pod_specs(documents)]
    assert {one["hostPath"]["path"] for pod in pods for one in pod["volumes"] if "hostPath" in one} == {
        "/run/containerd",
        "/var/lib/containerd/io.containerd.content.v1.content",
        "/var/lib/peerd",
    }
    for pod in pods:
        mounted = {mount["name"] for container in containers(pod) for mount in container.get("volumeMounts", ())}
        assert mounted == {one["name"] for one in pod["volumes"]}
    assert [one["name"] for one in containers(peerd_of(documents)["spec"]["template"]["spec"])] == ["prepare", "peerd"]
    restore = containers(only(documents, "DaemonSet", "peerd-restore")["spec"]["template"]["spec"])[0]
    with machine({}) as node:
        run = node.run(partial(CliRunner().invoke, main, restore["command"][1:]))
    assert run.exit_code == 0, run.output


def test_mirror_files_on_bottlerocket_are_refused() -> None:
    assert "set peerd.configureMirrors=false" in refusal({"peerd": {"platform": "bottlerocket"}})
