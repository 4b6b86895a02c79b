"""Remembers the sizes of blobs from recently read manifests, so that upstream need not be asked for them."""

from collections.abc import Iterable

from cachetools import LRUCache

from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor

SIZES_MAX = 20_000


class KnownSizes:
    """Sizes of blobs in bytes, by repository and digest.

    Repositories are separate, because a manifest can claim a wrong size for a blob that other repositories have too.
    """

    def __init__(self) -> None:
        self._sizes: LRUCache[tuple[str, str, Digest], int] = LRUCache(SIZES_MAX)

    def learn(self, registry: str, repository: str, descriptors: Iterable[BlobDescriptor]) -> None:
        """Store the sizes from a manifest of this repository."""
        for one in descriptors:
            self._sizes[registry, repository, one.digest] = one.size

    def get(self, registry: str, repository: str, digest: Digest) -> int | None:
        """The size of a blob, if a manifest named it."""
        return self._sizes.get((registry, repository, digest))
