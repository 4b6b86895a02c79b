"""Asks the registry about an image as a pull would, so that the cluster remembers the response in an outage.

Only digests are requested while the cluster knows one for the tag. The tag may have moved, and its new image would
then replace the complete one as the tag's answer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from app.access.background.node_login import NodeLogin
from app.access.checks.authorizer import with_node_credential
from app.access.checks.content_access import ContentAccess
from app.access.checks.requests import in_repository
from app.access.checks.tags import Staleness
from app.access.outages import NoUsableResponse
from app.access.repositories import scope_of
from app.access.rules.decision import Identity, is_refusal
from app.access.rules.facts import PUBLIC, content_id
from app.api.models import RegistryVerdict
from app.content.digest import Digest
from app.content.image_walk import ImageBlob, ImageWalk
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.manifest_document import NotAnImage, Platform
from app.content.reference import ImageReference
from app.drill.copies import Copies
from app.drill.simulation import Simulation
from app.errors import LoginDenied, PeerdError, UpstreamDenied, UpstreamDown
from app.resolver.manifests import FoundManifest

CHECK_SECONDS = 60.0
"""How long the registry may take for all requests about one image, without downloads of layers."""


@dataclass(frozen=True, slots=True)
class RegistryCheck:
    """Checks images at the registry. A `secret` is a pod's pull secret as an `Authorization` header, or None."""

    access: ContentAccess
    login: NodeLogin
    simulation: Simulation
    copies: Copies
    download: Callable[[ImageBlob], Awaitable[None]]

    async def check(
        self,
        image: ImageReference,
        secret: str | None,
        *,
        running: Sequence[Digest],
        platforms: Sequence[Platform],
        fetches: bool,
    ) -> RegistryVerdict:
        """Ask about the `running` digests, and about the manifests and blobs that a pull would need in an outage.

        With `fetches`, also download the blobs that no node has.
        """
        if not self.simulation.is_mirrored(image):
            return RegistryVerdict(outcome="not_mirrored", error=None, fetched_bytes=0)
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                blobs = await self._ask(image, secret, running, platforms)
        except TimeoutError:
            return await self._verdict(image, secret, UpstreamDown(f"{image.registry} does not answer"))
        except PeerdError as error:
            return await self._verdict(image, secret, error)
        verdict = await self._verdict(image, secret, None)
        counts = await self.copies.count(image.location, blobs) if fetches else {}
        missing = [blobs[digest] for digest, count in counts.items() if not count]
        try:
            for blob in missing:
                await self.download(replace(blob, location=replace(blob.location, authorization=secret)))
        except (PeerdError, OSError) as error:
            return verdict.model_copy(update={"error": str(error)})
        return verdict.model_copy(update={"fetched_bytes": sum(blob.size for blob in missing)})

    async def is_authorized(self, image: ImageReference, secret: str | None) -> bool:
        """Return whether some node may know a secret to be allowed in an image's repository."""
        request, facts = in_repository(image.location, Identity(secret)), self.access.authorizer.facts
        return facts.may_be_allowed(request.scope, (await facts.principals(request, request.client)).presented)

    async def _ask(
        self, image: ImageReference, secret: str | None, running: Sequence[Digest], platforms: Sequence[Platform]
    ) -> dict[Digest, ImageBlob]:
        """Send all requests about an image, and return the blobs that the platforms need."""
        location = replace(image.location, authorization=secret, begins_pull=True)
        await self.login.renew(location)
        found: dict[Digest, FoundManifest] = {}
        refusals: dict[Digest, PeerdError] = {}
        for digest in running:
            try:
                found[digest] = await self._manifest(replace(location, reference=digest))
            except PeerdError as error:
                if not is_refusal(error) or await self._is_denial(image, secret, error):
                    raise
                refusals[digest] = error  # The registry may have deleted it after the tag has moved.
        # Only now, because a tag counts only if some node has its manifest.
        wanted = await self.simulation.digest_of(image)
        if wanted is None:
            root = await self.access.find_manifest(location, Staleness.NEVER)
        elif wanted in refusals:
            raise refusals[wanted]
        else:
            root = found.get(wanted) or await self._manifest(replace(location, reference=wanted))
        blobs: dict[Digest, ImageBlob] = {}
        for platform in platforms:
            with suppress(NotAnImage):  # The simulation reports that.
                blobs |= await self._blobs(replace(image, digest=root.digest), root, platform, secret)
        await self._confirm(image, root, blobs.values(), secret)
        return blobs

    async def _manifest(self, location: ManifestInRegistry) -> FoundManifest:
        """Have the registry authorize a manifest, and return it. No fallback takes the place of its response."""
        request, lookup = self.access.requests.manifest(location)
        if location.begins_pull:  # Whatever `--consent-ttl` says.
            request = replace(request, identities=[request.client], begins_pull=True)
        try:
            version = await self.access.authorizer.ask(await with_node_credential(request, lookup), lookup)
        except NoUsableResponse as failure:
            raise failure.error from None
        return await lookup.find(version)

    async def _blobs(
        self, image: ImageReference, root: FoundManifest, platform: Platform, secret: str | None
    ) -> dict[Digest, ImageBlob]:
        walk = ImageWalk(image, platform, only_best=True)
        for location, _ in walk:
            found = root if walk.entry is None else await self._manifest(replace(location, authorization=secret))
            walk.read(found.data, found.media_type)
        return {digest: blob for digest, blob in walk.blobs.items() if not blob.urls}

    async def _confirm(
        self, image: ImageReference, root: FoundManifest, blobs: Collection[ImageBlob], secret: str | None
    ) -> None:
        """Have the registry confirm the blobs that no node knows to be in the repository."""
        authorizer = self.access.authorizer
        known = authorizer.facts.of(scope_of(image.location))
        is_public = known.allows(PUBLIC) and known.shown(content_id(ContentKey.of_digest(root.digest)), PUBLIC)
        for blob in blobs if authorizer.policy.guards_digests and authorizer.policy.uses_records else ():
            request, lookup = self.access.requests.blob(replace(blob.location, authorization=secret))
            await authorizer.confirm(request, lookup)
            if is_public:  # The blob may have been confirmed while the repository was private.
                await authorizer.ask_if_public(request, lookup)

    async def _verdict(self, image: ImageReference, secret: str | None, error: PeerdError | None) -> RegistryVerdict:
        """Describe a check that has ended with `error`. The node credential may have worked in a secret's place."""
        verdict = partial(RegistryVerdict, error=None if error is None else str(error), fetched_bytes=0)
        if error is not None and not is_refusal(error):
            return verdict(outcome="unanswered")
        if await self._is_denial(image, secret, error):
            return verdict(outcome="rejected" if await self._is_rejected(image, secret, error) else "denied")
        return verdict(outcome="accepted" if error is None else "refused")

    async def _is_denial(self, image: ImageReference, secret: str | None, error: PeerdError | None) -> bool:
        """Return whether the pod is denied the whole repository. Without a secret, the node credential decides."""
        if secret is None and not isinstance(error, UpstreamDenied):
            return False
        request, facts = in_repository(image.location, Identity(secret)), self.access.authorizer.facts
        return facts.of(request.scope).denies((await facts.principals(request, request.client)).presented)

    async def _is_rejected(self, image: ImageReference, secret: str | None, error: PeerdError | None) -> bool:
        """Return whether the registry rejects the password itself, and record that for all of its repositories.

        A pull finds that out only for a password that was accepted before. A drill would try any other password once
        for each image, and registries lock an account after some failed logins.
        """
        facts = self.access.authorizer.facts
        request = in_repository(image.location, Identity(secret))
        if (login := (await facts.principals(request, request.client)).login) is None:
            return False
        scope, principal = login
        # Without an error, the node credential has worked, and has hidden how the secret was denied.
        if isinstance(error, LoginDenied | None) and not facts.of(scope).denies(principal):
            location = replace(image.location, authorization=secret)
            if await self.access.requests.context.upstream.registries.rejects_password(location):
                await facts.record_rejected(request, scope, principal)
        return facts.of(scope).denies(principal)
