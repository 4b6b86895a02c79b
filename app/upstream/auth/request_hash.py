"""Keyed hashes of requests with their credentials."""

import json
from dataclasses import dataclass, field

from app.content.keyed_hash import KeyedHash
from app.content.location import BlobInRegistry, FileAtUrl, ManifestInRegistry
from app.upstream.config import normal_registry, normal_repository


@dataclass(frozen=True, slots=True)
class Seal:
    """Computes hashes from a client's credential and the location that it requests."""

    _hash: KeyedHash = field(default_factory=KeyedHash, repr=False)

    def of(self, location: BlobInRegistry | ManifestInRegistry | FileAtUrl) -> bytes:
        """Hash a location and its `Authorization`. For a URL, this includes the query, which may contain a signature."""
        # JSON, so that different lists never give the same text.
        return self._hash.of(json.dumps([*_place(location), location.authorization]))

    def of_text(self, credential: str) -> bytes:
        """Hash a credential alone."""
        return self._hash.of(credential)


def _place(location: BlobInRegistry | ManifestInRegistry | FileAtUrl) -> list[str]:
    if isinstance(location, FileAtUrl):
        return ["file", location.url]
    what, reference = (
        ("manifest", location.reference) if isinstance(location, ManifestInRegistry) else ("blob", location.digest)
    )
    repository = normal_repository(location.registry, location.repository)
    return [what, normal_registry(location.registry), repository, str(reference)]
