"""Pulls like a kubelet, by containerd with each platform's configuration files.

Images come from peers, also after restarts.
"""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from app.containerd.mirrors.watcher import MirrorWatcher
from app.settings import Settings, load_settings
from tests.conftest import Cluster
from tests.containerd.folders import write_files
from tests.containerd.kubelet import pull_image
from tests.containerd.releases import Programs, containerd_1, containerd_2
from tests.platforms.platforms import FOLDER, PLATFORMS, Platform
from tests.support.commands import completed
from tests.support.machine import Machine, machine
from tests.support.nodes import PATIENT, AtLeast, Node, wait_until_agreed
from tests.support.oci import OciImage, build_image
from tests.support.registry import PASSWORD, USER, Registry
from tests.support.seeds import sized
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

LAYER_BYTES = sized(200_000, soak=2 << 20)
ACCESSES = sized(["private"], soak=["public", "private"])
"""Of the images that come from a peer. The test of restarts pulls public ones on each platform."""
LOGINS = {"public": (), "private": (USER, PASSWORD)}
DOCUMENTED = {"aks", "containerd-2", "eks-containerd-2", "gke", "k3s", "kind", "rke2", "talos"}
"""The platforms in docs/platforms.md."""


class Kubelet:
    """A machine on which containerd runs with the platform's configuration files."""

    def __init__(self, platform: Platform, host: Machine, files: dict[str, str], log: Path, keys: Path) -> None:
        self._mirrors = Path(platform.mirrors)
        self._keys = keys
        self.name = platform.files
        self._machine = host
        self._files = files
        self._log = log
        self._programs: Programs = containerd_2() if platform.containerd.major >= 2 else containerd_1()
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Write the configuration files and start containerd, as k3s, RKE2 and Talos do."""
        self._machine.run(lambda: write_files(Path("/"), self._files))
        config = self.settings().containerd_config
        command = ["setpriv", "--pdeathsig", "KILL", "--", self._programs.containerd]
        if self._files:  # Otherwise containerd uses its default path.
            command += ["--config", str(config)]
        with self._log.open("ab") as log:
            self._process = self._machine.run(
                lambda: subprocess.Popen(command, env=self._programs.environ, stdout=log, stderr=subprocess.STDOUT)
            )
        wait_until(lambda: self._ctr("version").returncode == 0, explain=self._log.read_text)

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(20)

    def settings(self, **options: str) -> Settings:
        """The settings of a node on this machine."""
        return self._machine.run(lambda: load_settings(options, {}))

    def mirrors(self, registry: Registry, node: Node) -> MirrorWatcher:
        """The mirror files for a node. Call all methods on this machine, with `run`; the node runs on another one."""
        return MirrorWatcher(self.settings(hosts=registry.url, http_addr=node.netloc))

    def run(self, function: Callable[[], object]) -> None:
        self._machine.run(function)

    def pull(self, name: str, *credential: str) -> None:
        """Pull an image, and remove it from containerd."""
        assert self._process is not None
        keys = self._machine.run(lambda: {key.name: key.read_text() for key in self._mirrors.glob(".peerd-*.key")})
        write_files(self._keys, keys)
        pull_image(Path(f"/proc/{self._process.pid}/root{self.settings().containerd_socket}"), name, *credential)
        images = self._ctr("images", "ls", "-q").stdout.split()
        assert self._ctr("images", "rm", "--sync", *images).returncode == 0

    def _ctr(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = ["ctr", "--address", str(self.settings().containerd_socket), "--namespace", "k8s.io", *arguments]
        return self._machine.run(lambda: completed(command, env=self._programs.environ))


@pytest.fixture(scope="module")
def registries(registry: Registry, htpasswd_registry: Registry) -> dict[str, Registry]:
    return {"public": registry, "private": htpasswd_registry}


@pytest.fixture(scope="module")
def keys(new_folder: Callable[[], Path]) -> Path:
    """The nodes' `--hosts-dir`. They cannot see a kubelet's files, so it copies their keys here before each pull."""
    return new_folder()


@pytest.fixture(scope="module")
def options(registries: dict[str, Registry], keys: Path) -> list[str]:
    listed = [f"--registry={one.netloc}={one.url}" for one in registries.values()]
    return [*listed, f"--hosts-dir={keys}"]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(2, *options)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(2, *options, *PATIENT)


@pytest.fixture(scope="module", params=[one for one in PLATFORMS if one.files in DOCUMENTED], ids=lambda one: one.files)
def kubelet(request: pytest.FixtureRequest, new_folder: Callable[[], Path], keys: Path) -> Iterator[Kubelet]:
    platform: Platform = request.param
    root = FOLDER / platform.files
    files = {f"/{path.relative_to(root)}": path.read_text() for path in root.rglob("*") if path.is_file()}
    with machine(files) as host:
        kubelet = Kubelet(platform, host, files, new_folder() / "containerd.log", keys)
        try:
            kubelet.start()
            yield kubelet
        finally:
            kubelet.stop()


@pytest.fixture(scope="module")
def pulled(
    kubelet: Kubelet, registries: dict[str, Registry], patient_nodes: list[Node]
) -> dict[str, tuple[OciImage, str]]:
    """An image for each kind of access, and its name. containerd has pulled it through the first node."""
    images = {}
    for access in ACCESSES:
        registry = registries[access]
        image = build_image(seed=f"{kubelet.name}/{access}", layers=1, layer_size=LAYER_BYTES)
        images[access] = image, registry.publish(image, f"on/{kubelet.name}")
        kubelet.run(kubelet.mirrors(registry, patient_nodes[0]).start)
        kubelet.pull(images[access][1], *LOGINS[access])
    wait_until_agreed(patient_nodes)
    return images


@pytest.mark.parametrize("access", ACCESSES)
def test_second_pull_comes_from_peer(
    access: str,
    kubelet: Kubelet,
    registries: dict[str, Registry],
    patient_nodes: list[Node],
    pulled: dict[str, tuple[OciImage, str]],
) -> None:
    registry, node, (image, name) = registries[access], patient_nodes[1], pulled[access]
    kubelet.run(kubelet.mirrors(registry, node).start)
    size = sum(map(len, image.blobs.values()))
    with node.counting("peerd_received_bytes_total", AtLeast(0.95 * size), source="peer"):
        kubelet.pull(name, *LOGINS[access])
    assert registry.sent(image) <= 1.05 * size


def test_mirrors_survive_restarts(kubelet: Kubelet, registries: dict[str, Registry], nodes: list[Node]) -> None:
    registry, node = registries["public"], nodes[0]
    name = registry.publish(build_image(seed=f"{kubelet.name}/restart", layers=1), f"restart/{kubelet.name}")
    mirrors = kubelet.mirrors(registry, node)
    kubelet.run(mirrors.start)

    def served_after_restart() -> float:
        before = node.settled_metric("peerd_served_bytes_total")
        kubelet.pull(name)
        return node.settled_metric("peerd_served_bytes_total") - before

    kubelet.stop()
    kubelet.start()
    for _ in range(2):  # A running node checks its mirror files every ten seconds.
        kubelet.run(mirrors.check)
    assert served_after_restart() > 0
    kubelet.stop()
    kubelet.run(mirrors.close)
    kubelet.start()
    kubelet.run(kubelet.mirrors(registry, node).start)
    assert served_after_restart() > 0
