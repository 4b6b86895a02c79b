"""An OCI image layout on disk (image-spec, "Image Layout Specification").

oci-layout                      {"imageLayoutVersion": "1.0.0"}
index.json                      list of the images, with names
blobs/<algorithm>/<hex>         all manifests, configurations and layers
"""

import json
import threading
from pathlib import Path
from typing import Any

from app.client.sinks import FileSink
from app.content.digest import Digest
from app.content.manifest_document import INDEX_TYPES, BlobDescriptor, NotAnImage
from app.content.reference import ImageReference

_REF_NAME = "org.opencontainers.image.ref.name"


class OciLayout:
    """A directory with an OCI layout, created if needed. Existing images stay in it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        path.mkdir(parents=True, exist_ok=True)
        marker = path / "oci-layout"
        if not marker.exists() and any(path.iterdir()):
            raise NotAnImage(f"{path} contains other files and is not an OCI layout; use an empty directory")
        marker.write_text('{"imageLayoutVersion": "1.0.0"}')

    def blob_sink(self, digest: Digest) -> FileSink:
        """Return the sink for a blob; the file appears when its block ends without an error."""
        return FileSink(self._blob(digest))

    def write_blob(self, digest: Digest, data: bytes) -> None:
        """Write a small document."""
        self._blob(digest).write_bytes(data)

    def add(self, part: BlobDescriptor, reference: ImageReference) -> None:
        """List a complete image under its tag, as skopeo does. It replaces an image with the same tag."""
        entry = part.to_json()
        if reference.tag:
            entry["annotations"] = {_REF_NAME: reference.tag}
        with self._lock:
            others = [other for other in self._entries() if not _same(other, entry)]
            document = {"schemaVersion": 2, "mediaType": INDEX_TYPES[0], "manifests": [*others, entry]}
            with FileSink(self._path / "index.json") as file:
                file.write(memoryview(json.dumps(document, indent=2).encode()))

    def _entries(self) -> list[dict[str, Any]]:
        path = self._path / "index.json"
        if not path.exists():
            return []
        entries: list[dict[str, Any]] = json.loads(path.read_text(encoding="utf-8")).get("manifests", [])
        return entries

    def _blob(self, digest: Digest) -> Path:
        path = self._path / "blobs" / digest.algorithm / digest.hex
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


def _same(one: dict[str, Any], other: dict[str, Any]) -> bool:
    name = other.get("annotations", {}).get(_REF_NAME)
    if name is None:
        return bool(one["digest"] == other["digest"])
    return bool(one.get("annotations", {}).get(_REF_NAME) == name)
