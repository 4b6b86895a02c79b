"""Tells `app.consent` what the cluster keeps, so that pulls work after upstream has deleted an image."""

import asyncio
import logging

from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.reference import ImageReference
from app.errors import BadRequest, SourceError
from app.keeping.facts import Statement
from app.keeping.goal import Goal
from app.keeping.kept_list import KeptList
from app.keeping.placement import ranked
from app.keeping.reports import Reporters

log = logging.getLogger(__name__)

ASKED_MAX, ASK_SECONDS = 2, 1.0
"""How many holders are asked, and for how long each. A client is waiting."""


class KeptVersions:
    """The versions that the holders have. Only the entries of this node's own list count."""

    def __init__(self, kept: KeptList, others: Reporters) -> None:
        self.list = kept
        self._others = others

    async def resolution(self, tag: Name) -> Resolution | None:
        """See `Kept`."""
        for entry in self.list.entries or ():
            if isinstance(image := entry.goal.reference, ImageReference) and image.name == tag:
                return Resolution(None, image.digest) if image.digest else await self.of_image(entry.goal)
        return None

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """See `Kept`."""
        return bool(self.list.entries and self.list.facts.nodes(Statement.DELETED.about(key.text, scope.identity)))

    async def of_image(self, goal: Goal) -> Resolution | None:
        """The digest that this node or another one keeps for an image; None if no holder answers."""
        if (held := self.list.holdings.get(goal.id)) is not None:
            return Resolution(None, Digest.parse(held.version), seen_at=held.seen_at)
        for name in ranked(goal.id, self.list.holders(goal))[:ASKED_MAX]:
            try:
                for report in (await asyncio.wait_for(self._others.goals(name), ASK_SECONDS)).goals:
                    if report.id == goal.id and report.version is not None:
                        return Resolution(None, Digest.parse(report.version), seen_at=report.seen_at)
            except (SourceError, BadRequest, TimeoutError) as error:
                log.debug("%s did not name its version of %s: %s", name, goal.reference, error)
        return None
