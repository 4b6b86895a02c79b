"""The destinations of downloads: memory, a stream, a file that appears only when complete, or an OCI layout."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO, FileIO
from pathlib import Path
from typing import Any, BinaryIO

from app.content.digest import Digest
from app.content.manifest_document import INDEX_TYPES, BlobDescriptor, NotAnImage
from app.content.reference import ImageReference
from app.errors import ContentChanged, PeerdError, Unobtainable
from app.paths import exists, is_file

STANDARD_OUTPUT = Path("/dev/stdout")
_REF_NAME = "org.opencontainers.image.ref.name"


class WriteFailed(PeerdError):
    """The downloaded bytes could not be written."""


class MemorySink(BytesIO):
    """Holds a small document in memory, and refuses more than `limit` bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit

    def write(self, data: Any, /) -> int:
        """Append the bytes; raises Unobtainable beyond the limit."""
        if self.tell() + len(data) > self._limit:
            raise Unobtainable(f"the document has more than the {self._limit} bytes that are accepted")
        return super().write(data)


class _StreamSink(FileIO):
    """Writes to a device, a pipe or standard output as the bytes arrive."""

    def __init__(self, path: Path) -> None:
        # Opening /dev/stdout by name would truncate a file to which the shell appends.
        super().__init__(os.dup(1) if path == STANDARD_OUTPUT else path, "wb")
        self._path = path

    def write(self, data: Any, /) -> int:
        rest = memoryview(data)
        while rest:
            rest = rest[super().write(rest) :]
        return len(data)

    def truncate(self, _size: int | None = None, /) -> int:
        """Raise ContentChanged, because a download cannot start again once its bytes have been written to a stream."""
        raise ContentChanged(
            f"the content changed during the download, and {self._path} has the beginning of the old version; "
            "pull it again"
        )


@contextmanager
def sink_for(path: Path) -> Iterator[BinaryIO]:
    """Open the sink for `path`. Raises WriteFailed.

    A regular file is written to `NAME.partial`, and renamed to `NAME` if the block ends without an error.
    """
    if path == STANDARD_OUTPUT and sys.__stdout__ is None:  # Descriptor 1 may belong to another file by now.
        raise WriteFailed("standard output is closed")
    if path == STANDARD_OUTPUT or (exists(path) and not is_file(path)):
        with _StreamSink(path) as stream:
            yield stream
    else:
        path = path.resolve()  # Replace the target of a symbolic link, not the link.
        partial = path.with_name(f"{path.name}.partial")
        try:
            file = partial.open("wb")
        except OSError as error:
            raise WriteFailed(f"cannot create a file in {path.parent}: {error.strerror}") from error
        try:
            with file:  # Closing writes the buffered bytes, so it can fail too.
                yield file
            partial.replace(path)
        except OSError as error:
            raise WriteFailed(f"cannot write {path}: {error.strerror}") from error
        finally:
            partial.unlink(missing_ok=True)


class OciLayout:
    """A directory with an OCI layout (image-spec, "Image Layout Specification").

    Images can be added to an existing layout. It has these files:

    oci-layout                      {"imageLayoutVersion": "1.0.0"}
    index.json                      list of the images, with names
    blobs/<algorithm>/<hex>         all manifests, configurations and layers
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        path.mkdir(parents=True, exist_ok=True)
        marker = path / "oci-layout"
        if not exists(marker) and any(path.iterdir()):
            raise NotAnImage(f"{path} contains other files and is not an OCI layout; use an empty directory")
        marker.write_text('{"imageLayoutVersion": "1.0.0"}')

    def blob(self, digest: Digest) -> Path:
        """Return the path for a blob, an index or a manifest, and create its directory."""
        path = self._path / "blobs" / digest.algorithm / digest.hex
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def add(self, part: BlobDescriptor, reference: ImageReference) -> None:
        """Add a downloaded image to `index.json`. As in skopeo, the entry is named after the image's tag.

        An entry with the same tag is replaced. If `reference` has no tag, entries with the same digest are replaced.
        """
        entry = part.to_json()
        index = self._path / "index.json"
        entries = json.loads(index.read_bytes()).get("manifests", []) if exists(index) else []
        if reference.tag:
            entry["annotations"] = {_REF_NAME: reference.tag}
            others = [other for other in entries if other.get("annotations", {}).get(_REF_NAME) != reference.tag]
        else:
            others = [other for other in entries if other["digest"] != entry["digest"]]
        document = {"schemaVersion": 2, "mediaType": INDEX_TYPES[0], "manifests": [*others, entry]}
        with sink_for(index) as file:
            file.write(json.dumps(document, indent=2).encode())
