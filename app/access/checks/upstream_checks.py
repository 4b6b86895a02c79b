"""Asks upstream with one identity, and records the response as an authorization, a denial or neither.

The table "What a response does" in `app.access` lists the effect of each response.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from app.access.checks.fallbacks import Fallbacks
from app.access.formats import DenialExtent
from app.access.records.check_cache import Authorized, CheckCache
from app.access.records.cluster import ClusterRecords
from app.access.records.source import RecordSource
from app.access.request import AccessRequest, ContentVersion, Inconclusive, Kept, UpstreamLookup, check_size
from app.access.rules.decision import ANONYMOUS, Identity, extent_of
from app.access.rules.policy import AccessPolicy
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.errors import (
    ContentUnknown,
    NodeNotLoggedIn,
    PeerdError,
    SourceLied,
    UnknownWithoutLogin,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamDown,
    UpstreamRejected,
    anew,
)
from app.observability.metrics import Metrics
from app.response_date import ResponseDate

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class UpstreamChecks:
    """The steps of an access check for a single identity, which the `Authorizer` combines.

    An authorization is cached for `ttl_seconds`. `clock` must be the clock of `check_cache`.
    """

    policy: AccessPolicy
    record_source: RecordSource
    cluster_records: ClusterRecords
    check_cache: CheckCache
    fallbacks: Fallbacks
    kept: Kept
    metrics: Metrics
    ttl_seconds: float
    clock: Callable[[], float]

    # Cached results

    def remembered(self, request: AccessRequest[T], identity: Identity) -> ContentVersion[T] | None:
        """Return the requested version if the request has a digest and `identity` is already authorized; else None.

        The version has the size that upstream has reported. An anonymous request uses the stored public grant, however
        old it is, if the policy has `shares_results`. Other requests use the check cache, unless their signature has
        expired.
        """
        if request.digest_version is None or request.key is None or identity.expires_at <= time.time():
            return None
        if identity == ANONYMOUS and self.policy.shares_results:
            return request.public_version(self.cluster_records.record(request.key))
        granted = self.check_cache.get(request, identity, self.ttl_seconds)
        return request.digest_version.with_size(granted.size) if isinstance(granted, Authorized) else None

    def cached_denial(self, request: AccessRequest[Any], identity: Identity) -> PeerdError | None:
        """Return a recent denial that should be repeated without asking upstream, or None.

        A cached 404 is not used for a repository or URL on the keep list. Upstream may have gone down since, and the
        client should then get the kept copy.
        """
        if request.digest_version is None and not self.policy.repeats_for_names:
            return None
        decision = self.check_cache.get(request, identity, min(self.ttl_seconds, self.policy.repeat_seconds))
        if isinstance(decision, ContentUnknown) and request.scope in self.kept.scopes():
            return None
        return decision if isinstance(decision, self.policy.cached_denials) else None

    def was_denied(self, request: AccessRequest[Any]) -> bool:
        """Return whether upstream denied the last anonymous request for this content, or the last one in its scope."""
        is_remembered = isinstance(self.check_cache.get(request, ANONYMOUS), UpstreamDenied)
        return is_remembered or self.cluster_records.record(request.scope).is_refused

    # Asking

    async def ask(self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity) -> ContentVersion[T]:
        """Ask upstream with one identity, cache the result, and return the authorized version.

        Upstream's errors are raised, and denials are recorded if the policy has `records_denials`. To record the grant
        that applies during an outage, the caller must also call `accept`.
        """
        if (denial := self.cached_denial(request, identity)) is not None:
            self.metrics.count_access_check("refused", "memory")
            raise anew(denial)
        # Date the result from before the request, because the credential may be revoked while upstream responds.
        began = self.clock()
        try:
            # A token outlives its password, so date the result from the login. Otherwise the token would prolong the
            # authorization, or end a later denial.
            checked_at = began - await lookup.login_age_seconds(identity)
            version = await lookup.ask(identity)
        except UpstreamBlocked:
            self.metrics.count_access_check("unknown", "upstream")
            raise
        except (UpstreamDenied, UpstreamRejected, ContentUnknown) as error:
            if not self.policy.records_denials or isinstance(error, NodeNotLoggedIn):
                raise
            await self._heed_denial(request, lookup, identity, error, requested_at=began)
            raise
        except Inconclusive:
            raise
        except PeerdError as error:
            self.metrics.count_access_check("unknown", "upstream")
            if isinstance(error, SourceLied):
                await self.note_page(request, lookup, identity, error)
            raise
        if identity == ANONYMOUS and self.policy.shares_results and isinstance(request.location, ManifestInRegistry):
            self.cluster_records.record_public_in(request, version.size)
        responded_at = self.clock() - (version.response_date.age_seconds if version.response_date else 0.0)
        self.metrics.count_access_check("given", "upstream" if responded_at >= began else "memory")
        self.check_cache.put(
            request, identity, Authorized(version.key, version.size), requested_at=min(checked_at, responded_at)
        )
        return version

    async def _heed_denial(
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identity: Identity,
        error: PeerdError,
        *,
        requested_at: float,
    ) -> None:
        """End the identity's authorization, and record and cache the denial.

        If the error is a 404 for kept content that upstream has deleted, raise UpstreamDown instead, so that a fallback
        can be served.
        """
        await self._record_denial(request, lookup, identity, error)
        if isinstance(error, ContentUnknown) and self._is_deleted(request):
            # Upstream can no longer say who may read the content, so the rule for outages applies.
            self.metrics.count_access_check("unknown", "upstream")
            raise UpstreamDown(f"{error}; it is kept only for clients that may read it in an outage") from error
        self.metrics.count_access_check("refused", "upstream")
        self.check_cache.put(request, identity, anew(error), requested_at=requested_at)
        if identity == ANONYMOUS and isinstance(error, UpstreamDenied):
            await self._record_anonymous_denial(request, lookup, error)

    async def ask_again(self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity) -> None:
        """Repeat the access check for private content with a digest, even if an authorization is cached.

        The result is only recorded, and errors are ignored. Nothing is done for public or deleted content.
        """
        if not (self.remembered(request, ANONYMOUS) or self._is_deleted(request)):
            with suppress(PeerdError):
                await self.accept(request, lookup, identity, await self.ask(request, lookup, identity))

    # Authorizations

    async def accept(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, version: ContentVersion[T]
    ) -> ContentVersion[T]:
        """Record an authorization from `ask` as a grant, and return the version.

        No grant is recorded if upstream has denied the credential in the meantime. Raises WrongSize if the content does
        not have the size that upstream has reported.
        """
        revision = self.cluster_records.revision
        if identity != ANONYMOUS:
            self.cluster_records.record_private(request.scope)
        await check_size(request, lookup, version)
        if identity == ANONYMOUS or isinstance(self.check_cache.get(request, identity), Authorized):
            response_date = replace(
                self.check_cache.response_date(request, identity), needed_credential=self._needs_credential(request)
            )
            await self.record_source.record_grant(request, identity, version, response_date)
            self.check_cache.note_recorded(request, identity, version.size, revision)
        return version

    def _needs_credential(self, request: AccessRequest[Any]) -> bool:
        """Return whether the request needed a credential. False means that the content may be public."""
        if ANONYMOUS not in request.identities or self.cluster_records.record(request.scope).is_refused:
            return True
        return isinstance(self.check_cache.get(request, ANONYMOUS), PeerdError)

    def end_anonymous_denial(self, request: AccessRequest[Any]) -> None:
        """Record that the scope allows anonymous requests again, after upstream has authorized such a request."""
        if isinstance(self.check_cache.get(request, ANONYMOUS), Authorized):  # Unless it has denied another one since.
            self.cluster_records.record_public(request.scope, self.check_cache.response_date(request, ANONYMOUS))

    async def accept_again(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, version: ContentVersion[T]
    ) -> None:
        """Record a cached authorization from `remembered` as a grant. Raises WrongSize, as `accept` does.

        The earlier request that got the authorization may have failed before it recorded the grant. The write is
        skipped if it would not change the records.
        """
        if identity == ANONYMOUS or self.check_cache.is_recorded(
            request, identity, version.size, self.cluster_records.revision
        ):
            await check_size(request, lookup, version)
        else:
            await self.accept(request, lookup, identity, version)

    # Denials and pages

    async def deny(
        self,
        request: AccessRequest[Any],
        identity: Identity,
        response_date: ResponseDate,
        extent: DenialExtent = DenialExtent.SCOPE,
        key: ContentKey | None = None,
    ) -> None:
        """Record that a credential is denied, until upstream authorizes it again.

        `extent` says whether the denial covers the whole scope, or only the content `key`.
        """
        if extent is DenialExtent.SCOPE:
            for scope in request.scopes:
                self.check_cache.end_authorization(scope, identity)
        await self.record_source.record_denial(request, identity, extent, key, response_date)

    async def note_page(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, error: SourceLied
    ) -> None:
        """Handle a response that is not the content, such as a login or maintenance page.

        By default, the response counts as a login page, and is recorded as a denial of the credential. It counts as a
        maintenance page, and no denial is recorded, in either of these cases:

        - The nodes that keep this content get such a page too (`ClusterRecords.is_maintenance`).
        - The content is on the keep list, and a second request for it succeeds.
        """
        if identity == ANONYMOUS or not self.policy.records_denials:
            return
        if self.policy.uses_records and (
            await self.cluster_records.is_maintenance(request, identity)
            or await self._is_authorized_on_retry(request, lookup, identity)
        ):
            return
        await self._record_denial(request, lookup, identity, error)
        self.check_cache.put(request, identity, anew(error), requested_at=self.clock())

    async def _is_authorized_on_retry(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity
    ) -> bool:
        """Repeat a request that got an HTML page, and return whether the credential gets the real content now.

        A success means that the page was only a brief maintenance page, and not a denial. Only requests for content on
        the keep list are repeated. For other content, the result is False.
        """
        if not self.kept.replicas(request.repository):
            return False
        try:
            version = await lookup.ask(identity)
            await check_size(request, lookup, version)
        except PeerdError:
            return False
        return version.key is not None

    async def _record_anonymous_denial(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], denial: UpstreamDenied
    ) -> None:
        """Record that upstream has denied an anonymous request.

        Only a limited number of denials is stored, and clients can cause new ones by requesting made-up names. So a
        denial for formerly public content counts against a separate limit, and such requests cannot displace it.
        """
        is_new = not self.cluster_records.record(request.scope).is_refused
        self.cluster_records.record_anonymous_denial(request.scope, denial)
        if is_new and await lookup.last_known(ANONYMOUS) is not None:
            self.cluster_records.record_anonymous_denial(request.scope, denial, was_public=True)
        if request.digest_version is None:  # Public content with a digest stays public anyway.
            await self.cluster_records.replication.tell_anonymous_denial(request.scope)

    async def _record_denial(
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, error: PeerdError
    ) -> None:
        """Record `error` as a denial of a credential, so that its grants stop counting.

        `extent_of` says which grants are affected. A 404 is not a denial if the image is known to be deleted, or if the
        node was not logged in.
        """
        if identity == ANONYMOUS:
            return
        if isinstance(error, UnknownWithoutLogin):
            if request.digest_version is not None and not self._is_deleted(request):
                # This 404 is not a denial, but a replica should still check whether the image was deleted.
                await self._ask_replica(request, identity, request.digest_version)
            return
        response_date = error.response_date or ResponseDate.now()
        extent = extent_of(error)
        is_missing = extent is DenialExtent.CONTENT_UNLESS_DELETED
        if extent is DenialExtent.SCOPE:
            await self.deny(request, identity, response_date)
            return
        if is_missing and self._is_deleted(request):
            await self.cluster_records.record_login(request, identity, response_date)
            return
        # Look for a version to deny. The credential may have a grant from before a restart, or under another name, such
        # as a model's commit.
        version = request.digest_version or await lookup.last_known(identity)
        if version is None or version.key is None:
            return
        await self.deny(request, identity, response_date, extent, version.key)
        if is_missing:
            await self._check_404(request, identity, version, error, response_date)

    async def _check_404(
        self,
        request: AccessRequest[T],
        identity: Identity,
        version: ContentVersion[T],
        error: PeerdError,
        response_date: ResponseDate,
    ) -> None:
        """Have a replica request the content for which a credential has got a 404.

        If the replica gets the content, the 404 was a denial, and the credential is denied in the whole scope.
        """
        if (is_at_upstream := await self._ask_replica(request, identity, version)) is None:
            return
        if is_at_upstream and identity.is_own_node_credential:
            self.cluster_records.record_hidden(request.scope)
        extent = extent_of(error, is_at_upstream=is_at_upstream)
        await self.deny(request, identity, response_date, extent, version.key)

    async def _ask_replica(
        self, request: AccessRequest[T], identity: Identity, version: ContentVersion[T]
    ) -> bool | None:
        """After an identity has got a 404, have a replica request the same content, and return whether that works.

        Return None without asking if the content is not in a registry, or if the identity had no access to it before.
        """
        if not isinstance(request.location, BlobInRegistry | ManifestInRegistry):
            return None
        if not await self.fallbacks.was_granted(request, identity, version):
            return None  # Otherwise clients could make the replicas send any number of requests.
        return await self.kept.is_at_upstream(request.location)

    def _is_deleted(self, request: AccessRequest[Any]) -> bool:
        return request.key is not None and self.kept.is_deleted(request.key, request.scope)
