"""Decides a simulated pull with the code that decides in an outage, but as a node that has just joined would."""

from dataclasses import dataclass, replace
from typing import Any, override

from app.access.checks.fallbacks import Fallbacks
from app.access.outages import Fallback
from app.access.request import AccessRequest, ContentVersion, StaleKind, UpstreamLookup
from app.access.rules.decision import Allowed, Denied, Identity, Knowledge
from app.access.rules.facts import Facts
from app.content.key import ContentKey
from app.errors import PeerdError


@dataclass(eq=False, repr=False)
class OnNewNode(Fallbacks):
    """Decides as a node that has just joined the cluster would, and records no use.

    `has_denied` says whether a request has found no fallback that its client may read.
    """

    has_denied: bool = False

    @override
    async def find[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T]
    ) -> Fallback[ContentVersion[T]] | Denied:
        found = await super().find(request, lookup)
        self.has_denied |= isinstance(found, Denied) or not found.is_reusable  # Such a fallback only raises an error.
        return found

    @override
    def served_stale(self, kind: StaleKind, what: object, seen_at: float, reason: PeerdError) -> None:
        """Count and log nothing, because no real client is served."""

    @override
    async def _consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        """Leave out what this node would not send to a peer, such as its own access and its 404s."""
        known = await super()._consult(request, key)
        return replace(known, facts=Facts(filter(known.facts.is_for_peers, known.facts)))

    @override
    async def _serve[T](
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identity: Identity,
        version: ContentVersion[T],
        known: Knowledge,
        allowed: Allowed,
        reason: PeerdError,
    ) -> ContentVersion[T]:
        return version
