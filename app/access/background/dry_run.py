"""Simulates a pull during an outage, on a new node whose only peer is this replica.

A replica (a node with a kept copy) runs such a dry run to find out which clients could get its copy; see `readiness`. A
dry run uses only the grants that are stored with the kept copy or in the access list. Denials apply wherever they are
stored.

If the kept copy lacks a grant that this node's own records or its peers have, the dry run first adds that grant to the
copy's records. So the grants are stored with the copy's bytes, and the result does not depend on other records, which
may be deleted when there are too many.
"""

import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

from app.access.checks.authorizer import Authorizer
from app.access.checks.fallbacks import Fallbacks
from app.access.formats import (
    PUBLIC,
    AccessRecord,
    AccessReport,
    LineKind,
    confirmed_in,
    node_in,
    pod_with,
    principal_in,
    record_id,
    unrestricted_in,
)
from app.access.outages import ALONE, FindFallback, NoUsableResponse, OutageDetector, PullStep
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterRecords
from app.access.records.source import ReadOnlySource
from app.access.request import AccessRequest, Kept, KeptTag, StaleKind
from app.access.rules.decision import Allowed, Denied, Identity, Knowledge, Principals, Verdict, decide
from app.access.rules.policy import AccessPolicy
from app.content.key import ContentKey
from app.content.location import Requested
from app.content.names import Name
from app.content.requester import Requester
from app.content.source import NoCollapser
from app.errors import PeerdError, UpstreamDown
from app.observability.metrics import Metrics
from app.response_date import ResponseDate

# ruff: noqa: ARG002 -- the arguments are those of the base classes

T = TypeVar("T")

ANY_ACCEPTED: Final = "Bearer accepted-before"
"""A placeholder `Authorization` for simulated pulls. It stands for any credential that upstream has accepted before.

A simulation cannot use a real credential, because nodes know only the hashes of credentials.
"""


class DryRun(ReadOnlySource):
    """Decides which requests of a simulated pull are allowed, using the access records stored with one kept copy.

    Attributes:
        records: the copy's access records by ID, including the grants that the simulation has added.
        is_online: whether upstream has just responded to this node. If so, this node should have the needed grants
            itself, and asks its peers only if a grant is missing.
    """

    def __init__(
        self, cluster_records: ClusterRecords, kept: Kept, records: Mapping[str, AccessRecord], *, is_online: bool
    ) -> None:
        self.records = dict(records)
        self.is_online = is_online
        self._cluster_records = cluster_records
        self._kept = kept
        self._taken = set(records)
        self._denied_elsewhere: dict[Name, AccessRecord] = {}
        self._verdicts: dict[ContentKey, Verdict] = {}
        self._first_allowed: dict[Identity, Callable[[], Verdict]] = {}

    def begin_pull(self) -> None:
        """Forget the verdicts of the previous simulated pull, before the next one begins."""
        self._verdicts = {}
        self._first_allowed = {}

    def take_again(self) -> None:
        """Make `consult` collect the grants again, because upstream has given this node new ones."""
        self._taken.clear()

    def add(self, about: ContentKey | Name, record: AccessRecord) -> None:
        """Merge `record` into the kept copy's access record for `about`, which is content or a scope."""
        if record != AccessRecord():
            self.records[record_id(about)] = record | self._record(about)

    @property
    def denial(self) -> Denied | None:
        """Why one of the simulated pull's requests was denied, or None if no request was denied."""
        return next((one for one in self._verdicts.values() if isinstance(one, Denied)), None)

    @property
    def decisions(self) -> list[Callable[[], Verdict]]:
        """Functions that repeat the access decisions of the simulated pull, one for each identity that was allowed.

        The functions use the latest denials, so they show whether the pull would still work.
        """
        return list(self._first_allowed.values())

    async def consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        """Return what the kept copy's access records say about the content, after adding any missing grants to them.

        For a file during an outage, peers may be asked even if no grant is missing. A peer may know that the file is no
        longer public, and a real client would then be denied.
        """
        if record_id(key) not in self._taken:
            self.add(key, await self._grants(request, key, asks_nodes=not self.is_online))
            self._taken.add(record_id(key))
        elif not (self.is_online or request.digest_version or request.parent):
            await self._grants(request, key, asks_nodes=True)
        return self._knowledge(request, key, self._record(key))

    async def verdict(self, request: AccessRequest[Any], identity: Identity, known: Knowledge) -> Verdict:
        """Return whether the kept copy's records authorize an identity, and remember that verdict.

        If the copy has no grant for the identity, look for the grant on this node and then on peers. That search is
        only for the last of `request.identities`, which is the identity that the simulation tests.
        """
        key = known.key
        is_any = identity.authorization == ANY_ACCEPTED
        client = None if is_any else await self._cluster_records.client_of(request, identity)

        def decide_with(record: AccessRecord) -> Verdict:
            now = replace(
                self._knowledge(request, key, record),
                visibility=known.visibility,
                is_unrestricted_by_policy=known.is_unrestricted_by_policy,
            )
            return _for_any_accepted(now) if is_any else decide(now, request.location.requester, client)

        verdict = decide_with(self._record(key))
        for asks_nodes in (False, True) if identity == request.identities[-1] else ():
            if verdict is Denied.UNKNOWN:
                more = await self._grants(request, key, asks_nodes=asks_nodes)
                if isinstance(verdict := decide_with(more | self._record(key)), Allowed):
                    self.add(key, more)
        if isinstance(verdict, Allowed):
            self._first_allowed.setdefault(identity, partial(decide_with, self._record(key)))
        if not isinstance(self._verdicts.get(key), Allowed):
            self._verdicts[key] = verdict
        return verdict

    def _record(self, about: ContentKey | Name) -> AccessRecord:
        return self.records.get(record_id(about)) or AccessRecord()

    def _knowledge(self, request: AccessRequest[Any], key: ContentKey, content: AccessRecord) -> Knowledge:
        scope = self._record(request.scope) | self._denied_elsewhere.get(request.scope, AccessRecord())
        if request.digest_version is None and self._kept.anonymous_denied_on(request.scope):
            scope |= AccessRecord(is_refused=True)
        is_listed = request.scope in self._kept.scopes()
        report = AccessReport(content=content, scope=scope, is_kept=True, is_in_kept_scope=is_listed)
        known = self._cluster_records.knowledge(request, key, report)
        return replace(known, is_deleted=not self.is_online, needs_grant=self.is_online and known.is_by_digest)

    async def _grants(self, request: AccessRequest[Any], key: ContentKey, *, asks_nodes: bool) -> AccessRecord:
        """Collect and return the known grants for the content `key`. Peers are asked only if `asks_nodes`.

        This also updates the kept copy's access record for the repository or URL, by adding this node's own grant and
        the flag `wants_password`.
        """
        scope = request.scope
        report = await self._cluster_records.grants(request, key, asks_nodes=asks_nodes)
        self.add(scope, report.scope.only(node_in(scope)) | AccessRecord(wants_password=report.scope.wants_password))
        if asks_nodes and not self.is_online:
            self._denied_elsewhere[scope] = AccessRecord(is_refused=report.scope.is_refused)
        if report.content.is_public:
            return report.content.only(PUBLIC, pod_with(principal_in(scope)))
        confirmation = report.confirmation(scope) if request.digest_version else AccessRecord()
        implied = report.scope.credentials if confirmation.grants else []
        unrestricted = [unrestricted_in(scope)] if report.is_unrestricted_in(scope) else []
        users = report.scope.only(*implied).users | report.content.users
        grants = dict.fromkeys(implied, confirmation.grants.get(confirmed_in(scope))) | dict.fromkeys(unrestricted)
        return AccessRecord(grants=grants | report.content.grants, users=users)


