"""Resolves a tag to the digest of its manifest, or to a stale digest if the registry fails.

The request for a tag begins a pull, and the registry's response is the client's verdict. A stale digest authorizes
nothing: its manifest must still pass the authorizer.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any, override

from app.access.checks.authorizer import with_node_credential
from app.access.checks.fallbacks import OWN_CHALLENGE, ask_for_login
from app.access.checks.lookups import AtRegistry
from app.access.checks.requests import Requests, in_repository
from app.access.outages import MANIFEST_SECONDS, Fallback, NoUsableResponse, Waiter
from app.access.repositories import scope_of
from app.access.request import AccessRequest, ContentVersion, KeptTag, UpstreamLookup
from app.access.rules.decision import ANONYMOUS, Denied, Identity, is_refusal, outcome_of
from app.access.rules.facts import THIS_NODE, Outcome
from app.content.key import ContentKey
from app.content.location import Attempt, Login, ManifestInRegistry
from app.content.names import Resolution
from app.content.requester import Requester
from app.errors import (
    ContentUnknown,
    PeerdError,
    SourceLied,
    UnknownWithoutLogin,
    UpstreamDenied,
    UpstreamDown,
    UpstreamRejected,
)
from app.resolver.manifests import by_digest, name_of


class Staleness(Enum):
    """Under which conditions a client accepts a stale tag: one that the registry has not just resolved."""

    NEVER = auto()
    """The client needs the current tag. This is for the node itself, as when it checks kept content."""

    IF_KEPT = auto()
    """The client asks the registry itself next, so it accepts a stale tag only where that would do harm.

    That is so for an image on the keep list if the registry is down, is silent, or sends a maintenance page. The client
    could then wait forever, or mistake the page for a manifest. It is so for any image if containerd has just timed
    out at the registry, and the registry is still down or silent.
    """

    IN_OUTAGE = auto()
    """The client accepts a stale tag if this node finds that the registry is down. This is the default."""

    ALWAYS = auto()
    """The client has already failed to get the tag from the registry, so it accepts a stale tag whenever this node
    gets no usable response, even after a 429."""

    @property
    def is_last_resort(self) -> bool:
        """Whether this node may be the client's last way to resolve the tag, so that a stale tag is useful."""
        return self in (Staleness.IN_OUTAGE, Staleness.ALWAYS)


@dataclass(frozen=True, slots=True)
class ResolvedTag:
    """The digest to which a tag resolves. `failure` is upstream's error if the digest is stale, and otherwise None."""

    resolution: Resolution
    failure: PeerdError | None = None


class TagLookup(AtRegistry[ManifestInRegistry, Resolution]):
    """The lookup for a tag. `missing_for` says when the registry itself has responded to each identity with 404."""

    def __init__(self, requests: Requests, tag: ManifestInRegistry, staleness: Staleness) -> None:
        super().__init__(requests.context, tag)
        self._requests = requests
        self._staleness = staleness
        self.missing_for: dict[Identity, float] = {}

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[Resolution]:
        """Resolve the tag with `identity`. Raises if the request fails."""
        try:
            found = await self._context.manifests.resolve(self._asked(identity, login))
        except ContentUnknown as error:
            if not isinstance(error, UnknownWithoutLogin):
                self.missing_for[identity] = time.time()
            raise
        if found.digest is None:
            raise ContentUnknown(f"{self.location} was resolved without a digest")
        return ContentVersion(ContentKey.of_digest(found.digest), found, found.size, found.seen_at)

    @override
    async def last_key(self) -> ContentKey | None:
        known = await self._context.manifests.last_seen(self.location)
        return None if known is None or known.digest is None else ContentKey.of_digest(known.digest)

    @override
    def by_digest(self, version: ContentVersion[Resolution]) -> tuple[AccessRequest[Any], UpstreamLookup[Any]]:
        """The tag is left out, because anonymous requests may get another image under it."""
        return self._requests.manifest(replace(self.location, reference=version.details.digest or "", as_node=False))

    def error_for(self, client: Identity, errors: Mapping[Identity, PeerdError]) -> PeerdError:
        """Prefer what the node credential has got, which shows whether the tag is gone, to the client's denial."""
        of_node = next((error for identity, error in errors.items() if identity.is_node), None)
        if of_node is None or (client != ANONYMOUS and isinstance(of_node, UpstreamDenied)):
            return errors[client]
        may_log_in = self.location.can_log_in and isinstance(errors[client], UpstreamDenied)
        if may_log_in and isinstance(of_node, ContentUnknown) and not self._takes_404_for_deletion():
            return errors[client]
        return of_node

    def _takes_404_for_deletion(self) -> bool:
        """Return whether the node credential's 404 counts for a client that has yet to log in.

        The 404 may be a denial, so the client should first get the chance to send its own secret. Only as a last resort
        does it get the kept image, or learn that the tag is gone, and only if nodes have had access to the repository.
        """
        scope, authorizer = scope_of(self.location), self._context.authorizer
        had_access = bool(authorizer.kept.keepers(scope)) or authorizer.facts.of(scope).is_member(THIS_NODE)
        return self._staleness.is_last_resort and had_access


