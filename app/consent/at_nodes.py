"""Images from other nodes, for containerd to unpack before a pull. Upstream is not asked, so it cannot consent.

No client gets these bytes. But a manifest can list any digest, and so could bring another repository's private layer to
containerd. Therefore nodes must know that each blob belongs to the image's repository.
"""

from app.consent.access import Access, InRegistry, Staleness, scope_of
from app.consent.rule import Mode
from app.content.key import ContentKey
from app.content.location import FileAtUrl, Location, ManifestInRegistry
from app.errors import ContentUnknown
from app.reading.library import Found
from app.reading.manifests import FoundManifest


class AccessAtNodes(Access):
    """Finds blobs and manifests by digest. Its `Library` and `Manifests` must be without `pull_through`."""

    async def find(self, location: Location) -> Found:
        """Find a blob. Raises ContentUnknown."""
        if isinstance(location, FileAtUrl):
            raise ContentUnknown(f"{location.host} is not a registry")
        await self._check(location)
        return await self._library.find(location)

    async def find_manifest(
        self,
        location: ManifestInRegistry,
        staleness: Staleness = Staleness.NEVER,  # noqa: ARG002 -- there are no tags
    ) -> FoundManifest:
        """Find a manifest. Raises ContentUnknown."""
        await self._check(location)
        return await self._manifests.find(location)

    async def _check(self, location: InRegistry) -> None:
        digest = location.reference if isinstance(location, ManifestInRegistry) else location.digest
        if isinstance(digest, str):
            raise TypeError(f"{location} names no digest")
        if self.gate.mode is Mode.CLUSTER:
            return
        key, is_trusted = ContentKey.of_digest(digest), self._upstream.is_trusted(location.registry)
        if not await self.gate.ledger.admit_copy(key, scope_of(location), location.host, is_trusted=is_trusted):
            raise ContentUnknown(f"no node has {digest} as a part of this repository")
