"""Asks the registry whether the blobs and manifests that containerd skips in a pull belong to the repository.

containerd does not request a layer, configuration or manifest that it already has from another image. It finds a layer
by the `diff_id` in the configuration, and ignores the digest in the manifest. So a successful pull does not show that
these *parts* (blobs and manifests) are in the repository. During an outage, access to the repository covers only the
parts that are known to be in it, and it is then too late to ask.

A node does not store a pull secret beyond the requests that bring it, so it cannot wait for the end of a pull to see
what was skipped. Instead, as soon as the node has served a manifest, it asks about each part that the manifest shares
with another image on this node.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from cachetools import LRUCache

from app.access.checks.requests import Requests
from app.access.outages import BACKGROUND_SECONDS, NoUsableResponse
from app.access.records.peers import Question
from app.access.repositories import scope_of
from app.access.rules.decision import is_refusal
from app.access.rules.facts import PUBLIC
from app.concurrency.tasks import Tasks, for_each
from app.containerd.store.inventory import SharedImage
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import children
from app.content.names import Name
from app.errors import PeerdError, UpstreamDenied
from app.resolver.manifests import FoundManifest

log = logging.getLogger(__name__)

Part = BlobInRegistry | ManifestInRegistry

PULLS_MAX = 64
"""How many recently pulled manifests are remembered. containerd may request a layer that pulls from two repositories
share from only one of them."""

BATCH_MAX = 128
"""How many parts of one manifest are considered, and how many the node asks about after one request of a client. An
image with more layers cannot run, so a longer manifest must not cost more requests or memory."""

PARTS_MAX = 4096
"""How many parts may wait for the registry. It is also how many refused parts are remembered, so as to repeat
them only for a pull of their own image."""

REQUESTS_AT_ONCE = 4


class SkippedParts:
    """Checks in the background that the blobs and manifests which containerd may skip are in the pulled repository."""

    def __init__(self, requests: Requests, tasks: Tasks) -> None:
        self._requests = requests
        self._authorizer = requests.context.authorizer
        self._local = requests.context.authorizer.facts.local
        self._tasks = tasks
        self._pulls: LRUCache[tuple[Name, Digest], frozenset[Digest]] = LRUCache(PULLS_MAX)
        self._settled: LRUCache[ManifestInRegistry, SharedImage] = LRUCache(PARTS_MAX)
        self._refused: LRUCache[Part, None] = LRUCache(PARTS_MAX)
        self._asking: set[Part] = set()

    def manifest_served(self, location: ManifestInRegistry, found: FoundManifest, *, is_pull: bool) -> None:
        """After a manifest was served, start asking the registry which blobs and manifests are in its repository.

        The node asks about the images that containerd already has from this repository. containerd may have pulled
        those images without peerd, so this client's credential may be the first one available.

        `is_pull` says that the client is containerd. The node then also asks about the blobs and manifests that this
        image shares with other images, because containerd may skip them.
        """
        scope = scope_of(location)
        parts = []
        if is_pull:
            listed = children(found.data, found.media_type)[: BATCH_MAX + 1]
            self._pulls[scope, found.digest] = frozenset(one.digest for one in listed if not one.is_document)
            parts += self._in_containerd(location, {found.digest, *(one.digest for one in listed)})
            for part in parts:  # A 404 may have been a denial that has ended since.
                self._refused.pop(part, None)
            parts += self._in_other_pulls(location)
        for image in self._local.images().get(scope, ()):
            if len(parts) < PARTS_MAX and self._settled.get(image.location) != image:
                parts += (missing := self.unconfirmed(image, location))
                if not missing:
                    self._settled[image.location] = image
        self._begin(location, parts)

    def blob_served(self, location: BlobInRegistry) -> None:
        """After a blob was served, start checking the layers that recent pulls from other repositories have too."""
        self._begin(location, self._in_other_pulls(location))

    def unconfirmed(self, image: SharedImage, served: Part) -> list[Part]:
        """Return the parts of an image in containerd about which the registry should be asked."""
        parts = () if image.is_imported else (_part(served, digest, image) for digest in image.blobs)
        return list(self._sift(parts))

    def _in_containerd(self, served: Part, digests: Collection[Digest]) -> list[Part]:
        """Return the blobs and manifests among `digests` that containerd may skip, because it has images with them.

        If containerd already has one of the manifests, it skips everything below that manifest.
        """
        parts: list[Part] = []
        for digest in digests:
            for _, image in self._local.images_with(digest)[:1]:
                below = (image.blobs | image.absent) - {image.root} if digest in image.documents else ()
                parts += [_part(served, one, image) for one in (digest, *below)]
        return parts

    def _in_other_pulls(self, served: Part) -> list[Part]:
        """Return the blobs that are in recent pulls from both the repository of `served` and another repository."""
        scope = scope_of(served)
        own = {digest for (name, _), listed in self._pulls.items() if name == scope for digest in listed}
        shared = {digest for (name, _), listed in self._pulls.items() if name != scope for digest in listed & own}
        return [_part(served, digest) for digest in shared]

    def _sift(self, parts: Iterable[Part]) -> Iterator[Part]:
        """Yield the parts that the registry must be asked about, and store the proof of those that a label proves."""
        for part in parts:
            request, lookup = self._requests.part(part)
            if part in self._refused or self._authorizer.is_confirmed(request):
                continue
            if not self._local.store_download_proof(Question(request.scope, lookup.key, part.host)):
                yield part

    def _begin(self, served: Part, parts: Iterable[Part]) -> None:
        """Start confirming `parts` with the credential of the request `served`."""
        unasked = (one for one in dict.fromkeys(parts) if one not in self._asking)
        new = list(islice(self._sift(unasked), BATCH_MAX))
        if new and len(self._asking) < PARTS_MAX and not self._authorizer.spares_registry(served):
            self._asking.update(new)
            task = self._tasks.create_task(self._confirm_all(served, list(new)), name=f"parts of {served}")
            task.add_done_callback(lambda _task: self._asking.difference_update(new))

    async def _confirm_all(self, served: Part, parts: list[Part]) -> None:
        async def confirm(part: Part) -> None:
            try:
                async with asyncio.timeout(BACKGROUND_SECONDS):
                    request, lookup = self._requests.part(replace(part, authorization=served.authorization))
                    await self._authorizer.confirm(request, lookup)
                    await self._share_if_public(part)
            except (PeerdError, TimeoutError) as error:
                has_expired = isinstance(error, UpstreamDenied) and error.status == 401
                if isinstance(error, PeerdError) and is_refusal(error) and not has_expired:
                    log.info("%s is listed in a manifest, but the registry does not confirm it: %s", part, error)
                    self._refused[part] = None
                else:
                    cause = str(error) or "the registry does not answer"
                    log.warning("%s stays unconfirmed until the next pull, and so may other parts: %s", part, cause)
                    parts.clear()

        await for_each(parts, confirm, at_once=REQUESTS_AT_ONCE)

    async def _share_if_public(self, part: Part) -> None:
        """If this node has a part from another registry, where it is still public, let that copy count for this one.

        No node may ever download a skipped base layer from this registry, and an outage would then find no copy.
        """
        request, lookup = self._requests.part(part)
        question = Question(request.scope, lookup.key, part.host)
        digest = Digest.parse(lookup.key.text)
        for scope, image in self._local.images_with(digest):
            is_public = digest in image.from_host and self._authorizer.facts.of(scope).allows(PUBLIC)
            if is_public and image.location.host != part.host:
                if not self._local.report(question).is_vouched:
                    request, lookup = self._requests.part(_part(image.location, digest, image))
                    with suppress(PeerdError, NoUsableResponse):
                        await self._authorizer.ask(replace(request, begins_pull=True), lookup)
                self._local.note_use(question, is_here=True, is_vouched=self._local.report(question).is_vouched)
                return


def _part(served: Part, digest: Digest, image: SharedImage | None = None) -> Part:
    """Return the location of a digest in the repository of `served`, without a credential.

    The location is a manifest if `image` has the digest as a manifest or index, and otherwise a blob.
    """
    kind = ManifestInRegistry if image is not None and digest in image.documents else BlobInRegistry
    return kind(served.registry, served.repository, digest, requester=served.requester)
