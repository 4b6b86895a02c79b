"""Images from other nodes: to unpack before a pull, or to keep although upstream does not provide them.

Upstream is not asked for consent, and no client gets these bytes without it. But a manifest can list any digest, and so
could bring another repository's private layer to containerd. Therefore nodes must know that each blob belongs to the
image's repository.
"""

from typing import Any

from app.consent.access import Access, InRegistry, Staleness, scope_of
from app.consent.rule import Mode
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl, Location, ManifestInRegistry
from app.errors import ContentUnknown
from app.reading.library import Found
from app.reading.manifests import FoundManifest


class AccessAtNodes(Access):
    """Finds blobs and manifests by digest. `otherwise` finds those that no node knows as a part of their repository."""

    def __init__(self, *arguments: Any, otherwise: Access | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._otherwise = otherwise

    async def find(self, location: Location) -> Found:
        """Find a blob. Raises ContentUnknown, and the errors of `otherwise`."""
        if not isinstance(location, FileAtUrl) and await self._is_known(location, location.digest):
            return await self._library.find(location)
        return await self._other(location.digest).find(location)

    async def find_manifest(
        self, location: ManifestInRegistry, staleness: Staleness = Staleness.NEVER
    ) -> FoundManifest:
        """Find a manifest. Raises ContentUnknown, and the errors of `otherwise`."""
        if isinstance(location.reference, Digest) and await self._is_known(location, location.reference):
            return await self._manifests.find(location)
        return await self._other(location.reference).find_manifest(location, staleness)

    async def _is_known(self, location: InRegistry, digest: Digest) -> bool:
        key, is_trusted = ContentKey.of_digest(digest), self._upstream.is_trusted(location.registry)
        return self.gate.mode is Mode.CLUSTER or await self.gate.ledger.admit_copy(
            key, scope_of(location), location.host, is_trusted=is_trusted
        )

    def _other(self, wanted: object) -> Access:
        if self._otherwise is None:
            raise ContentUnknown(f"no node has {wanted} as a part of this repository")
        return self._otherwise
