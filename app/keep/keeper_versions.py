"""Asks keepers, the nodes with a kept copy, which version they have and whether upstream still has it.

This module also checks upstream when another node requests such a check. `app.access` gets the results through
`repositories`, so that pulls work after upstream has deleted an image.
"""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from cachetools import TTLCache

from app.access.node_requests import send_for_node
from app.access.records.replication import KEEPERS_ASKED_MAX
from app.access.repositories import scope_of
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import Platform
from app.content.names import Name
from app.content.reference import ImageReference
from app.content.source import ManifestStat
from app.errors import BadRequest, ContentUnknown, PeerdError
from app.keep.formats import AdvertisementKind, KeptCopy, ranked
from app.keep.goal import Goal
from app.keep.keep_list.kept_list import KeptList
from app.keep.registry_check import check_parts, digest_of
from app.keep.rules import SeenVersion
from app.peer_rpc.calls import GOALS
from app.peer_rpc.documents import GoalQuestion, GoalReport, GoalReports
from app.peer_rpc.nodes import OtherNodes
from app.resolver.manifests import Manifests
from app.upstream.source import UpstreamSource

log = logging.getLogger(__name__)

ASK_SECONDS = 1.0
"""How long to wait for the response of one keeper."""

ASK_AND_CHECK_SECONDS = 2.0
"""How long to wait for the response of a keeper that must ask upstream first."""

CHECK_SECONDS = 1.5
"""The timeout for a request to upstream that this node sends for another node.

It is shorter than ASK_AND_CHECK_SECONDS, so that the response reaches the other node in time.
"""

GOSSIP_SECONDS = 10.0
"""How long this node remembers another node's response that upstream has deleted an image.

After that time, the same information is available from the other node's advertisements in gossip.
"""


