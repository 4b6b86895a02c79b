"""Docker and BuildKit pull images of Docker Hub through a node, which is set in `registry-mirrors`.

The daemon, the node and a registry that replaces Docker Hub run on a separate host without access to other networks.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.compose.daemon import Daemon, running_daemon
from tests.containerd.fleet import HostedNode, RegistryHost, running_registry_host
from tests.containerd.network import network
from tests.support.forked import forked_peerd
from tests.support.needs import UNPACKED
from tests.support.nodes import NO_CONTAINERD, AtLeast, end_node
from tests.support.oci import OciImage, build_image

pytestmark = pytest.mark.system

LAYER_BYTES = 1 << 20


@dataclass(frozen=True)
class Site:
    """A Docker daemon with the node as its mirror."""

    docker: Daemon
    node: HostedNode
    hub: RegistryHost

    def publish(self, name: str) -> OciImage:
        """Push an official image to the registry that replaces Docker Hub."""
        image = build_image(seed=name, layers=1, layer_size=LAYER_BYTES)
        self.hub.publish(image, f"library/{name}")
        return image


@pytest.fixture(scope="module")
def site(new_folder: Callable[[], Path]) -> Iterator[Site]:
    folder = new_folder()
    with network() as net, running_registry_host(folder / "hub", net.host(1)) as hub:
        host = hub.host
        options = (
            *("--cache-min-free", "0"),
            *("--http-addr", "127.0.0.1:5001", "--membership", "static"),
            *("--cache-dir", str(folder / "cache"), "--drain-timeout", "2s"),
            *("--registry", f"docker.io={hub.url}"),
            *NO_CONTAINERD,
        )
        node = HostedNode.start("node", host, [forked_peerd(), "serve", *options], folder / "peerd.log", 5001)
        try:
            node.program.wait_until_ready()
            with running_daemon(folder / "docker", host, "--registry-mirror=http://127.0.0.1:5001") as docker:
                yield Site(docker, node, hub)
        finally:
            end_node(node)


def test_docker_pulls_through_registry_mirrors(site: Site) -> None:
    image = site.publish("app")
    site.docker.docker("pull", "--quiet", "app:1")
    assert site.docker.docker("image", "inspect", "--format={{.Id}}", "app:1").strip() == str(image.config)
    site.node.wait_for_metric("peerd_served_bytes_total", AtLeast(LAYER_BYTES + 1))


def test_buildkit_pulls_through_registry_mirrors(site: Site, tmp_path: Path) -> None:
    site.publish("base")
    (tmp_path / "Dockerfile").write_text("FROM base:1\nLABEL built=yes\n")
    # The client of the daemon's packages: a newer one that was added on its own lacks the plug-in for BuildKit.
    client = shutil.which("docker", path=f"{UNPACKED}:/usr/bin") or "docker"
    with site.node.counting("peerd_served_bytes_total", AtLeast(LAYER_BYTES + 1)):
        subprocess.run(
            [client, "build", "--quiet", "--output", f"type=local,dest={tmp_path / 'out'}", tmp_path],
            check=True,
            timeout=120,
            env=site.docker.environment(DOCKER_BUILDKIT="1"),
        )
        (file,) = (tmp_path / "out").iterdir()
        assert file.stat().st_size == LAYER_BYTES
