"""What the gate and `access` need to know about kept images. `app.keeping` implements it."""

from typing import Protocol

from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name, Resolution


class Kept(Protocol):
    """The images that the operator wants the cluster to keep."""

    async def resolution(self, tag: Name) -> Resolution | None:
        """The version that nodes keep of a tag; None if it is not kept."""

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """Whether this is part of an image in a repository, and a holder has found that image deleted."""

    async def is_at_upstream(self, location: ManifestInRegistry) -> bool:
        """Whether a holder of a manifest gets it from upstream now. After a 404, `is_deleted` knows that at once."""


class _NothingKept:
    async def resolution(self, tag: Name) -> None:
        """Nothing is kept."""

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:  # noqa: ARG002
        """Nothing is kept."""
        return False

    async def is_at_upstream(self, location: ManifestInRegistry) -> bool:  # noqa: ARG002
        """Nothing is kept."""
        return False


NOTHING_KEPT: Kept = _NothingKept()
