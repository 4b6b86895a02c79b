"""The image and docker-compose.yml, with a real Docker daemon."""

import json
import shlex
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.compose.daemon import Daemon, building, images_folder, serving
from tests.compose.project import HOLDS_WITHIN_SECONDS, NODES, PROMETHEUS_PUBLISHED, ROOT, Project
from tests.docs.consoles import lines_for
from tests.observability.prometheus import alerts
from tests.support.commands import skopeo_command
from tests.support.needs import installed, need_root
from tests.support.oci import Image, make_image
from tests.support.registry import Registry, running_registry
from tests.support.seeds import sized
from tests.support.waiting import wait_until

# The first run on a machine builds a base image and downloads all packages.
pytestmark = [pytest.mark.packaging, pytest.mark.internet, pytest.mark.timeout(1500)]

MIB = 1 << 20
LABELS = {"VERSION": "9.8.7", "REVISION": "0123abc", "CREATED": "2031-02-03T04:05:06Z", "SOURCE": "https://src.example"}


@pytest.fixture(scope="module")
def docker_data() -> Iterator[Path]:
    need_root()
    with images_folder() as folder:
        yield folder


@pytest.fixture(scope="module")
def daemon(docker_data: Path) -> Iterator[Daemon]:
    """A daemon with all images: the project's are built, the others pulled or built."""
    installed("mmdebstrap", "mmdebstrap")
    with building(docker_data) as builder:
        builder.call(ROOT / "scripts/stand_in_images.sh", seconds_max=900)
        Project(builder).build()
        arguments = [f"--build-arg={name}={value}" for name, value in LABELS.items()]
        builder.docker("build", "--network=host", "--tag=peerd:labelled", *arguments, str(ROOT), seconds_max=900)
    with serving(docker_data) as daemon:
        yield daemon


@pytest.fixture
def own_registry(daemon: Daemon, docker_data: Path) -> Iterator[Registry]:
    """A registry for the image of peerd, on the daemon's loopback.

    Later runs reuse its data, so that Docker compresses only the layers that have changed.
    """
    folder = docker_data.with_name("registry")
    folder.mkdir(exist_ok=True)
    with running_registry(folder, host=replace(daemon.host, address="127.0.0.1"), port=5501) as registry:
        yield registry


@pytest.fixture
def project(daemon: Daemon) -> Iterator[Project]:
    project = Project(daemon)
    yield project
    if any(daemon.left().values()):
        project.down()


@pytest.fixture(scope="module")
def images(new_folder: Callable[[], Path]) -> list[Image]:
    """Two images without common layers."""
    folder = new_folder()
    sizes = sized([2 * MIB, 300_000], soak=[6 * MIB, 2 * MIB, 300_000])
    return [make_image(folder / name, {"amd64": sizes}, tag="1") for name in ("first", "second")]


def share_from(pulled: dict[str, Any], source: str) -> float:
    return float(pulled["bytes_by_source"].get(source, 0) / pulled["size_bytes"])


def test_images_are_shared_while_nodes_come_and_go(
    project: Project, images: list[Image], own_registry: Registry
) -> None:
    """Runs the commands of the docs. One test, because a cluster of containers takes long to start.

    A layout replaces Docker Hub, and `own_registry` replaces registry.example.
    """
    first, second = images
    project.replace("docker://docker.io/library/nginx", f"oci:{first.layout}:{first.tag}")
    project.replace("skopeo", shlex.join(skopeo_command()))
    project.replace("registry.example", own_registry.netloc)
    lines = lines_for("tests/compose/test_compose.py")
    up, push, pull_first, pull_second, scale, down = (line.text for line in lines if line.page == "docs/try-locally.md")
    project.run_in_terminal(up)
    project.up("--no-deps", "prometheus")  # Early, because it evaluates the alerts once a minute.
    project.wait_for_members(4, *NODES)
    check_keys(project)

    def status() -> Any:
        """Of the node without a published port."""
        return json.loads(project.execute("node", "peerd", "status", "--json"))["status"]

    seen = wait_until(
        status, "node knows 4 members", holds=lambda one: one["members"]["alive"] == 4, seconds=HOLDS_WITHIN_SECONDS
    )
    assert seen["cache"]["min_free_bytes"] == 1 << 30  # Not a share of this machine's disk.
    project.run_in_terminal(push)

    project.run_in_terminal(pull_first)
    assert share_received(project, "node1", "upstream") >= 0.95
    project.run_in_terminal(pull_second)
    assert share_received(project, "node2", "peer") >= 0.95

    project.daemon.docker("kill", "peerdtest_node1_1")
    assert project.exit_codes()["peerdtest_node1_1"] == 137
    project.push(second.layout, second.tag, "demo/other:v1")
    project.pull("node2", "registry:5000/demo/other:v1")
    pulled = project.pull("node3", "registry:5000/demo/other:v1")
    assert share_from(pulled, "peer") >= 0.95, pulled

    for text in dict.fromkeys(line.text for line in lines if line.page != "docs/try-locally.md"):
        project.run_in_terminal(text)
    project.run_in_terminal(scale)  # This also restarts the killed node.
    project.wait_for_members(6, "node2", "node3")
    pulled = project.pull("node", "registry:5000/demo/app:v1", index=3)
    assert share_from(pulled, "peer") >= 0.95, pulled
    check_prometheus(project, ["node", "node", "node", *NODES])
    project.daemon.docker("rm", "--force", "--volumes", "peerdtest_prometheus_1")

    project.compose("stop")
    assert {code for name, code in project.exit_codes().items() if "_node" in name} == {0}
    project.run_in_terminal(down)
    assert project.daemon.left() == {"containers": [], "volumes": [], "networks": []}


