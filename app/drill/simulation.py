"""Simulates containerd's pull of an image on a new node, while the registry is down.

The requests go through the same `ContentAccess` as a real pull, whose upstream always fails. Manifests are really
fetched from peers. Blobs are only authorized and counted.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal

from app.access.checks.content_access import ContentAccess
from app.access.checks.tags import Staleness, Tags
from app.api.models import SimulatedPull
from app.content.digest import Digest
from app.content.image_walk import ImageWalk
from app.content.location import ManifestInRegistry
from app.content.manifest_document import NotAnImage, Platform
from app.content.reference import ImageReference
from app.drill.copies import Copies
from app.drill.new_node import OnNewNode
from app.errors import PeerdError
from app.settings import Settings


@dataclass(frozen=True, slots=True)
class Simulation:
    """Simulates pulls. `new_node` calls `AccessControl.on_new_node`."""

    settings: Settings
    new_node: Callable[[], tuple[ContentAccess, OnNewNode]]
    copies: Copies

    def is_mirrored(self, image: ImageReference) -> bool:
        """Return whether containerd pulls an image through peerd."""
        return self._is_listed(image.registry) or self._is_listed("_default")

    async def digest_of(self, image: ImageReference) -> Digest | None:
        """Return the digest that an image would have in an outage, or None if the cluster knows none."""
        if image.digest is not None:
            return image.digest
        access, _ = self.new_node()
        with suppress(PeerdError):
            tag = await Tags(access.requests).resolve(image.location, Staleness.ALWAYS)
            return tag.resolution.digest
        return None

    async def pull(self, image: ImageReference, platform: Platform, secret: str | None) -> SimulatedPull:
        """Return how a pull would end. `secret` is the pod's pull secret, as an `Authorization` header."""
        if platform.os != "linux":
            return SimulatedPull(obstacle="not_linux", nodes=0)
        if not self.is_mirrored(image):
            return SimulatedPull(obstacle="not_mirrored", nodes=0)
        access, fallbacks = self.new_node()
        walk, nodes = ImageWalk(image, platform, only_best=True), 0
        try:
            for location, _ in walk:
                asked = replace(location, authorization=secret, peers_only=True)
                found = await access.find_manifest(asked, self._staleness(image))
                walk.read(found.data, found.media_type)
            # A foreign layer comes from its own URL.
            blobs = {digest: blob.location for digest, blob in walk.blobs.items() if not blob.urls}
            nodes = min((await self.copies.count(image.location, blobs)).values(), default=0)
            for blob in blobs.values() if access.authorizer.policy.guards_digests else ():
                await access.authorizer.authorize(*access.requests.blob(replace(blob, authorization=secret)))
        except NotAnImage:
            return SimulatedPull(obstacle="no_platform", nodes=0)
        except PeerdError:
            return SimulatedPull(obstacle=await self._obstacle(image, access, fallbacks), nodes=nodes)
        return SimulatedPull(obstacle=None if nodes else "missing_layers", nodes=nodes)

    async def _obstacle(
        self, image: ImageReference, access: ContentAccess, fallbacks: OnNewNode
    ) -> Literal["strict_consent", "no_access", "not_listed", "imported", "unknown_image"]:
        """Return why a request of a simulated pull has failed."""
        if not fallbacks.policy.uses_records:
            return "strict_consent"
        if fallbacks.has_denied:
            return "no_access"
        if image.digest is None and self._staleness(image) is Staleness.IF_KEPT:
            return "not_listed"
        return "imported" if await _is_only_imported(access, image.location) else "unknown_image"

    def _staleness(self, image: ImageReference) -> Staleness:
        """Return what containerd's last attempt at peerd accepts. With `_default`, that comes before the registry."""
        if self._is_listed(image.registry):
            return Staleness.ALWAYS
        return Staleness.IN_OUTAGE if self.settings.air_gapped else Staleness.IF_KEPT

    def _is_listed(self, name: str) -> bool:
        return not self.settings.hosts or any(one.name == name for one in self.settings.hosts)


async def _is_only_imported(access: ContentAccess, image: ManifestInRegistry) -> bool:
    return isinstance(image.reference, str) and await access.requests.context.manifests.is_imported(image)
