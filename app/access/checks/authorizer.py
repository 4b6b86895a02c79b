"""Runs the access check for a client's request for a blob, manifest, file or model.

A request that begins a pull goes to upstream. Any other request is served without upstream if the client's verdict is
fresh, and some node knows that the repository contains the digest. A fallback is used only if upstream gives no usable
response. The result is a version of the content, which the caller then opens.
"""

import asyncio
import math
import time
from collections.abc import Hashable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from app.access.checks.fallbacks import Fallbacks
from app.access.checks.refusals import Refusals, schemes_of
from app.access.outages import ANONYMOUS_SECONDS, MANIFEST_SECONDS, NoUsableResponse, OutageDetector, Waiter
from app.access.records.check_cache import Authorized, CheckCache
from app.access.records.cluster import ClusterFacts
from app.access.records.peers import NoPeers, Question
from app.access.records.store import now_ms
from app.access.request import AccessRequest, ContentVersion, Inconclusive, Kept, UpstreamLookup, WrongSize, check_size
from app.access.rules.decision import ANONYMOUS, Identity, Knowledge, current_proof, is_refusal, is_unanswered
from app.access.rules.facts import DENYING, PUBLIC, SOME_CREDENTIAL, UNDATED, content_id
from app.access.rules.policy import AccessPolicy
from app.content.location import Attempt, BlobInRegistry, FileAtUrl, Login, ManifestInRegistry
from app.content.names import Name
from app.content.pull_token import PullToken
from app.errors import (
    ContentUnknown,
    LoginWanted,
    PeerdError,
    SourceLied,
    UpstreamDenied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamUnavailable,
    anew,
    without_frames,
)
from app.observability.metrics import Metrics

STILL_PUBLIC_MS = 3_600_000
"""After this time, a pull with a secret checks again whether its repository is public. Otherwise a repository that has
become private would stay public in outages, as long as all pulls have a secret."""

_NOT_AUTHORIZED = (UpstreamDenied, ContentUnknown, UpstreamUnavailable, UpstreamForbidden, SourceLied, Inconclusive)


class _TooSlow(UpstreamUnavailable):
    def __init__(self) -> None:
        super().__init__("upstream did not answer an anonymous request in time")


@dataclass(frozen=True, slots=True)
class _Response:
    """The version that upstream has authorized, and how many seconds before its return the verdict was given."""

    version: ContentVersion[Any]
    age_seconds: float


