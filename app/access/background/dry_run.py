"""Simulates a pull on a new node during an outage.

A keeper runs a `DryRun` to find out which clients could get its copy; see `readiness`. The new node's only peer is then
this keeper, so the keeper's own facts decide. If one is missing, it first stores what the peers know, so the result
holds when they are gone.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, override

from app.access.checks.fallbacks import Fallbacks
from app.access.outages import FindFallback, NoUsableResponse, OutageDetector, Waiter
from app.access.records.local import PUBLIC_MS
from app.access.records.peers import Question
from app.access.records.principals import PROVIDER_USER, TOKEN_USER
from app.access.records.store import now_ms
from app.access.request import AccessRequest, KeptTag, StaleKind
from app.access.rules.decision import Allowed, Decision, Denied, Identity, Knowledge, Principals, decide
from app.access.rules.facts import (
    KEPT_AS_PUBLIC,
    PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    UNDATED,
    Contains,
    Facts,
    content_id,
)
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.location import Requested
from app.content.names import Name
from app.content.requester import Requester
from app.errors import PeerdError, UpstreamDown
from app.upstream.hosts import Hosts, Probed

ANY_ACCEPTED: Final = "Bearer accepted-before"
"""A placeholder `Authorization` for simulated pulls. It stands for any credential that upstream has accepted before.

A simulation cannot use a real credential, because nodes know only the hashes of credentials.
"""


@dataclass(eq=False, repr=False)
class DryRun(Fallbacks):
    """Decides which requests of one simulated pull are allowed.

    Attributes:
        is_online: whether upstream has just responded to this node. An import then counts for nothing.
        is_deleted: whether the keeper knows that upstream has deleted the image.
        has_undated: whether a request was allowed by a fact that upstream should confirm: one that this version of
            peerd has not heard, or that an image was public some time ago.
        repeats: for each identity that was allowed, a function that repeats its first decision with the latest facts.
    """

    is_online: bool = False
    is_deleted: bool = False
    has_undated: bool = False
    repeats: dict[Identity, Callable[[], Decision]] = field(default_factory=dict)
    _is_of_image: bool = False
    _decisions: dict[ContentKey, Decision] = field(default_factory=dict)

    @property
    def denial(self) -> Denied | None:
        """Why one of the pull's requests was denied, or None if no request was denied."""
        return next((one for one in self._decisions.values() if isinstance(one, Denied)), None)

    @property
    def is_public(self) -> bool:
        """Whether all parts of an image are public now, or were public when some node kept them."""
        proofs = [one.proof if isinstance(one, Allowed) else None for one in self._decisions.values()]
        are_public = all(
            one is not None and (one.shown_to == KEPT_AS_PUBLIC or (one.shown_to == PUBLIC and self.is_online))
            for one in proofs
        )
        return self._is_of_image and self.policy.guards_digests and are_public and not self.has_undated

    @override
    async def kept_version(self, tag: Name) -> KeptTag | None:
        """Return None, so that tags are resolved from this copy alone, and not from other keepers."""
        return None

    @override
    def served_stale(self, kind: StaleKind, what: object, seen_at: float, reason: PeerdError) -> None:
        """Count and log nothing, because a dry run serves no real client."""

    @override
    async def _consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        return Knowledge(
            content=content_id(key),
            facts=Facts(),
            is_image=request.is_in_registry,
            is_kept=True,
            is_deleted=self.is_deleted,
            is_ready=not (self.is_online or request.is_in_registry),
            shares_imports=not self.is_online,
            is_unrestricted_by_policy=request.is_unrestricted_by_policy,
        )

    @override
    async def _decide(
        self, request: AccessRequest[Any], key: ContentKey, identity: Identity, known: Knowledge
    ) -> Decision:
        self._is_of_image = request.is_in_registry
        client = None if identity.secret == ANY_ACCEPTED else await self.facts.client_in(request, key, identity, known)
        repeat = partial(self._decide_alone, request, key, client, known)
        # The simulation tests the last identity. The others are expected to fail.
        is_missing = isinstance(repeat(), Denied) and identity == request.identities[-1]
        # Without upstream, only another keeper can say that an image was public, and it may soon give up its copy.
        may_inherit = self._is_of_image and not (self.is_online or self.kept.keeps_as_public(key, request.scope))
        if is_missing or (may_inherit and identity.secret is None):
            theirs = await self.facts.consult(request, key)
            if client is not None:
                await self.facts.add_verdicts(request, key, client, theirs)
            self.facts.local.store.add(request.scope, theirs.facts)
            if (inherited := theirs.facts.shown(known.content, KEPT_AS_PUBLIC)) is not None:
                known.facts.add(inherited)
        if isinstance(decision := repeat(), Allowed):
            self.repeats.setdefault(identity, repeat)
            self.has_undated |= decision.proof is not None and self._needs_confirmation(request, decision.proof)
            if client is not None:
                self.facts.record_use(request, client, self._own(request, key, known), decision)
        if not isinstance(self._decisions.get(key), Allowed):
            self._decisions[key] = decision
        return decision

    def _needs_confirmation(self, request: AccessRequest[Any], proof: Contains) -> bool:
        if request.key is None or proof.shown_to == KEPT_AS_PUBLIC:
            return False
        is_still_public = self.facts.of(request.scope).is_public_since(now_ms() - PUBLIC_MS)
        return proof.date == UNDATED or (request.is_in_registry and proof.shown_to == PUBLIC and not is_still_public)

    def _own(self, request: AccessRequest[Any], key: ContentKey, known: Knowledge) -> Knowledge:
        question = Question(request.scope, key, request.location.host, is_for_outage=True)
        facts = Facts((*self.facts.local.report(question).facts, *known.facts))
        if request.scope in self.kept.scopes():  # A new version is checked before it is kept.
            facts.add(Contains(known.content, SOME_CREDENTIAL, UNDATED))
        of_parent = Facts() if request.parent is None else self.facts.of(request.repository)
        return replace(known, facts=facts, of_parent=of_parent)

    def _decide_alone(
        self, request: AccessRequest[Any], key: ContentKey, client: Principals | None, known: Knowledge
    ) -> Decision:
        """Decide by this node's facts. Without `client`, any credential will do that a client can send again."""
        known = self._own(request, key, known)
        if client is not None:
            return decide(known, client, is_pod=request.location.requester is Requester.POD)
        verdicts = list(known.facts.all_verdicts())
        of_no_client = {one.principal for one in verdicts if one.user in (TOKEN_USER, PROVIDER_USER)}
        of_clients = {one.principal for one in verdicts} - of_no_client - {PUBLIC, THIS_NODE}
        decisions = (decide(known, Principals(one)) for one in sorted(of_clients))
        return next((one for one in decisions if isinstance(one, Allowed)), Denied.UNKNOWN)


class EndlessOutage(OutageDetector):
    """Treats upstream as always down."""

    def __init__(self) -> None:
        super().__init__(Hosts(time.monotonic), lambda *_: asyncio.sleep(0, Probed.DOWN), tasks=Tasks(), ttl_seconds=0)

    @override
    async def result_or_fallback[T](
        self, waiter: Waiter, location: Requested, ask: Callable[[], Awaitable[T]], find_fallback: FindFallback[T]
    ) -> T:
        """Serve the fallback, without asking upstream."""
        failure = NoUsableResponse(UpstreamDown(f"{location} needs upstream"), is_outage=True)
        return await (await self._after_failure(waiter, location, failure, find_fallback)).serve(failure.error)
