"""Keeps an image. The version of an image is the digest of its top-level index or manifest.

Unlike models and files, a kept image can still be pulled after upstream has deleted it.
"""

import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import override

from app.access.background.readiness import ACCEPTED_BEFORE, CheckedCopy, DryRunClient
from app.access.checks.tags import Staleness
from app.access.repositories import scope_of
from app.access.rules.decision import Identity, is_refusal, is_unanswered, outcome_of
from app.access.rules.facts import PUBLIC, Outcome
from app.content.digest import Digest
from app.content.image_walk import ImageWalk
from app.content.manifest_document import Platform
from app.content.names import Name, Resolution
from app.content.reference import ImageReference
from app.errors import ContentUnknown, PeerdError
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.kinds.base import KeepContext, KeptContent, check_kept
from app.keep.rules import (
    Deleted,
    Followed,
    LookupFailed,
    Outage,
    Resolved,
    SeenVersion,
    UpstreamState,
    version_to_keep,
)
from app.puller import PullJob, Via

PARTS_INTERVALS = 10
"""Every PARTS_INTERVALS-th check of a kept image also asks upstream whether it still has each manifest and blob.

To limit the load on upstream, only one node of each platform sends these regular requests.
"""


class KeptImage(KeptContent):
    """An image that this node should keep, listed by digest or by a tag that the node follows."""

    def __init__(self, goal: Goal, context: KeepContext, image: ImageReference) -> None:
        super().__init__(goal, context)
        self._image = image
        self._access = context.access
        self._login = context.login
        self._versions = context.versions
        self._list = context.versions.list

    def _at(self, version: str) -> ImageReference:
        return replace(self._image, digest=Digest.parse(version))

    # Asking upstream

    @override
    async def ask(self, progress: GoalProgress) -> UpstreamState:
        """Ask the registry which digest to keep. If that fails, fall back to a digest that the nodes know.

        Raises PeerdError if neither the registry nor any node knows a digest.
        """
        try:
            await self._login.renew(self._image.location)
            version = await (self._ask_for_digest(progress) if self._image.digest else self._ask_for_tag())
            await self._check_parts(progress, version.version)
        except PeerdError as error:
            return await self._without_upstream(progress, error)
        return Resolved(version)

    @override
    async def deleted_by(self, progress: GoalProgress, error: ContentUnknown) -> Deleted | None:
        """A cleanup may leave the tag. That counts only for the first copy, which replaces no complete version."""
        state = None if self.kept_copy else await self._without_upstream(progress, error)
        return state if isinstance(state, Deleted) else None

    async def _ask_for_tag(self) -> SeenVersion:
        found = await self._access.find_manifest(self._image.location, Staleness.NEVER)
        return SeenVersion(str(found.digest), found.seen_at, was_named=True)

    async def _ask_for_digest(self, progress: GoalProgress) -> SeenVersion:
        """Check that upstream still has an image that is listed by digest, and return its version.

        A digest cannot move, so the request serves only to notice a deletion. To spare upstream, only the first-ranked
        of the nodes with the same copy sends it regularly. The other nodes send it only after a failure, or while
        upstream has not confirmed their copy or is known to have deleted it.
        """
        version = SeenVersion(str(self._image.digest), time.time(), was_named=self._context.pull_through)
        kept_copy = self.kept_copy
        is_well = progress.is_steady and kept_copy is not None and kept_copy.was_named and not kept_copy.is_deleted
        if self._context.pull_through and (not is_well or self._list.is_first_keeper(self.goal)):
            await self._versions.stat(self._image.location)
        return version

    async def _check_parts(self, progress: GoalProgress, version: str) -> None:
        """Raise ContentUnknown if upstream lacks a manifest or blob of the image that this node keeps.

        `version` is the digest to which the listed reference resolves now. Upstream is asked only if the kept copy has
        this digest, requests to registries are allowed, and one of these conditions holds:

        - The regular check is due (every PARTS_INTERVALS calls), and this node ranks first among the nodes with the
          same copy.
        - The last attempt has failed, and the copy is not known to have everything that a pull needs.
        - This node or another node reports the image as deleted.
        """
        kept_copy = self.kept_copy
        if not self._context.pull_through or kept_copy is None or kept_copy.version != version:
            return
        progress.checks += 1
        is_due = progress.checks % PARTS_INTERVALS == 0 and self._list.is_first_keeper(self.goal)
        is_unverified = progress.failures > 0 and not progress.is_checked  # A missing part may be the cause.
        if is_due or is_unverified or kept_copy.is_deleted or self._versions.is_deleted_somewhere(self._image, version):
            await self._versions.check_parts(self._image, version)

    async def _without_upstream(self, progress: GoalProgress, error: PeerdError) -> UpstreamState:
        """Classify a failed request to upstream, and return any state but `Resolved`.

        The result has the version to keep. Raises `error` if no node knows a version.
        """
        is_missing = isinstance(error, ContentUnknown) and self._context.pull_through
        may_be_lost = is_missing or is_unanswered(error)
        kept = await self._kept_versions(progress)
        version = version_to_keep(kept, await self._last_seen() if may_be_lost and not kept else None)
        if version is None:
            if (followed := await self._followed(error, None)) is None:
                raise error
            return followed
        is_denied = is_refusal(error) and outcome_of(error) is Outcome.DENIED
        if is_denied and await self._access.is_kept_as_public(self._at(version.version).location):
            # Docker Hub and Quay respond with 401 for a deleted repository.
            return Deleted(version, is_confirmed=False)
        if not may_be_lost or not await self._is_lost(version, is_missing=is_missing):
            return await self._followed(error, version if kept else None) or LookupFailed(error, version)
        if not is_missing and not self._was_deleted(version):
            return Outage(version)
        return Deleted(version, is_confirmed=is_missing)

    async def _followed(self, error: PeerdError, kept: SeenVersion | None) -> Followed | None:
        """Return the version that pods have pulled, if this node has no credential to ask for the image itself.

        `kept` is the listed digest, or the newest version that any node keeps. Only the registry's response to a pod
        moves the tag, and only once some containerd has that image, because the node can download no missing layer.
        """
        location = self._image.location
        is_locked_out = self._context.pull_through and (is_refusal(error) or is_unanswered(error))
        if not is_locked_out or await self._login.has_credential(location):
            return None
        versions = [kept] if kept else []
        if self._image.digest is None and (pulled := await self._versions.last_pulled(location)) is not None:
            versions.append(pulled)
        if (version := version_to_keep(versions, None)) is None:
            return None
        try:
            await self._access.find_manifest_copy(replace(self._at(version.version).location, peers_only=True))
        except PeerdError:
            return None
        return Followed(version)

    async def _kept_versions(self, progress: GoalProgress) -> list[SeenVersion]:
        if (digest := self._image.digest) is not None:
            kept = [SeenVersion(str(digest), 0.0, await self._versions.was_named(self.goal))]
        else:
            kept = await self._versions.of_keepers(self.goal)
        # Until an attempt fails, this node's own copy counts even if damaged, because containerd may have the rest.
        if (kept_copy := self.kept_copy) is not None and not progress.failures:
            kept.append(SeenVersion(kept_copy.version, kept_copy.seen_at, kept_copy.was_named))
        return kept

    async def _last_seen(self) -> SeenVersion | None:
        known = await self._access.last_seen_unless_replaced(self._image.location)
        return SeenVersion(str(known.digest), known.seen_at) if known else None

    async def _is_lost(self, version: SeenVersion, *, is_missing: bool) -> bool:
        """Return whether upstream's failure to supply a version affects all clients, and not only this node.

        `is_missing` is True if the failure was a 404, and False if it was an outage. A 404 alone proves nothing,
        because a registry may hide a private image from a node that is not logged in.
        """
        location = self._at(version.version).location
        if not await self._login.may_keep(location, is_missing=is_missing):
            return False
        is_hidden = is_missing and self.kept_copy is None and await self._versions.is_at_upstream(location)
        return not is_hidden  # Upstream may hide the image from this node alone.

    def _was_deleted(self, version: SeenVersion) -> bool:
        """Return whether this node, or the node from which it takes over, has found a version to be deleted.

        Otherwise the 404s that nodes have got for the version would count as denials again.
        """
        if (kept_copy := self.kept_copy) is not None and kept_copy.is_deleted:
            return True
        is_found_here = self._kept_copies.is_deleted(self.goal.subject, version.version)
        return is_found_here or self._versions.is_deleted_somewhere(self._image, version.version)

    @override
    async def is_at_upstream(self) -> bool | None:
        """Return whether the registry still has the whole image. None if it fails to respond or may not be asked."""
        return await super().is_at_upstream() if self._context.pull_through else None

    @override
    async def probe(self) -> str:
        """Ask the registry for the image's current digest, bypassing all caches."""
        return str((await self._versions.stat(self._image.location)).digest)

    @override
    async def _expects_no_page(self) -> bool:
        location = self._image.location
        denies_anonymous = self._access.authorizer.facts.of(scope_of(location)).denies(PUBLIC)
        return denies_anonymous or await self._login.has_credential(location)

    @override
    async def is_fetched_with(self, identity: Identity) -> bool:
        """Return whether `identity` is this node's own registry credential."""
        return identity.is_own_node_credential

    @override
    async def _probe_all(self) -> None:
        version = await self.probe()
        await self._versions.check_parts(self._image, version)
        # A node that gives up its copy stops asking upstream, so an outdated denial must end now.
        await self._login.note_accepted(self._at(version).location)

    # Downloading

    @override
    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """Return a job that downloads the image by digest, so that a tag which moves meanwhile changes nothing."""
        return self._job(self._at(version.version) if version else self._image, via)

    @override
    def own_names(self, version: SeenVersion) -> dict[Name, Resolution]:
        """Return a mapping from the image's tag to the kept digest. It is empty if the image has no tag.

        If the image is listed as `tag@digest`, the mapping is only a fallback for when upstream is down or has deleted
        the tag. Normally, clients that request the tag still get upstream's current digest.
        """
        if (tag := self._image.name) is None:
            return {}
        name = Name.of_deleted(tag) if self._image.digest else tag
        return {name: Resolution(None, Digest.parse(version.version), seen_at=version.seen_at)}

    # Checking the copy

    @override
    async def replaces(self, new: KeptCopy, upstream_state: UpstreamState) -> bool:
        """A tag resolves to the newest version that any keeper has, so a node's first copy can replace theirs."""
        if self.kept_copy is not None or self._image.digest or not isinstance(upstream_state, Resolved):
            return await super().replaces(new, upstream_state)
        kept = {one.version for one in await self._versions.of_keepers(self.goal)}
        return bool(kept) and new.version not in kept

    @override
    async def has_left_out(self, kept_copy: KeptCopy) -> bool:
        """Return whether a foreign layer that was unavailable during the download can be fetched now."""
        return await self._finds_more(kept_copy, self._job(self._at(kept_copy.version), Via.COPY))

    @override
    async def as_copy(self, kept_copy: KeptCopy, upstream_state: UpstreamState) -> CheckedCopy:
        """Return the input for the readiness check, which simulates pulls of the image without upstream."""
        image = self._at(kept_copy.version).location
        if isinstance(upstream_state, Followed):
            return self._copy(kept_copy, upstream_state, scope_of(image), [ACCEPTED_BEFORE], image)
        roles = await self._login.roles(
            image, is_missing=isinstance(upstream_state, Deleted) and upstream_state.is_confirmed
        )
        return self._copy(kept_copy, upstream_state, scope_of(image), roles, image)

    @override
    async def pull(self, kept_copy: KeptCopy, client: DryRunClient) -> None:
        """Request all manifests and blobs of the copy as a client would.

        In a simulated outage, the pull uses the listed reference. Otherwise it uses the copy's digest, because upstream
        may have moved the tag since the download.
        """
        image = self._image if client.offline_core else self._at(kept_copy.version)
        access = client.access
        walk = ImageWalk(image, Platform.here())
        for location, _ in walk:
            if isinstance(location.reference, Digest):
                check_kept(kept_copy, location.reference)
            tag = image.tag if location == image.location and image.digest else None
            manifest = replace(location, tag=tag, authorization=client.authorization, requester=access.requester)
            begins_pull = location == image.location and client.offline_core is None
            found = await access.find_manifest(replace(manifest, begins_pull=begins_pull))
            walk.read(found.data, found.media_type)
        for digest, blob in walk.blobs.items():
            with suppress(PeerdError) if blob.urls else nullcontext():  # Clients get a foreign layer from its URL.
                check_kept(kept_copy, digest)
                await access.find(
                    replace(blob.location, authorization=client.authorization, requester=access.requester)
                )
