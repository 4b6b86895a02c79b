"""A containerd with an image from a registry that is not mirrored."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.support.oci import MANIFEST, build_image


@contextmanager
def unmirrored_image(folder: Path) -> Iterator[list[str]]:
    """Yield the options of a node whose containerd has an image of 1 GiB from other.test, without its layer."""
    image = build_image(layers=1)
    manifest = json.loads(image.blobs[image.manifest])
    manifest["layers"][0] |= {"digest": str(Digest.of(b"discarded")), "size": 1 << 30}
    data = json.dumps(manifest).encode()
    image.target = Digest.of(data)
    image.blobs[image.target], image.media_types[image.target] = data, MANIFEST
    with closing(Containerd(hosts_dir=folder / "certs.d")) as containerd:
        containerd.start()
        containerd.import_image(image.save(folder / "image.tar", "other.test/app:v1"))
        containerd.ctr("content", "label", image.target, "containerd.io/distribution.source.other.test=app")
        yield [
            *("--hosts", "mirrored.test"),
            *("--containerd-socket", str(containerd.socket)),
            *("--containerd-config", str(containerd.config)),
        ]
