"""Creates unique OCI images whose layers are tar files with random bytes (image-spec 1.1).

Random data neither compresses nor repeats, so the sizes in the demo's tables are the bytes sent over the network.
"""

import io
import json
import os
import tarfile
from dataclasses import dataclass, field

from app.content.digest import Digest
from app.content.manifest_document import INDEX_TYPES, MANIFEST_TYPES, BlobDescriptor, Platform

_CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
# Relative sizes of the layers: one large layer and several smaller ones, as in typical images.
_LAYER_SHARES = (24, 16, 12, 8, 4)


@dataclass(frozen=True, slots=True)
class ImagePart:
    """A blob or manifest with its media type."""

    media_type: str
    data: bytes = field(repr=False)
    digest: Digest

    @classmethod
    def of(cls, media_type: str, data: bytes) -> ImagePart:
        """Create a blob or manifest from its bytes, and compute its digest."""
        return cls(media_type, data, Digest.of(data))

    @classmethod
    def of_json(cls, media_type: str, document: object) -> ImagePart:
        """Create a blob or manifest whose bytes are `document`, encoded as JSON."""
        return cls.of(media_type, json.dumps(document).encode())

    def part(self, platform: Platform | None = None) -> dict[str, object]:
        """Return the descriptor by which a manifest or an index refers to this blob or manifest."""
        return BlobDescriptor(self.media_type, self.digest, len(self.data), platform).to_json()


@dataclass(frozen=True, slots=True)
class DemoImage:
    """An image for one platform, with an index."""

    index: ImagePart
    manifest: ImagePart
    blobs: tuple[ImagePart, ...]

    @property
    def size(self) -> int:
        """Number of bytes in one pull."""
        return sum(len(one.data) for one in (self.index, self.manifest, *self.blobs))


def make_image(size: int, platform: Platform) -> DemoImage:
    """Create an image whose layers have `size` random bytes in total."""
    layers = [
        ImagePart.of(_LAYER_TYPE, _tar(f"data/{number}.bin", os.urandom(size * share // sum(_LAYER_SHARES))))
        for number, share in enumerate(_LAYER_SHARES)
    ]
    diff_ids = [str(layer.digest) for layer in layers]  # The layers are not compressed, so these are their digests.
    rootfs = {"type": "layers", "diff_ids": diff_ids}
    fields = {"architecture": platform.architecture, "os": platform.os, "config": {}, "rootfs": rootfs}
    config = ImagePart.of_json(_CONFIG_TYPE, fields)
    manifest = _manifest(MANIFEST_TYPES[0], config=config.part(), layers=[layer.part() for layer in layers])
    return DemoImage(_manifest(INDEX_TYPES[0], manifests=[manifest.part(platform)]), manifest, (config, *layers))


def _manifest(media_type: str, **fields: object) -> ImagePart:
    return ImagePart.of_json(media_type, {"schemaVersion": 2, "mediaType": media_type, **fields})


def _tar(name: str, data: bytes) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        entry = tarfile.TarInfo(name)
        entry.size = len(data)
        tar.addfile(entry, io.BytesIO(data))
    return archive.getvalue()
