"""Finds out which of containerd's images are public, so that other nodes can get them during an outage.

containerd may have pulled an image without peerd: before peerd was installed, or while it restarted. containerd does
not record whether the pull needed a credential, and during an outage it is too late to ask. So this node asks the
registry in advance, anonymously. A public manifest can list any digest, so the registry must also confirm the layers
that containerd had from another image.
"""

import asyncio
import logging

from app.access.background.skipped_layers import SkippedParts
from app.access.checks.requests import Requests
from app.access.rules.decision import is_refusal
from app.access.rules.facts import IMPORTER, PUBLIC, content_id
from app.concurrency.timeouts import sleep_until_set
from app.containerd.store.inventory import SharedImage
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.errors import PeerdError

log = logging.getLogger(__name__)

RETRY_SECONDS = 300.0
"""If a registry gave no usable response, it is asked again after this time, or earlier if containerd's images
change."""


class PublicImages:
    """Checks containerd's images in the background, one image at a time. Set `changed` when they change."""

    def __init__(self, requests: Requests, skipped: SkippedParts) -> None:
        self._requests = requests
        self._authorizer = requests.context.authorizer
        self._facts = requests.context.authorizer.facts
        self._skipped = skipped
        self.changed = asyncio.Event()
        self._answered: set[ManifestInRegistry] = set()

    async def run(self) -> None:
        """Check the images after each change, and at least every `RETRY_SECONDS`. Runs until cancelled."""
        while True:
            self.changed.clear()
            await self.check()
            await sleep_until_set(self.changed, RETRY_SECONDS)

    async def check(self) -> None:
        """Find out which of containerd's images are public.

        Imported images, images that were already checked, and repositories that are known to be private are skipped. If
        a registry is unavailable, its remaining images wait for the next check.
        """
        images_by_scope = [(scope, image) for scope, images in self._facts.local.images().items() for image in images]
        self._answered &= {image.location for _, image in images_by_scope}
        silent: set[str] = set()
        for scope, image in images_by_scope:
            location = image.location
            if location in self._answered or location.registry in silent:
                continue
            if image.is_imported or self._facts.of(scope).denies(PUBLIC):
                continue
            try:
                await self._check_image(image)
            except PeerdError as error:
                log.debug("%s is not known to be public: %s", location, error)
                silent.add(location.registry)
            else:
                self._answered.add(location)

    async def _check_image(self, image: SharedImage) -> None:
        """Find out whether an image is public, with all its parts. Raises PeerdError without a usable response."""
        if await self._is_public(image.location):
            for part in self._skipped.unconfirmed(image, image.location):
                await self._is_public(part)

    async def _is_public(self, part: BlobInRegistry | ManifestInRegistry) -> bool:
        request, lookup = self._requests.part(part)
        content = content_id(lookup.key)
        if self._facts.of(request.scope).shown(content, IMPORTER):  # This is the copy of an imported image.
            return False
        if not self._authorizer.is_confirmed(request):
            error = await self._authorizer.learn(request, lookup)
            if error is not None and not is_refusal(error):
                raise error
        return self._facts.of(request.scope).shown(content, PUBLIC) is not None
