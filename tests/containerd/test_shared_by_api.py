"""Images in containerd that peerd can read only through containerd's API, which is the default.

The registry is not available.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.support.nodes import PATIENT, AtLeast, Node, running_nodes
from tests.support.oci import OciImage, build_image
from tests.support.ports import free_port

pytestmark = pytest.mark.system

MIB = 1 << 20
REGISTRY = "registry.test"


@dataclass(frozen=True)
class Site:
    """A containerd, the node that shares its images, and another node."""

    containerd: Containerd
    holder: Node
    other: Node
    folder: Path

    def add(self, image: OciImage, name: str) -> None:
        """Import an image, and wait until the other node knows about it."""
        keys = self.other.members()[self.holder.name]["keys"]
        self.containerd.import_image(image.save(self.folder / f"{name}.tar", f"{REGISTRY}/{name}:1"))
        self.other.program.wait_until(
            lambda: self.other.members()[self.holder.name]["keys"] >= keys + len(image.digests),
            f"informed about {name}",
        )


@pytest.fixture(scope="module")
def site(new_folder: Callable[[], Path], running_containerd: Containerd) -> Iterator[Site]:
    containerd, folder = running_containerd, new_folder()
    options = (
        "--registry",
        f"{REGISTRY}=http://127.0.0.1:{free_port()}",
        "--cache-size",
        f"{8 * MIB}",
        "--no-prefetch",
        "--air-gapped",
    )
    sockets = containerd.socket, folder / "none.sock"
    each = [["--insecure-peers", "--containerd-socket", str(socket)] for socket in sockets]
    with running_nodes(folder, 2, *options, *PATIENT, trust=each) as (holder, other):
        yield Site(containerd, holder, other, folder)


def blob(name: str, digest: Digest) -> str:
    return f"/v2/{name}/blobs/{digest}?ns={REGISTRY}"


def test_image_larger_than_cache(site: Site) -> None:
    image = build_image(seed="large", layers=1, layer_size=12 * MIB)
    site.add(image, "large")
    for node in (site.other, site.holder):
        assert node.ask(f"/v2/large/manifests/1?ns={REGISTRY}").body == image.blobs[image.target]
        for digest in (image.config, *image.layers):
            assert node.ask(blob("large", digest)).body == image.blobs[digest]
        assert node.ask(blob("large", image.foreign)).status == 404, "the other platform's manifest does not exist"
        assert node.metric("peerd_corrupt_chunks_total") == 0
    site.holder.wait_for_metric("peerd_uploaded_bytes_total", AtLeast(12 * MIB))


def test_image_deleted_during_download(site: Site) -> None:
    image = build_image(seed="deleted", layers=1, layer_size=4 * MIB)
    site.add(image, "deleted")
    (layer,) = image.layers
    first = site.other.ask(blob("deleted", layer), headers={"Range": "bytes=0-9"})
    assert first.body == image.blobs[layer][:10]
    site.containerd.ctr("images", "rm", "--sync", f"{REGISTRY}/deleted:1")
    rest = site.other.ask(blob("deleted", layer), headers={"Range": f"bytes={3 * MIB}-"})
    assert not rest.correct
    for node in (site.other, site.holder):
        assert node.metric("peerd_corrupt_chunks_total") == 0
