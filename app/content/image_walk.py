"""Finds the manifests and blobs of an image, for `peerd pull` and for preheats. The caller downloads them."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from app.content.digest import Digest
from app.content.location import BlobInRegistry, FileAtUrl, ManifestInRegistry
from app.content.manifest_document import Index, NotAnImage, Platform, read_document
from app.content.reference import ImageReference

INDEX_DEPTH_MAX: Final = 3
"""Indexes may contain indexes, up to a depth that no real image reaches."""


@dataclass(frozen=True, slots=True)
class ImageBlob:
    """A configuration or a layer of `size` bytes.

    A foreign layer, as older Windows images have, also has `urls`, which are tried after the registry. The image is
    still useful without such a layer.
    """

    location: BlobInRegistry
    size: int
    urls: tuple[FileAtUrl, ...]


class ImageWalk:
    """Yields the location and size of each index and manifest, depth first. The first size is unknown.

    The caller passes each document to `read` before it takes the next. Afterwards, `blobs` has each blob once, starting
    with the configuration. `platform` selects one entry of each index; None selects all.
    """

    def __init__(self, image: ImageReference, platform: Platform | None) -> None:
        self.blobs: dict[Digest, ImageBlob] = {}
        self._root = image.location
        self._platform = platform
        self._pending: list[tuple[ManifestInRegistry, int | None, int]] = [(self._root, None, 0)]
        self._depth = 0

    def __iter__(self) -> Iterator[tuple[ManifestInRegistry, int | None]]:
        while self._pending:
            location, size, self._depth = self._pending.pop()
            yield location, size

    def read(self, data: bytes, content_type: str) -> None:
        """Take the current document. Raises NotAnImage if it is invalid or has nothing for the platform."""
        document = read_document(data, content_type)
        if not isinstance(document, Index):
            for one in document.blobs:
                location = BlobInRegistry(self._root.registry, self._root.repository, one.digest)
                urls = tuple(FileAtUrl(url, one.digest) for url in one.urls)
                self.blobs[one.digest] = ImageBlob(location, one.size, urls)
        elif self._depth == INDEX_DEPTH_MAX:
            raise NotAnImage(f"more than {INDEX_DEPTH_MAX} levels of nested indexes")
        else:
            entries = document.manifests if self._platform is None else (document.for_platform(self._platform),)
            for one in reversed(entries):
                self._pending.append((replace(self._root, reference=one.digest), one.size, self._depth + 1))


def skipped_layer(digest: Digest | None, errors: Iterable[Exception]) -> str:
    """The report about a foreign layer that none of its locations provides."""
    return f"foreign layer {digest}: {'; '.join(map(str, errors))}"
