"""skopeo copies images from a real registry through nodes, which can then serve them without the registry."""

import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.commands import skopeo
from tests.support.nodes import PATIENT, Node, wait_until_agreed
from tests.support.oci import Image, blobs_of, hash_of, make_image
from tests.support.registry import Registry
from tests.support.seeds import sized

pytestmark = pytest.mark.system

LAYER_BYTES = sized(48, soak=1024) << 20
"""The size of the largest layer."""

NAME = "team/large"


@pytest.fixture(scope="module")
def image(new_folder: Callable[[], Path], registry: Registry) -> Image:
    """An image in the registry for two platforms, one of which has a large layer."""
    image = make_image(new_folder() / "image", {"amd64": [LAYER_BYTES, 3 << 20, 100], "arm64": [5 << 20, 1]})
    skopeo("copy", "--all", "--dest-tls-verify=false", f"oci:{image.layout}:1", f"docker://{registry.netloc}/{NAME}:1")
    return image


@pytest.fixture(scope="module")
def options(registry: Registry) -> list[str]:
    return ["--registry", f"reg.test={registry.url}", "--default-registry", "reg.test"]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(2, *options)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(2, *options, *PATIENT)


@pytest.fixture(scope="module")
def pulled(patient_nodes: list[Node], image: Image, new_folder: Callable[[], Path]) -> dict[str, int]:
    """The blobs that skopeo received through the first node, with their sizes."""
    return copy(patient_nodes[0], new_folder())


def copy(node: Node, folder: Path) -> dict[str, int]:
    """Pull the image through a node, and verify the digests. Returns the size of each blob."""
    skopeo("copy", "--all", "--src-tls-verify=false", f"docker://{node.netloc}/{NAME}:1", f"oci:{folder}/copied:1")
    blobs = blobs_of(folder / "copied")
    for digest in blobs:
        assert hash_of(folder / "copied/blobs/sha256" / digest.removeprefix("sha256:")) == digest
    shutil.rmtree(folder / "copied")
    return blobs


def inspect(node: Node, *arguments: str) -> str:
    return skopeo("inspect", "--tls-verify=false", *arguments, f"docker://{node.netloc}/{NAME}:1")


def test_pulled_image_is_identical(pulled: dict[str, int], image: Image, registry: Registry) -> None:
    assert pulled == image.blobs
    large = image.layers[0]
    assert image.blobs[large] > LAYER_BYTES
    assert registry.sent_of(large) <= image.blobs[large] + 1, (
        "the registry sends the layer once, and one byte more for the request that finds its size"
    )


def test_skopeo_inspect(nodes: list[Node], image: Image) -> None:
    raw = inspect(nodes[0], "--raw")
    assert f"sha256:{hashlib.sha256(raw.encode()).hexdigest()}" == image.index
    assert image.layers[0] in inspect(nodes[0], "--no-tags", "--override-arch=amd64")
    assert image.layers[-1] in inspect(nodes[0], "--no-tags", "--override-arch=arm64")


def test_second_node_serves_image_without_registry(
    patient_nodes: list[Node], pulled: dict[str, int], registry: Registry, tmp_path: Path
) -> None:
    wait_until_agreed(patient_nodes)
    with registry.program.stopped():
        assert copy(patient_nodes[1], tmp_path) == pulled
        assert inspect(patient_nodes[1], "--raw") == inspect(patient_nodes[0], "--raw")
    assert patient_nodes[1].settled_metric("peerd_received_bytes_total", source="upstream") == 0


def test_sha512_blob(nodes: list[Node], registry: Registry) -> None:
    data = made.content("sha512", 3_000_000)
    digest = registry.push_blob("team/other", data, "sha512")
    for node in nodes:
        whole = node.ask(f"/v2/team/other/blobs/{digest}")
        assert (whole.status, whole.headers["docker-content-digest"]) == (200, digest)
        assert whole.body == data
        part = node.ask(f"/v2/team/other/blobs/{digest}", headers={"Range": "bytes=1000000-2999999"})
        assert (part.status, part.body) == (206, data[1_000_000:])
