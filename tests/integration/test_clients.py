"""Pulls by clients that send the registry in the path.

skopeo and Podman take it from registries.conf, and crane and oras from the image name.
"""

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.commands import output_of, skopeo, skopeo_command
from tests.support.conda_programs import conda_folder
from tests.support.needs import installed, need_root
from tests.support.nodes import AtLeast, Node, running_alone
from tests.support.oci import Image, blobs_of, make_image
from tests.support.ports import free_port
from tests.support.registry import Registry, running_registry
from tests.support.traces import discarding_changes

pytestmark = pytest.mark.system


@dataclass(frozen=True)
class Client:
    """Runs the client programs with a separate configuration in `folder`."""

    folder: Path

    def configure(self, *, location: str, mirror: str, registry: str = "quay.test") -> None:
        """Set the address of a registry, and a mirror for it."""
        (self.folder / "registries.conf").write_text(
            f'[[registry]]\nprefix = "{registry}"\nlocation = "{location}"\ninsecure = true\n'
            f'[[registry.mirror]]\nlocation = "{mirror}"\ninsecure = true\n'
        )
        (self.folder / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')

    def run(self, program: str, *arguments: str | Path) -> str:
        """Run a program. Returns its output."""
        return output_of(
            [program, *arguments],
            timeout=120,
            env={**os.environ, "CONTAINERS_REGISTRIES_CONF": str(self.folder / "registries.conf")},
        )

    def skopeo(self, *arguments: str | Path) -> str:
        return self.run(*skopeo_command(), "--registries-conf", self.folder / "registries.conf", *arguments)

    def podman(self, *arguments: str | Path) -> str:
        need_root()  # Rootless Podman depends on how the machine and the user are set up.
        storage = ("--root", self.folder / "root", "--runroot", self.folder / "run", "--storage-driver", "vfs")
        return self.run(*discarding_changes("/etc", "/var/lib"), installed("podman", "podman"), *storage, *arguments)


@pytest.fixture
def client() -> Iterator[Client]:
    with TemporaryDirectory(prefix="peerd-") as folder:  # Podman accepts no path longer than 50 characters.
        yield Client(Path(folder))


def pushed(folder: Path, registry: Registry) -> Image:
    """Push an image to the registry as `org/app:v1`."""
    image = make_image(folder, {"amd64": [100_000]})
    skopeo(
        "copy", "--all", "--dest-tls-verify=false", f"oci:{image.layout}:1", f"docker://{registry.netloc}/org/app:v1"
    )
    return image


@pytest.fixture(scope="module")
def image(new_folder: Callable[[], Path], registry: Registry) -> Image:
    """The image in the registry quay.test."""
    return pushed(new_folder() / "quay", registry)


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path], registry: Registry) -> Iterator[Node]:
    """A node whose registry for docker.io has another image with the same name."""
    with running_registry(new_folder()) as hub:
        pushed(new_folder() / "hub", hub)
        places = {"quay.test": registry, "quay.test:5000": registry, "docker.io": hub}
        options = [word for name, place in places.items() for word in ("--registry", f"{name}={place.url}")]
        with running_alone(new_folder(), *options) as node:
            yield node


def test_registry_in_path_of_mirror(client: Client, node: Node, image: Image) -> None:
    client.configure(location=f"127.0.0.1:{free_port()}", mirror=f"{node.netloc}/quay.test")
    copy = client.folder / "copy"
    client.skopeo("copy", "--all", "docker://quay.test/org/app:v1", f"oci:{copy}:v1")
    (found,) = json.loads((copy / "index.json").read_text())["manifests"]
    assert found["digest"] == image.index
    client.podman(
        "pull", "--quiet", "--arch=amd64", "--signature-policy", client.folder / "policy.json", "quay.test/org/app:v1"
    )
    assert image.index in client.podman("image", "inspect", "quay.test/org/app:v1")


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("crane pull --insecure --format=oci {image} {copy}", id="crane"),
        pytest.param("oras copy --from-plain-http --to-oci-layout {image} {copy}:v1", id="oras"),
    ],
)
def test_image_name_starts_with_node(client: Client, node: Node, image: Image, command: str) -> None:
    program, *arguments = command.split()
    copy = client.folder / "copy"
    with node.counting("peerd_served_bytes_total", AtLeast(100_001)):
        client.run(
            str(conda_folder(program) / program),
            *(one.format(image=f"{node.netloc}/quay.test/org/app:v1", copy=copy) for one in arguments),
        )
        assert image.index in {one["digest"] for one in json.loads((copy / "index.json").read_text())["manifests"]}
        assert blobs_of(copy) == image.blobs


def test_registry_with_port_in_path_of_mirror(client: Client, node: Node, image: Image) -> None:
    mirror = f"{node.netloc}/quay.test_5000"
    client.configure(location=f"127.0.0.1:{free_port()}", mirror=mirror, registry="quay.test:5000")
    index = client.skopeo("inspect", "--raw", f"docker://quay.test:5000/org/app@{image.index}")
    assert json.loads(index)["manifests"]


def test_mirror_without_path_serves_only_default_registry(
    client: Client, node: Node, registry: Registry, image: Image
) -> None:
    client.configure(location=registry.netloc, mirror=node.netloc)
    (found,) = json.loads(client.skopeo("inspect", "--raw", "docker://quay.test/org/app:v1"))["manifests"]
    assert (
        found
        == json.loads((image.layout / "blobs/sha256" / image.index.removeprefix("sha256:")).read_text())["manifests"][0]
    )


def test_docker_needs_no_registry_in_path(node: Node) -> None:
    reply = node.ask("/v2/org/app/manifests/v1", headers={"User-Agent": "docker/28.2.2 go/go1.24.3"})
    assert (reply.status, reply.headers["oci-namespace"]) == (200, "docker.io")


def test_link_checkers_can_use_head(node: Node) -> None:
    with node.connect() as wire:
        for path in ("/", "/page/page.js", "/docs", "/metrics/prometheus", "/api/v1/status", "/api/v1/events", "/"):
            reply = wire.ask(path, method="HEAD")
            assert (reply.status, reply.body) == (200, b""), path
