"""What the gate and `access` need to know about kept images. `app.keeping` implements it."""

from typing import Protocol

from app.content.key import ContentKey
from app.content.names import Name, Resolution


class Kept(Protocol):
    """The images that the operator wants the cluster to keep."""

    async def resolution(self, tag: Name) -> Resolution | None:
        """The version that nodes keep of a tag; None if it is not kept."""

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """Whether this is part of an image in a repository, and a holder has found that image deleted."""


class _NothingKept:
    async def resolution(self, tag: Name) -> None:
        """Nothing is kept."""

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:  # noqa: ARG002
        """Nothing is kept."""
        return False


NOTHING_KEPT: Kept = _NothingKept()
