"""An OCI image layout on disk (image-spec, "Image Layout Specification").

oci-layout                      {"imageLayoutVersion": "1.0.0"}
index.json                      list of the images, with names
blobs/<algorithm>/<hex>         all manifests, configurations and layers
"""

import json
from pathlib import Path
from typing import Any

from app.client.sinks import sink_for
from app.content.digest import Digest
from app.content.manifest_document import INDEX_TYPES, BlobDescriptor, NotAnImage
from app.content.reference import ImageReference

_REF_NAME = "org.opencontainers.image.ref.name"


class OciLayout:
    """A directory with an OCI layout, created if needed. Existing images stay in it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.mkdir(parents=True, exist_ok=True)
        marker = path / "oci-layout"
        if not marker.exists() and any(path.iterdir()):
            raise NotAnImage(f"{path} contains other files and is not an OCI layout; use an empty directory")
        marker.write_text('{"imageLayoutVersion": "1.0.0"}')

    def blob(self, digest: Digest) -> Path:
        """The file for a blob, an index or a manifest. Creates its directory."""
        path = self._path / "blobs" / digest.algorithm / digest.hex
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def add(self, part: BlobDescriptor, reference: ImageReference) -> None:
        """List a complete image under its tag, as skopeo does. It replaces an image with the same tag."""
        entry = part.to_json()
        if reference.tag:
            entry["annotations"] = {_REF_NAME: reference.tag}
        index = self._path / "index.json"
        entries = json.loads(index.read_bytes()).get("manifests", []) if index.exists() else []
        others = [other for other in entries if not _same(other, entry)]
        document = {"schemaVersion": 2, "mediaType": INDEX_TYPES[0], "manifests": [*others, entry]}
        with sink_for(index) as file:
            file.write(memoryview(json.dumps(document, indent=2).encode()))


def _same(one: dict[str, Any], other: dict[str, Any]) -> bool:
    name = other.get("annotations", {}).get(_REF_NAME)
    if name is None:
        return bool(one["digest"] == other["digest"])
    return bool(one.get("annotations", {}).get(_REF_NAME) == name)