class Tags:
    """Resolves tags at upstream, or from what the cluster remembers if upstream gives no usable response."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._outages = requests.context.authorizer.outages
        self._authorizer = requests.context.authorizer
        self._manifests = requests.context.manifests

    async def resolve(self, tag: ManifestInRegistry, staleness: Staleness) -> ResolvedTag:
        """Return the current resolution of a tag, or a stale one if upstream fails and `staleness` allows it.

        Otherwise upstream's error is raised.
        """
        ask, find_fallback = partial(self._current, tag, staleness), partial(self._fallback, tag, staleness)
        waiter = Waiter(self._authorizer.client_of(tag), continues_pull=tag.attempt is Attempt.REPEATED)
        return await self._outages.result_or_fallback(waiter, tag, ask, find_fallback)

    # Asking upstream

    async def _current(self, tag: ManifestInRegistry, staleness: Staleness) -> ResolvedTag:
        try:
            return ResolvedTag(await self._ask(tag, staleness))
        except (ContentUnknown, UpstreamDenied) as error:
            if not staleness.is_last_resort or (kept := await self._kept(tag)) is None:
                raise
            key = ContentKey.of_digest(kept.resolution.digest) if kept.resolution.digest else None
            request, refusals = in_repository(tag, Identity(tag.authorization)), self._authorizer.refusals
            if isinstance(error, UpstreamDenied) and not await refusals.stays_public(request, key, error):
                raise
            return ResolvedTag(kept.resolution, error)
        except NoUsableResponse as failure:
            cause = failure.error
            if isinstance(cause, UpstreamRejected):  # A token server's 4xx. A mirror may still have the old digest.
                raise cause from None
            if isinstance(cause, SourceLied) and staleness is not Staleness.NEVER and (kept := await self._kept(tag)):
                return ResolvedTag(await self._newest(tag, kept), cause)
            raise NoUsableResponse(cause, is_outage=isinstance(cause, UpstreamDown)) from None

    async def _ask(self, tag: ManifestInRegistry, staleness: Staleness) -> Resolution:
        request = replace(in_repository(tag, Identity(tag.authorization)), begins_pull=True)
        request = replace(request, shares_login=staleness is Staleness.NEVER and not tag.begins_pull)
        lookup = TagLookup(self._requests, tag, staleness)
        try:
            return (await self._authorizer.ask(await with_node_credential(request, lookup), lookup)).details
        except (PeerdError, NoUsableResponse) as failure:
            error = failure.error if isinstance(failure, NoUsableResponse) else failure
            if isinstance(error, SourceLied) or (is_refusal(error) and outcome_of(error) is not Outcome.DENIED):
                await self._heed_refusal(tag, lookup.missing_for)
            raise

    async def _heed_refusal(self, tag: ManifestInRegistry, missing_for: Mapping[Identity, float]) -> None:
        """Record a deleted tag, and find out whether the refusal also concerns the image that the tag has referred to.

        A registry may hide a tag behind a 404. So that is an answer only to an identity that had this tag.
        """
        if not self._manifests.pull_through or (known := await self._manifests.last_seen(tag)) is None:
            return
        request, lookup = self._requests.manifest(replace(tag, reference=known.digest or "", can_log_in=False))
        for identity, at in missing_for.items() if tag.requester is Requester.NODE else ():
            if await self._authorizer.fallbacks.had(request, identity, lookup.key):
                await self._manifests.note_deleted(tag, at)
        request = replace(request, identities=[request.client], begins_pull=True)
        with suppress(PeerdError, NoUsableResponse):
            await self._authorizer.ask(await with_node_credential(request, lookup), lookup)

    # Stale tags

    async def _fallback(self, tag: ManifestInRegistry, staleness: Staleness) -> Fallback[ResolvedTag] | Denied | None:
        kept = None if staleness is Staleness.NEVER else await self._kept(tag)
        is_kept = kept is not None and kept.was_named
        is_in_vain = staleness is Staleness.IF_KEPT and self._outages.has_containerd_timed_out(tag)
        if not (staleness.is_last_resort or is_kept or is_in_vain):
            return None
        if (known := await (self._newest(tag, kept) if kept else self._last_known(tag))) is None:
            is_imported = tag.requester is Requester.NODE and await self._manifests.is_imported(tag)
            return Denied.IMPORT if is_imported else None
        is_for_strangers = kept is None and await self._is_for_strangers(tag, known)
        if is_for_strangers and not tag.can_log_in:
            return None

        async def serve(reason: PeerdError) -> ResolvedTag:
            if is_for_strangers:
                await ask_for_login(OWN_CHALLENGE, reason)
            return ResolvedTag(known, reason)

        # Other clients need a real outage, because after a 429 the node's runtime may still get the current tag with
        # its own login.
        is_any_failure_enough = staleness is Staleness.ALWAYS or (kept is not None and tag.requester is Requester.POD)
        return Fallback(serve, MANIFEST_SECONDS, needs_outage=not is_any_failure_enough, accepts_silence=True)

    async def _kept(self, tag: ManifestInRegistry) -> KeptTag | None:
        return await self._authorizer.fallbacks.kept_version(name_of(tag))

    async def _last_known(self, tag: ManifestInRegistry) -> Resolution | None:
        return await self._manifests.last_known(tag, partial(self._is_here, tag))

    async def _is_for_strangers(self, tag: ManifestInRegistry, known: Resolution) -> bool:
        """Return whether the registry may have another image under a tag for this client, or for its pull secret."""
        if known.digest is None or not (tag.authorization or tag.can_log_in):
            return False
        request, lookup = self._requests.manifest(by_digest(tag, known.digest))
        return await self._authorizer.fallbacks.is_for_strangers(request, lookup.key)

    async def _newest(self, tag: ManifestInRegistry, kept_tag: KeptTag) -> Resolution:
        """Return the version to serve for a kept tag in an outage: the kept version, or a newer available one."""
        kept, seen = kept_tag.resolution, await self._last_known(tag)
        if seen is None or kept_tag.is_pinned:
            return seen or kept
        if kept.seen_at and seen.digest != kept.digest and not await self._is_here(tag, seen):
            return kept  # A newer version may be complete only for another platform.
        return max(seen, kept, key=lambda one: one.seen_at)

    async def _is_here(self, tag: ManifestInRegistry, found: Resolution) -> bool:
        """Return whether this node's containerd has a version of a tag that the client may read in an outage."""
        if found.digest is None:
            return False
        listing = self._authorizer.facts.local.images_with(found.digest)
        images = (image for scope, image in listing if scope == scope_of(tag) and found.digest in image.blobs)
        parts = {ContentKey.of_digest(part) for image in images for part in image.blobs}
        request, manifest = self._requests.manifest(by_digest(tag, found.digest))
        for identity in filter(None, (*request.identities, await manifest.node_identity())) if parts else ():
            if await self._authorizer.fallbacks.may_read(request, identity, ContentVersion(manifest.key, None), parts):
                return True
        return False