class KeeperVersions:
    """Finds out which versions of a goal the keepers have. It knows only the entries of this node's own list."""

    def __init__(self, kept: KeptList, others: OtherNodes, upstream: UpstreamSource, manifests: Manifests) -> None:
        self.list = kept
        self._others = others
        self._upstream = upstream
        self._manifests = manifests
        self._leaving: set[str] = set()
        self._deleted: TTLCache[str, None] = TTLCache(4096, GOSSIP_SECONDS, time.monotonic)

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """Return whether a node that keeps an image has found that upstream has deleted its blob or manifest `key`."""
        advertisement = AdvertisementKind.DELETED.about(key.text, scope.identity)
        return bool(
            self.list.entries and (advertisement in self._deleted or self.list.advertisements.nodes(advertisement))
        )

    def is_deleted_somewhere(self, image: ImageReference, version: str) -> bool:
        """Return whether any keeper has found that upstream has deleted this version of an image."""
        return self.is_deleted(ContentKey(version), scope_of(image.location))

    async def of_keepers(self, goal: Goal) -> list[SeenVersion]:
        """Return the versions in which this node and other nodes keep an image.

        At most KEEPERS_ASKED_MAX other nodes are asked. Until a version is found, a node does not count if it responds
        that it has just given up its copy, because several may do so at once. Nodes of another platform lack the layers
        that this node needs, so they are asked only if no node of this platform has a copy.

        An incomplete copy on this node counts only if no complete copy is found.
        """
        advertisements = self.list.advertisements
        whole = self.list.kept_copies.whole(goal.id)
        kept_copy = self.list.kept_copies.get(goal.id)
        found = [SeenVersion(whole.version, whole.seen_at, whole.was_named)] if whole else []
        others = self.list.keepers(goal) - {advertisements.me}
        left = others & self._of_this_platform()
        of_other_platforms = others - left
        asked = 0
        while asked < KEEPERS_ASKED_MAX:
            if not (found or left):
                left, of_other_platforms = of_other_platforms, frozenset()
            for one in found:  # Only nodes that advertise a version which is not known yet are worth asking.
                left -= self.list.keepers(goal, one.version)
            if not left:
                break
            left -= {name := ranked(goal.id, left)[0]}
            reports = (await self._ask(name, GoalQuestion(goal=goal.id))).goals
            for report in reports:
                with suppress(BadRequest):
                    found.append(SeenVersion(str(Digest.parse(report.version or "")), report.seen_at, report.was_named))
            if found or not reports:
                asked += 1
        return found or ([SeenVersion(kept_copy.version, kept_copy.seen_at)] if kept_copy else [])

    async def was_named(self, goal: Goal) -> bool:
        """Return whether upstream has confirmed the digest of a listed image to any of the nodes that keep it."""
        return any(one.was_named for one in await self.of_keepers(goal))

    async def last_pulled(self, tag: ManifestInRegistry) -> SeenVersion | None:
        """Return the registry's newest answer for a tag, if some node's containerd has that image; otherwise None."""
        found = await self._manifests.last_pulled(tag)
        return None if found is None else SeenVersion(str(found.digest), found.seen_at, was_named=True)

    def _of_this_platform(self) -> frozenset[str]:
        """Return the nodes that advertise the same platform as this node."""
        return self.list.advertisements.nodes(AdvertisementKind.PLATFORM.about(str(Platform.here())))

    # Handing a copy over

    @contextmanager
    def leaving(self, goal: Goal) -> Iterator[None]:
        """Within this block, tell nodes that ask that they cannot rely on this node's copy of a goal."""
        self._leaving.add(goal.id)
        try:
            yield
        finally:
            self._leaving.remove(goal.id)

    def stays(self, goal: Goal) -> bool:
        """Return whether a goal is still listed, and this node is not about to give up its copy."""
        return goal.id not in self._leaving and bool(self.list.entries_of(goal.id))

    async def has_successor(self, goal: Goal, kept_copy: KeptCopy) -> bool:
        """Ask other keepers, and return whether one confirms that it has the same content and is not giving it up."""
        others = self.list.keepers(goal, kept_copy.content) - {self.list.advertisements.me}
        for name in ranked(goal.id, others)[:KEEPERS_ASKED_MAX]:
            reports = (await self._ask(name, GoalQuestion(goal=goal.id))).goals
            if any(_can_replace(one, kept_copy) for one in reports):
                return True
        return False

    # Telling a deletion from a denial

    async def is_at_upstream(self, location: BlobInRegistry | ManifestInRegistry, *, is_public: bool = False) -> bool:
        """Return whether `location` belongs to a kept image, and a node that keeps it can get it from upstream now.

        `is_public` says that the node needs no credential. If the asked nodes report that upstream has deleted blobs or
        manifests, this is recorded for `is_deleted`.
        """
        me = self.list.advertisements.me
        scope = scope_of(location)
        for name, request in sorted(self._requests_to_keepers(location), key=lambda one: one[0] != me)[
            :KEEPERS_ASKED_MAX
        ]:
            question = replace(request, is_public=is_public)
            response = await (self.check(question) if name == me else self._ask(name, question))
            self._deleted.update(
                {AdvertisementKind.DELETED.about(part, scope.identity): None for part in response.deleted}
            )
            if request.part is None and (response.is_at_upstream or response.deleted):
                return response.is_at_upstream
        return False

    def _requests_to_keepers(self, location: BlobInRegistry | ManifestInRegistry) -> list[tuple[str, GoalQuestion]]:
        """Return the keepers to ask whether upstream has a manifest or blob, each with the request to send.

        If `location` is the top-level manifest of a kept image, return the nodes that keep this image. Otherwise it is
        unknown which image contains the digest, so return all nodes that keep some image of the repository.
        """
        goals = [goal for goal, _ in self.list.images_of(scope_of(location))]
        version = str(location.reference) if isinstance(location, ManifestInRegistry) else ""
        of_version = [
            (name, GoalQuestion(goal=goal.id, checks=True))
            for goal in goals
            for name in ranked(goal.id, self.list.keepers(goal, version))
        ]
        goal_of_keeper = {name: goal for goal in goals for name in self.list.keepers(goal)}
        same_platform = self._of_this_platform()
        return of_version or [
            (name, GoalQuestion(goal=goal_of_keeper[name].id, checks=True, part=digest_of(location)))
            for name in sorted(goal_of_keeper, key=lambda one: one not in same_platform)
        ]

    async def stat(self, manifest: ManifestInRegistry) -> ManifestStat:
        """Ask the registry about a manifest, bypassing all caches. Raises PeerdError if the request fails."""
        return await send_for_node(self._upstream, self._upstream.manifest_stat, manifest)

    async def check_parts(self, image: ImageReference, version: str, *, only: str | None = None) -> None:
        """Raise ContentUnknown if upstream lacks a blob or child manifest that this platform needs of an image.

        `version` is the image's digest. If `only` is given, only the blob or manifest with that digest is checked.
        """
        await check_parts(replace(image, digest=Digest.parse(version)), self._manifests, self._upstream, only=only)

    async def check(self, question: GoalQuestion) -> GoalReports:
        """Ask upstream whether it still has an image that this node keeps, and record a deletion.

        The result is empty if this node cannot tell, for example because it has no credential.

        If `question.part` is set, only the manifest or blob with that digest is checked. The result then reports only a
        deletion, and is otherwise empty.
        """
        if not self._manifests.pull_through or (found := self._image_to_check(question)) is None:
            return GoalReports()
        goal, image, kept_copy = found
        location = replace(image, digest=Digest.parse(kept_copy.version)).location
        try:
            if not (question.is_public or await self._upstream.registries.can_log_in(location)):
                return GoalReports()
            if question.part is None:
                await asyncio.wait_for(self.stat(location), CHECK_SECONDS)
                return GoalReports(is_at_upstream=True)
            await asyncio.wait_for(self.check_parts(image, kept_copy.version, only=question.part), CHECK_SECONDS)
        except ContentUnknown:
            self.list.kept_copies.update(goal.id, is_deleted=True)
            return GoalReports(deleted=list(kept_copy.parts))
        except (PeerdError, TimeoutError) as error:
            log.debug("%s could not be checked: %s", location, error)
        return GoalReports()

    def _image_to_check(self, question: GoalQuestion) -> tuple[Goal, ImageReference, KeptCopy] | None:
        """Return the goal, image and kept copy that a request is about, or None if this node has no such copy.

        If `question.part` has the digest of a manifest or blob, the result may be any kept image of the same repository
        that includes this digest.
        """
        entries = self.list.entries_of(question.goal or "")
        if not entries or not isinstance(named := entries[0].goal.reference, ImageReference):
            return None
        for goal, image in self.list.images_of(scope_of(named.location)):
            if (kept_copy := self.list.kept_copies.get(goal.id)) is None:
                continue
            is_meant = goal.id == question.goal if question.part is None else question.part in kept_copy.parts
            if is_meant:
                return goal, image, kept_copy
        return None

    async def _ask(self, name: str, question: GoalQuestion) -> GoalReports:
        seconds = ASK_AND_CHECK_SECONDS if question.checks else ASK_SECONDS
        return await self._others.ask_now(name, GOALS, question, seconds) or GoalReports()


def _can_replace(report: GoalReport, kept_copy: KeptCopy) -> bool:
    """Return whether another node's report shows a copy that can replace this node's `kept_copy`.

    If a model has become private, a copy that was made while it was public might be unreadable for all clients. So such
    a copy counts only if the other node reports it as ready.
    """
    is_same = report.content == kept_copy.content
    return report.stays and is_same and (not kept_copy.is_private or report.is_private or report.state == "ready")