def share_received(project: Project, node: str, source: str) -> float:
    """The share of a node's received bytes that came from this source."""
    received = project.status(node)["bytes"]["received"]
    return float(received[source] / sum(received.values()))


def check_keys(project: Project) -> None:
    as_the_server = ("setpriv", "--reuid=peerd", "--regid=peerd", "--clear-groups", "--", "sh", "-c")
    fingerprints = set()
    for node in ("node1", "node2"):
        status = dict(
            line.split(":\t", 1)
            for line in project.execute(node, "cat", "/proc/1/status").splitlines()
            if ":\t" in line
        )
        assert status["Uid"].split() == ["65532"] * 4
        assert int(status["CapEff"], 16) == 0
        assert status["NoNewPrivs"] == "1"
        output = project.execute(node, *as_the_server, "cat /ca/ca.key 2>&1; cat /ca/serf.key 2>&1; true")
        assert output.count("Permission denied") == 2
        fingerprints.add(project.execute(node, *as_the_server, f"sha256sum </run/peerd/{node}.key"))
    assert len(fingerprints) == 2


def check_prometheus(project: Project, expected: list[str]) -> None:
    """Prometheus scrapes nodes of these services, and evaluates all alerts."""

    def ask(path: str) -> Any:
        try:
            return project.get(f"{PROMETHEUS_PUBLISHED}{path}")["data"]
        except OSError:  # Not started yet.
            return {}

    def scraped_nodes() -> list[str]:
        targets = ask("/api/v1/targets").get("activeTargets", [])
        return sorted(target["labels"]["service"] for target in targets if target["health"] == "up")

    def healthy_rules() -> set[str]:
        groups = ask("/api/v1/rules").get("groups", [])
        return {rule["name"] for group in groups for rule in group["rules"] if rule["health"] == "ok"}

    project.wait_until(lambda: scraped_nodes() == expected, lambda: f"scraped are {scraped_nodes()}")
    project.wait_until(lambda: alerts().keys() <= healthy_rules(), lambda: f"in health are {healthy_rules()}")


def test_contents_of_the_image(daemon: Daemon) -> None:
    config = json.loads(daemon.docker("image", "inspect", "--format", "{{json .Config}}", "peerd:labelled"))
    assert config["User"] == "65532:65532"
    assert config["StopSignal"] == "SIGTERM"
    labels = {key.rpartition(".")[2]: value for key, value in config["Labels"].items() if "opencontainers" in key}
    assert {name.upper(): labels[name.lower()] for name in LABELS} == LABELS

    def run(*command: str) -> str:
        return daemon.docker("run", "--rm", "--network=none", "--read-only", *command)

    assert run("peerd:labelled", "--version").startswith("peerd ")
    unwanted = "cc gcc c++ g++ make pip pip3 hatchling pytest curl apt-get perl"
    look = f"for program in {unwanted}; do command -v $program; done; true"
    assert run("--entrypoint=sh", "peerd:labelled", "-c", look) == ""
    # For a node, and for the chart's uninstallation. Each must find its libraries.
    programs = "serf version && setpriv --version && find /var/lib/peerd && sleep 0 && bash -c true"
    run("--entrypoint=sh", "peerd:labelled", "-c", programs)
    folders = run("--entrypoint=sh", "peerd:labelled", "-c", "ls /opt/peerd/lib/python3.15/site-packages").split()
    assert {"app", "peerd_gossip"} <= set(folders)
    assert not {"tests", "bench", "scripts", "docs", "pip"} & set(folders)


def test_image_is_small_and_complete(daemon: Daemon) -> None:
    """The build removes parts of packages. All of peerd's modules and the clients of the chart's Jobs still load."""
    assert int(daemon.docker("image", "inspect", "--format", "{{.Size}}", "peerd:labelled")) <= 140_000_000
    script = (
        "import app, importlib, pkgutil\n"
        "for module in pkgutil.walk_packages(app.__path__, 'app.'):\n"
        "    module.name.endswith('__main__') or importlib.import_module(module.name)\n"
        "from kubernetes import client\n"
        "client.CoreV1Api(), client.AppsV1Api()\n"
        "import ssl\n"
        "assert ssl.create_default_context().get_ca_certs()\n"
    )
    daemon.docker("run", "--rm", "--network=none", "--entrypoint=python3", "peerd:labelled", "-c", script)


def test_scanners_find_the_packages_of_the_image(daemon: Daemon) -> None:
    script = "cat /etc/os-release /var/lib/dpkg/status /opt/peerd/lib/*/site-packages/*.dist-info/METADATA"
    lines = set(
        daemon.docker("run", "--rm", "--network=none", "--entrypoint=sh", "peerd:labelled", "-c", script).splitlines()
    )
    debian = ("coreutils", "libc6", "libssl3t64", "serf", "util-linux", "zlib1g")
    assert {"ID=debian", "Name: fastapi", "Name: peerd", *(f"Package: {name}" for name in debian)} <= lines
    assert not {"Package: apt", "Name: aiohttp"} & lines


def test_single_container_is_healthy_and_stops(daemon: Daemon) -> None:
    name = "peerdtest-alone"
    daemon.docker("run", "--detach", f"--name={name}", "--network=none", "--health-interval=1s", "peerd:labelled")
    try:
        Project(daemon).wait_until(
            lambda: daemon.docker("inspect", "--format", "{{.State.Health.Status}}", name).strip() == "healthy",
            lambda: daemon.docker("logs", name),
        )
        daemon.docker("stop", "--time=40", name)
        assert daemon.docker("inspect", "--format", "{{.State.ExitCode}}", name).strip() == "0"
    finally:
        daemon.docker("rm", "--force", "--volumes", name)
