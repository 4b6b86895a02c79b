"""overlaybd reads a layer at the registry's blob store, after containerd has pulled that layer through the node."""

from pathlib import Path

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.releases import with_each_release
from tests.support.fake_registry import FakeRegistry, Login
from tests.support.nodes import running_alone
from tests.support.oci import build_image
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import response

pytestmark = pytest.mark.system

CHUNK_BYTES = 256 << 10


@with_each_release
def test_layer_that_only_containerd_has_verified_is_served_for_its_url(
    running_containerd: Containerd, origin: Origin, tmp_path: Path
) -> None:
    containerd, image = running_containerd, build_image(seed=tmp_path.name, layers=1, layer_size=4 * CHUNK_BYTES)
    (layer,) = image.layers
    name = f"{origin.netloc}/team/app@{image.target}"
    FakeRegistry(origin, login=Login.NONE).push("team/app", image)
    options = "--hosts", origin.url, "--hosts-dir", str(tmp_path / "hosts"), "--chunk-size", str(CHUNK_BYTES)
    shared = "--containerd-socket", str(containerd.socket), "--containerd-content-dir", str(containerd.content_dir)
    with Origin.running() as store, running_alone(tmp_path, *options, *shared) as node:
        url = store.at(f"/blobs/{layer}", file(image.blobs[layer], ETag='"1"'))
        origin.blob(image.blobs[layer], always(response(307, Location=url)))
        (tmp_path / origin.netloc).mkdir()
        (tmp_path / origin.netloc / "hosts.toml").write_text(
            f'server = "{origin.url}"\n[host."http://{node.netloc}"]\n'
        )
        containerd.ctr("content", "fetch", *containerd.programs.one_platform, "--hosts-dir", tmp_path, name)

        records = tmp_path / node.name / "v2" / "names"
        node.program.wait_until(
            lambda: any(layer.hex in one.read_text() for one in records.glob("*/*.json")), "storing the redirect"
        )
        before = len(store.asked_for(f"/blobs/{layer}"))
        assert node.ask(f"/blobs/{url}").body == image.blobs[layer]
        assert [one.headers.get("range") for one in store.asked_for(f"/blobs/{layer}")[before:]] == ["bytes=0-0"]