def _for_any_accepted(known: Knowledge) -> Verdict:
    """Return `Allowed` if some reusable credential, such as a password, may read the content.

    A registry token does not count, because it was valid for only one pull.
    """
    principals = known.access_list.principals(LineKind.ACCEPTED, LineKind.REPLICA) | known.report.content.users.keys()
    if known.report.scope.wants_password or not known.is_by_digest:
        principals.update(known.report.content.credentials)
    verdicts = (decide(known, Requester.NODE, Principals(one)) for one in sorted(principals))
    return next((one for one in verdicts if isinstance(one, Allowed)), Denied.UNKNOWN)


class OfflineAuthorizer(Authorizer):
    """The authorizer for a dry run. It has no cached results, and treats upstream as always down."""

    def __init__(
        self, policy: AccessPolicy, dry_run: DryRun, cluster_records: ClusterRecords, kept: Kept, metrics: Metrics
    ) -> None:
        check_cache = CheckCache(time.monotonic)
        super().__init__(
            replace(policy, shares_results=False),
            cluster_records,
            check_cache,
            _EndlessOutage(),
            collapser=NoCollapser(),
            metrics=metrics,
            ttl_seconds=0.0,
            clock=time.monotonic,
            kept=kept,
        )
        self.fallbacks = _UnreportedFallbacks(dry_run, cluster_records, check_cache, kept, metrics)

    async def kept_version(self, tag: Name) -> KeptTag | None:
        """Return None, so that the dry run resolves tags from this copy alone, and not from other replicas."""
        return None


class _EndlessOutage(OutageDetector):
    def __init__(self) -> None:
        pass

    async def result_or_fallback(
        self,
        request: Hashable,
        location: Requested,
        ask: Callable[[], Awaitable[T]],
        find_fallback: FindFallback[T],
        step: PullStep = ALONE,
    ) -> T:
        failure = NoUsableResponse(UpstreamDown(f"{location} needs upstream"), is_outage=True)
        return await (await self._after_failure(failure, location, find_fallback, step)).serve(failure.error)


class _UnreportedFallbacks(Fallbacks):
    def served_stale(self, kind: StaleKind, what: object, response_date: ResponseDate, reason: PeerdError) -> None:
        """Count and log nothing, because a dry run serves no real client."""
