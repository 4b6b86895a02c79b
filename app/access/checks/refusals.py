"""Decides what an error of upstream says about an identity, and records that.

The table "What a response does" in `app.access` lists the effect of each response.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

from app.access.checks.fallbacks import Fallbacks
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterFacts
from app.access.records.store import now_ms
from app.access.request import AccessRequest, Kept, UpstreamLookup, check_size
from app.access.rules.decision import ANONYMOUS, Identity, is_refusal, outcome_of
from app.access.rules.facts import Outcome
from app.access.rules.policy import AccessPolicy
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, Login
from app.errors import (
    ContentUnknown,
    LoginDenied,
    LoginWanted,
    NodeNotLoggedIn,
    PeerdError,
    SourceLied,
    UnknownWithoutLogin,
    UpstreamDenied,
    UpstreamDown,
    anew,
)
from app.upstream.auth.challenge import challenges


@dataclass(frozen=True, slots=True)
class Refusals:
    """Records the refusals that one `Authorizer` gets."""

    policy: AccessPolicy
    facts: ClusterFacts
    check_cache: CheckCache
    fallbacks: Fallbacks
    kept: Kept

    async def heed[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, error: PeerdError
    ) -> PeerdError:
        """Record an error if it is a refusal, and return the error to raise.

        That is UpstreamDown if upstream has deleted a kept image, because it can then no longer say who may read it.
        """
        if isinstance(error, SourceLied):
            await self.note_page(request, lookup, identity, error)
        if not (is_refusal(error) and self.policy.records_denials) or isinstance(error, NodeNotLoggedIn):
            return error
        if not (isinstance(error, ContentUnknown) and request.key is not None and request.is_in_registry):
            await self._heed_refusal(request, lookup, identity, error)
            return error
        if not self.kept.is_deleted(request.key, request.scope):
            await self._heed_404(request, identity, error)
        if not self.kept.is_deleted(request.key, request.scope):
            return error
        if identity.is_node and not isinstance(error, UnknownWithoutLogin):
            await self.facts.record_login(request, identity, now_ms())
        return UpstreamDown(f"{error}; it is kept only for clients that may read it in an outage")

    async def _heed_refusal[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, error: PeerdError
    ) -> None:
        """Record a refusal for what it concerns: one name, the repository, or the password wherever it is used."""
        outcome = _outcome(request, identity, error)
        if not (outcome is Outcome.DENIED and request.is_in_registry and self.policy.uses_records):
            await self._record(request, identity, error, outcome)
            return
        client = await self.facts.principals(request, identity)
        was_allowed = self.facts.may_be_allowed(request.scope, client.presented)
        is_login = isinstance(error, LoginDenied)
        if was_allowed and not is_login and await self._is_about_one_name(request, lookup, identity):
            outcome = None if request.key is None else Outcome.REFUSED
        await self._record(request, identity, error, outcome)
        # A password that was never accepted is not tried again, because registries count the failed logins.
        was_accepted = is_login and client.login and (was_allowed or self.facts.may_be_allowed(*client.login))
        if was_accepted and client.login and await lookup.rejects_password(identity):
            await self.facts.record_rejected(request, *client.login)

    async def _is_about_one_name[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity
    ) -> bool:
        """Return whether the identity never had the denied tag or digest, and still gets an image that it did have.

        Artifactory, for example, responds with 403 for a tag that does not exist.
        """
        had = partial(self.fallbacks.had, request, identity)
        if await had(await lookup.last_key()) or (sample := await lookup.sample()) is None or not await had(sample[0]):
            return False
        try:
            await sample[1].ask(identity, Login())
        except PeerdError:
            return False
        return True

    async def stays_public(self, request: AccessRequest[Any], key: ContentKey | None, error: PeerdError) -> bool:
        """Return whether a client gets a kept image despite a denial or 404, because it was public when it was kept.

        Registries respond with 401 for a deleted repository. While the image is still there, a wrong secret must fail.
        """
        if key is None or isinstance(error, LoginWanted) or outcome_of(error) is Outcome.REFUSED:
            return False
        is_gone = request.client == ANONYMOUS or self.kept.is_deleted(key, request.scope)
        return is_gone and await self.fallbacks.is_kept_as_public(request, key)

    async def _heed_404(self, request: AccessRequest[Any], identity: Identity, error: ContentUnknown) -> None:
        """Record a 404 for a digest. If it is kept, a keeper finds out whether that was a denial or a deletion."""
        is_absent = self.check_cache.is_fresh(request, identity, self.fallbacks.ttl_seconds)
        is_logged_in = not isinstance(error, UnknownWithoutLogin)
        if is_logged_in:
            await self._record(request, identity, error, Outcome.MISSING)
        location = request.location
        is_listed = request.scope in self.kept.scopes()
        # Only for a client that had access. Otherwise any client could make the keepers send any number of requests.
        if is_listed and not isinstance(location, FileAtUrl) and await self.fallbacks.was_granted(request, identity):
            is_at_upstream = await self.kept.is_at_upstream(location, is_public=identity == ANONYMOUS)
            if is_at_upstream and is_logged_in:
                await self._record(request, identity, error, Outcome.HIDDEN)
        elif is_logged_in:
            self.facts.drop_undated(request, is_public=identity == ANONYMOUS, is_absent=is_absent)

    async def note_page[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, error: SourceLied
    ) -> None:
        """Handle a response that is not the content. It counts as a refusal, unless it is a maintenance page."""
        if identity == ANONYMOUS or not self.policy.records_denials:
            return
        if not (self.policy.uses_records and await self._is_maintenance(request, lookup, identity)):
            await self._record(request, identity, error, Outcome.REFUSED)

    async def _is_maintenance[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity
    ) -> bool:
        """Return whether the keepers get a page too, or the page has gone at a second request for kept content.

        If no keeper can tell, their own credential shows what they would have got.
        """
        scope = request.repository
        if (is_for_all := await self.facts.replication.is_maintenance(scope, identity)) or not self.kept.keepers(scope):
            return bool(is_for_all)
        if is_for_all is None and identity.is_own_node_credential and await self.facts.is_of_keepers(request, identity):
            return True
        try:
            version = await lookup.ask(identity, Login())
            await check_size(request, lookup, version)
        except PeerdError:
            return False
        return version.key is not None

    async def _record(
        self, request: AccessRequest[Any], identity: Identity, error: PeerdError, outcome: Outcome | None
    ) -> None:
        self.check_cache.forget(request, identity)
        if outcome is None:
            return
        self.check_cache.note_refused(request, identity, anew(error))
        if self.policy.uses_records or identity == ANONYMOUS:
            wants_password = identity == ANONYMOUS and schemes_of(error) == {"basic"}
            await self.facts.record_refusal(request, identity, outcome, now_ms(), wants_password=wants_password)


def _outcome(request: AccessRequest[Any], identity: Identity, error: PeerdError) -> Outcome | None:
    """Return what a refusal says about an identity, or None if it says nothing."""
    outcome, location = outcome_of(error), request.location
    if request.is_in_registry and request.key is None:
        return outcome if outcome is Outcome.DENIED else None  # Perhaps only the tag is gone; see `tags`.
    if identity == ANONYMOUS and isinstance(location, FileAtUrl) and request.key and "bearer" in schemes_of(error):
        return None  # At a registry, even a public blob needs a token.
    if identity == ANONYMOUS and isinstance(location, BlobInRegistry) and isinstance(error, UpstreamDenied):
        return outcome if error.status == 401 else Outcome.REFUSED  # Stores send a 403 for a blob that they lack.
    return outcome


def schemes_of(error: PeerdError) -> set[str]:
    """Return the kinds of login that an error asks for, such as `basic`."""
    return {one.scheme for one in challenges(error.challenge)} if isinstance(error, UpstreamDenied) else set()