@dataclass(eq=False, repr=False)
class Authorizer:
    """Runs the access checks for one `AccessPolicy`. A verdict is fresh for `ttl_seconds`."""

    policy: AccessPolicy
    facts: ClusterFacts
    check_cache: CheckCache
    kept: Kept
    metrics: Metrics
    ttl_seconds: float
    outages: OutageDetector
    fallbacks: Fallbacks

    def __post_init__(self) -> None:
        self.refusals = Refusals(self.policy, self.facts, self.check_cache, self.fallbacks, self.kept)

    async def authorize[T](self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> ContentVersion[T]:
        """Run the access check for a request, and return the version that the client may read.

        Raises:
            UpstreamDenied, ContentUnknown: upstream has denied this client, or does not have the content.
            UpstreamError, SourceLied: upstream gave no usable response, and there is no fallback for this client.
            PeerdError: the errors of `UpstreamLookup.true_size`.
        """
        if self._has_failed_to_log_in(request):
            request = replace(request, identities=[request.client])
        # This comes before the node credential, which may run a credential helper.
        if version := await self._known(request, lookup, dict.fromkeys((request.client, ANONYMOUS))):
            return version
        request = await with_node_credential(request, lookup)
        if version := await self._known(request, lookup, (one for one in request.identities if one.is_node)):
            return version
        location, cache = request.location, self.check_cache
        is_repeated = isinstance(location, ManifestInRegistry) and location.attempt is Attempt.REPEATED
        waiter = Waiter(
            cache.pull(request.repository if isinstance(location, FileAtUrl) else Name(location.host), request.client),
            None if request.begins_pull else cache.request(request, request.client),
            has_digest=request.key is not None,
            continues_pull=is_repeated or (request.is_in_registry and not request.begins_pull),
        )
        ask, find_fallback = partial(self.ask, request, lookup), partial(self.fallbacks.find, request, lookup)
        return await self.outages.result_or_fallback(waiter, location, ask, find_fallback)

    def _has_failed_to_log_in(self, request: AccessRequest[Any]) -> bool:
        """Return whether the request belongs to a pull of containerd whose login was denied.

        containerd 1.6 then requests the manifest as a blob. If it got that anonymously, it would report an unexpected
        media type, and not the failed login.
        """
        is_in_pull = PullToken.of(request.client.secret) is not None
        return is_in_pull and self.check_cache.repeated_denial(request, request.client, self.ttl_seconds) is not None

    async def most_promising[T](self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> Identity:
        """Return the identity for a download without an access check: one that was allowed, or at least not denied."""
        if (node := await lookup.node_identity()) is None:
            return request.client
        known, ranks = self.facts.of(request.scope), {}
        for identity in sorted((request.client, node, ANONYMOUS), key=lambda one: one == ANONYMOUS):
            principal = (await self.facts.principals(request, identity)).presented
            ranks[identity] = not known.allows(principal), known.denies(principal)
        return min(ranks, key=ranks.__getitem__)

    def client_of(self, location: BlobInRegistry | ManifestInRegistry) -> Hashable:
        """Return the `Waiter.client` of a request: a hash of its registry and its credential."""
        return self.check_cache.pull(Name(location.host), Identity(location.authorization))

    def spares_registry(self, location: BlobInRegistry | ManifestInRegistry) -> bool:
        """Return whether a client's pull has met a rate limit or silence, and may cause no further requests."""
        return self.outages.failure_of_pull(self.client_of(location), location) is not None

    # Without upstream

    async def _known[T](
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identities: Iterable[Identity],
        source: str = "memory",
    ) -> ContentVersion[T] | None:
        """Return the requested version if one of `identities` has a fresh verdict that covers it; otherwise None."""
        if request.begins_pull or request.digest_version is None or request.key is None:
            return None
        for identity in (one for one in identities if one.expires_at > time.time()):
            cached = self.check_cache.get(request, identity, self.ttl_seconds)
            if not (cached or self._is_fresh(request, identity)):
                continue
            size = cached.size if cached else None
            if self.policy.uses_records:
                known = Knowledge(content=content_id(request.key), facts=self.facts.of(request.scope))
                client = await self.facts.principals(request, identity, is_accepted=True)
                proof = current_proof(
                    known,
                    client,
                    fresh_since=now_ms() - 1000 * self.ttl_seconds,
                    is_checked=cached is not None,
                    is_manifest=isinstance(request.location, ManifestInRegistry),
                )
                is_rejected = client.login is not None and self.facts.of(client.login[0]).denies(client.login[1])
                if proof is None or is_rejected:
                    continue
                size = proof.size
            lookup.use(identity)
            with suppress(WrongSize):
                await check_size(request, lookup, version := request.digest_version.with_size(size))
                self.metrics.count_access_check("given", source)
                return version
        return None

    def _is_fresh(self, request: AccessRequest[Any], identity: Identity) -> bool:
        return self.policy.shares_results and self.check_cache.is_fresh(request, identity, self.ttl_seconds)

    # What a repository contains

    def is_confirmed(self, request: AccessRequest[Any], *, to: Iterable[str] = (PUBLIC, SOME_CREDENTIAL)) -> bool:
        """Return whether this node knows that the registry has shown the requested digest `to` one of these."""
        known, content = self.facts.of(request.scope), "" if request.key is None else content_id(request.key)
        return any((one := known.shown(content, viewer)) and one.date > UNDATED for viewer in to)

    async def confirm[T](self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> None:
        """Find out whether a repository contains a digest that the client has not requested.

        Raises PeerdError if the registry does not confirm it. That is not recorded as a denial of a credential.
        """
        failure = await self.learn(request, lookup)
        for identity in (await with_node_credential(request, lookup)).identities:
            client = await self.facts.principals(request, identity, is_accepted=True)
            if not self.is_confirmed(request) and self.facts.of(request.scope).is_member(client.presented):
                await self._record(request, identity, await self._send(lookup, identity, Login()))
        if not (self.is_confirmed(request) or self.facts.of(request.scope).denies(PUBLIC)):
            raise failure or ContentUnknown(f"{request.location} is not public")

    async def learn[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], seconds: float | None = None
    ) -> PeerdError | None:
        """Learn from a peer that the repository contains a digest, or else find out whether it is public there.

        Return the error of the anonymous request, if it has failed.
        """
        if request.key and self.policy.shares_results and not (request.has_turn or self.is_confirmed(request)):
            question = Question(request.scope, request.key, request.location.host)
            await self.facts.learn_from_peer(question, is_layer=not isinstance(request.location, ManifestInRegistry))
        try:
            if not self.is_confirmed(request) or self._is_public_in_doubt(request):
                async with asyncio.timeout(seconds):
                    await self.ask_if_public(request, lookup)
        except TimeoutError:
            return _TooSlow()
        except PeerdError as error:
            return without_frames(error)
        return None

    def _is_public_in_doubt(self, request: AccessRequest[Any]) -> bool:
        known = self.facts.of(request.scope)
        return known.allows(PUBLIC) and not known.is_public_since(now_ms() - STILL_PUBLIC_MS)

    async def ask_if_public[T](self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> None:
        """Record whether the registry shows a digest to anonymous requests, unless that is known.

        In a crowd, only the first node asks. The errors of this node's own request are raised.
        """
        if self._knows_if_public(request):
            return
        at = request.location
        peers = self.facts.peers if self.policy.shares_results and not request.has_turn else NoPeers()
        async with nullcontext() if isinstance(at, FileAtUrl) else peers.first_check(at) as theirs:
            self.facts.add_dated(request.scope, theirs or ())
            if not self._knows_if_public(request):
                await self._record(request, ANONYMOUS, await self._ask(request, lookup, ANONYMOUS, Login()))

    def _knows_if_public(self, request: AccessRequest[Any]) -> bool:
        is_public = self.is_confirmed(request, to=[PUBLIC]) and not self._is_public_in_doubt(request)
        return is_public or self.facts.of(request.scope).denies(PUBLIC)

    # Asking upstream

    async def ask[T](self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> ContentVersion[T]:
        """Ask upstream with one of the request's identities after another, and return the first authorized version.

        If none is authorized, raise the error for the client. If upstream gave no usable response to one of the
        identities, that error is wrapped in NoUsableResponse, so that a fallback may be served.
        """
        await lookup.expect_download()
        fresh = [one for one in request.identities if not request.begins_pull and self._is_fresh(request, one)]
        fresh.sort(key=lambda one: one == ANONYMOUS)  # A pull with a secret downloads with that secret.
        errors: dict[Identity, PeerdError] = {}
        if fresh and not isinstance(request.location, ManifestInRegistry):  # No verdict covers another manifest.
            failure = await self.learn(request, lookup, None if fresh == [ANONYMOUS] else ANONYMOUS_SECONDS)
            if (version := await self._known(request, lookup, fresh, "peer")) is not None:
                return version
            if fresh == [ANONYMOUS] and isinstance(failure, UpstreamDown):  # This request has had its retries.
                errors[ANONYMOUS] = failure
        identities = [one for one in request.identities if one not in errors]
        if fresh or not self._asks_anonymously_first(request):
            identities.sort(key=lambda one: (one not in fresh, one == ANONYMOUS))
        return await self._ask_in_turn(request, lookup, identities, errors)

    def _asks_anonymously_first(self, request: AccessRequest[Any]) -> bool:
        """Return whether the repository may be public, or asking costs nothing.

        A login with a password begins with an anonymous request anyway, whose success must not count for the password.
        """
        known = self.facts.of(request.scope)
        is_free = request.begins_pull and any(one.wants_password for one in known.verdicts(PUBLIC))
        return self.policy.asks_anonymously_first and (is_free or not known.denies(PUBLIC))

    async def _ask_in_turn[T](
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identities: list[Identity],
        errors: dict[Identity, PeerdError],
    ) -> ContentVersion[T]:
        too_late = self.check_cache.clock() + MANIFEST_SECONDS
        for identity in identities:
            is_down = request.is_in_registry and any(isinstance(one, UpstreamDown) for one in errors.values())
            if is_down and self.check_cache.clock() > too_late:  # The client would wait as long again for its error.
                errors[identity] = UpstreamUnavailable(f"{request.location.host} does not answer")
                continue
            try:
                async with asyncio.timeout(ANONYMOUS_SECONDS if identity == ANONYMOUS != identities[-1] else None):
                    response = await self._ask(request, lookup, identity, self._login(request, identity))
            except TimeoutError:
                errors[identity] = _TooSlow()
            except LoginWanted:
                raise
            except _NOT_AUTHORIZED as error:
                errors[identity] = error
                if identity != ANONYMOUS and _needs_anonymous(error, errors.get(ANONYMOUS)):
                    identities.append(ANONYMOUS)  # This time without a time limit.
            else:
                try:
                    return await self._accept(request, lookup, identity, response, errors.get(ANONYMOUS))
                except WrongSize as error:
                    await self.refusals.note_page(request, lookup, identity, error)
                    errors[identity] = error
        failure = lookup.error_for(request.client, errors)
        if any(map(is_unanswered, errors.values())) or await self.refusals.stays_public(request, request.key, failure):
            raise NoUsableResponse(failure, is_outage=_is_outage(errors))
        raise failure

    def _login(self, request: AccessRequest[Any], identity: Identity) -> Login:
        """Return how to log in at a registry. A running pull keeps its token, as it would without peerd.

        Requests outside a pull share a login for as long as the verdict that rests on it is fresh.
        """
        if isinstance(location := request.location, FileAtUrl):
            return Login()
        is_running = not request.begins_pull and (location.has_pull_token or self._is_fresh(request, identity))
        is_new = request.begins_pull and not request.shares_login
        return Login(is_new, location.can_log_in, math.inf if is_running else self.ttl_seconds)

    async def _ask[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T], identity: Identity, login: Login
    ) -> _Response:
        """Ask upstream with one identity. A refusal is recorded and raised."""
        denial = self.check_cache.repeated_denial(request, identity, self.ttl_seconds)
        # A client that can log in must get that chance before any token is used.
        if denial is not None and (not login.stops_at_challenge or schemes_of(denial) == {"basic"}):
            self.metrics.count_access_check("refused", "memory")
            raise anew(denial)
        try:
            response = await self._send(lookup, identity, login)
            if not login.is_new and await self._predates_denial(request, identity, response):
                response = await self._send(lookup, identity, replace(login, is_new=True))
        except Inconclusive, LoginWanted:
            raise
        except PeerdError as error:
            to_raise = await self.refusals.heed(request, lookup, identity, error)
            self.metrics.count_access_check("refused" if is_refusal(to_raise) else "unknown", "upstream")
            if to_raise is error:
                raise
            raise to_raise from error
        return response

    async def _predates_denial(self, request: AccessRequest[Any], identity: Identity, response: _Response) -> bool:
        """Return whether a response rests on a token or a cached result that is older than a known denial.

        A running pull may still use its token.
        """
        known, location = self.facts.of(request.scope), request.location
        if not known or (not isinstance(location, FileAtUrl) and location.has_pull_token):
            return False
        client = await self.facts.principals(request, identity, is_accepted=True)
        return known.date(client.presented, DENYING) > now_ms() - 1000 * response.age_seconds

    async def _send[T](self, lookup: UpstreamLookup[T], identity: Identity, login: Login) -> _Response:
        # A credential may be revoked while upstream responds, and a token outlives its password. So the verdict is
        # dated from before the request, or from the login. Otherwise it could end a later denial.
        began = self.check_cache.clock()
        login_age = 0.0 if login.is_new else await lookup.login_age_seconds(identity, login)
        version = await lookup.ask(identity, login)
        took = self.check_cache.clock() - began
        response_age = time.time() - version.seen_at
        self.metrics.count_access_check("given", "memory" if response_age > took else "upstream")
        return _Response(version, max(took + login_age, response_age))

    async def _accept[T](
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identity: Identity,
        response: _Response,
        of_anonymous: PeerdError | None,
    ) -> ContentVersion[T]:
        """Record an authorization, and return its version. Raises WrongSize if the content has another size.

        `of_anonymous` is the error of an anonymous request just before. The registry may have recovered since, or have
        got the image, so only a denial or a rate limit saves a new one.
        """
        began = self.check_cache.clock()
        version: ContentVersion[T] = response.version
        if identity == ANONYMOUS and request.digest_version is not None and len(request.identities) > 1:
            # The response may be a login page. Drop its details, so that the page's size is not stored as the size of
            # content that a credential would get.
            version = request.digest_version.with_size(version.size)
        lookup.use(identity)
        await check_size(request, lookup, version)
        pinned, of_pinned = lookup.by_digest(version) or (request, lookup)
        # Any account may read a public image, so a credential shows a membership only if the image is not public.
        may_be_public = isinstance(of_anonymous, UpstreamDown | ContentUnknown | None)
        is_in_doubt = identity != ANONYMOUS and may_be_public and isinstance(pinned.location, ManifestInRegistry)
        if is_in_doubt and self.policy.uses_records:
            await self.learn(pinned, of_pinned, ANONYMOUS_SECONDS)
        follows_failure = identity.is_node and of_anonymous is not None and may_be_public
        if follows_failure and await self.fallbacks.had(pinned, ANONYMOUS, version.key):
            return version  # The registry may not have asked for the password, so this is no verdict on it.
        age_seconds = response.age_seconds + self.check_cache.clock() - began
        await self._record(pinned, identity, _Response(version, age_seconds))
        return version

    async def _record(self, request: AccessRequest[Any], identity: Identity, response: _Response) -> None:
        version, requested_at = response.version, self.check_cache.clock() - response.age_seconds
        self.check_cache.put(request, identity, Authorized(version.key, version.size), requested_at=requested_at)
        if isinstance(request.location, ManifestInRegistry):
            self.check_cache.note_allowed(request, identity, requested_at=requested_at)
        if self.policy.uses_records:
            date = int((time.time() - response.age_seconds) * 1000)
            await self.facts.record_allowed(request, identity, version, date)


def _needs_anonymous(error: PeerdError, of_anonymous: PeerdError | None) -> bool:
    """Return whether an anonymous request must be repeated after the `error` of a credential, because it decides."""
    if isinstance(error, Inconclusive):
        return of_anonymous is not None
    return is_refusal(error) and isinstance(of_anonymous, _TooSlow)


def _is_outage(errors: Mapping[Identity, PeerdError]) -> bool:
    """Return whether upstream is down. A client may have caused the failure of its own credential.

    An anonymous request is given up early if the node credential is still to be tried, which then decides.
    """
    anonymous, of_node = errors.get(ANONYMOUS), (error for identity, error in errors.items() if identity.is_node)
    return isinstance(next(of_node, None) if isinstance(anonymous, _TooSlow) else anonymous, UpstreamDown)


async def with_node_credential[T](request: AccessRequest[T], lookup: UpstreamLookup[T]) -> AccessRequest[T]:
    """Return the request with the node credential as its last identity, if the client may use one."""
    node = await lookup.node_identity()
    return request if node is None else replace(request, identities=[*request.identities, node])
