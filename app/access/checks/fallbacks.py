"""Finds what a client may get if upstream gives no usable response, such as the last known version.

The facts decide what the client may read. `app.access.outages` decides when the fallback is served.
"""

import logging
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn

from app.access.outages import Fallback
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterFacts
from app.access.request import AccessRequest, ContentVersion, Kept, KeptTag, StaleKind, UpstreamLookup, check_size
from app.access.rules.decision import (
    ANONYMOUS,
    Allowed,
    Decision,
    Denied,
    Identity,
    Knowledge,
    Principals,
    decide,
    is_denied,
)
from app.access.rules.facts import KEPT_AS_PUBLIC, PUBLIC, SOME_CREDENTIAL, Facts, content_id
from app.access.rules.policy import AccessPolicy
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.names import Name
from app.content.requester import Requester
from app.errors import PeerdError, UpstreamDenied, anew
from app.migrations.unscoped_facts import UNKNOWN_SCOPE
from app.observability.metrics import Metrics

log = logging.getLogger(__name__)


OWN_CHALLENGE = 'Bearer realm="peerd"'

PUBLIC_SECONDS = 3600.0
"""With `--consent upstream`, public content is served in an outage for this long after its last access check, or for
`--consent-ttl` if that is longer."""


@dataclass(eq=False, repr=False)
class Fallbacks:
    """Finds fallbacks in the facts of this node and its peers. `ttl_seconds` is how long a verdict is fresh."""

    policy: AccessPolicy
    facts: ClusterFacts
    check_cache: CheckCache
    kept: Kept
    metrics: Metrics
    ttl_seconds: float

    async def find[T](
        self, request: AccessRequest[T], lookup: UpstreamLookup[T]
    ) -> Fallback[ContentVersion[T]] | Denied:
        """Return the fallback for a request, or the reason why the client may read no version.

        Each of the client's identities is tried. The result is the first of these that exists:

        - A fallback with a version that may be served after any failure of upstream.
        - A fallback with a version that may be served only while upstream is down.
        - A fallback that raises a 401, to ask the client to log in.
        - A fallback that raises upstream's error once the request's `timeout_seconds` have passed.
        - The reason why the client's own identity is denied.
        """
        only_in_outage: Fallback[ContentVersion[T]] | None = None
        consulted: dict[ContentKey, Knowledge] = {}
        denied = Denied.UNKNOWN
        for identity in dict.fromkeys((request.client, *request.identities, request.client.plain, ANONYMOUS)):
            if identity.expires_at <= time.time():
                denied = Denied.EXPIRED
                continue
            version = request.digest_version or await lookup.last_known(identity)
            if version is None or (key := version.key) is None:
                continue
            if key not in consulted:
                consulted[key] = await self._consult(request, key)
            known = replace(consulted[key], is_public=version.is_public)
            if isinstance(allowed := await self._decide(request, key, identity, known), Denied):
                # The denial of another identity would hide that the client's own credential is merely unknown.
                is_own = identity.plain == request.client.plain
                denied = allowed if is_own and denied is Denied.UNKNOWN else denied
                continue
            if version.usable_until <= time.time():
                denied = Denied.STALE
                continue
            serve = partial(self._serve, request, lookup, identity, version, known, allowed)
            fallback = Fallback(serve, request.silent_seconds)
            # For deleted content, even a 404 from a healthy upstream counts as an outage.
            if not allowed.needs_outage or known.is_deleted:
                return fallback
            # Only `--consent cluster` may serve kept content after mere silence. An imported image needs a real outage.
            is_prompt = known.is_unrestricted_by_policy and known.is_kept
            only_in_outage = only_in_outage or replace(fallback, needs_outage=True, accepts_silence=is_prompt)
        return only_in_outage or self._error(request, consulted.values()) or denied

    def _error(self, request: AccessRequest[Any], consulted: Iterable[Knowledge]) -> Fallback[Any] | None:
        """Return a fallback that raises an error, for a client that may read no version; None if it should wait."""
        challenge = _challenge(request, [self.facts.of(request.scope), *(one.facts for one in consulted)])
        if challenge is not None:
            return Fallback(partial(ask_for_login, challenge), request.silent_seconds, is_reusable=False)
        return None if request.timeout_seconds is None else Fallback(_fail, request.timeout_seconds, is_reusable=False)

    async def may_read[T](
        self,
        request: AccessRequest[T],
        identity: Identity,
        version: ContentVersion[T],
        parts: Iterable[ContentKey] = (),
    ) -> bool:
        """Return whether the facts allow an identity to read a version during an outage.

        `parts` are the blobs and manifests of an image. The result is False if upstream has refused any of them.
        """
        if version.key is None:
            return False
        request = replace(request, identities=[identity])
        known = replace(await self._consult(request, version.key), is_public=version.is_public)
        if isinstance(await self._decide(request, version.key, identity, known), Denied):
            return False
        client, own = await self.facts.principals(request, identity), self.facts.of(request.scope)
        about_parts = Facts(fact for part in parts for fact in own.about(content_id(part)))
        of_parts = (Knowledge(content=one.content, facts=about_parts, is_kept=known.is_kept) for one in about_parts)
        return not any(is_denied(one, client) for one in of_parts if one.content != known.content)

    async def had(self, request: AccessRequest[Any], identity: Identity, key: ContentKey | None) -> bool:
        """Return whether upstream has allowed an identity to read a digest, and has not refused that since."""
        request = replace(request, is_unrestricted_by_policy=False)
        return await self.may_read(request, identity, ContentVersion[Any](key, None))

    async def is_for_strangers(self, request: AccessRequest[Any], key: ContentKey) -> bool:
        """Return whether only strangers have got a public digest, in a repository that may show this client others.

        An anonymous client may be any member that has yet to log in.
        """
        known = await self._consult(request, key)
        shown = partial(known.facts.shown, known.content)
        if not (known.facts.allows(PUBLIC) and shown(PUBLIC)) or shown(SOME_CREDENTIAL):
            return False
        if request.client == ANONYMOUS:
            own = self.facts.of(request.scope)
            return own.has_members or bool(self.facts.peers.knowing(request.scope, SOME_CREDENTIAL))
        client = await self.facts.principals(request, request.client)
        await self.facts.add_verdicts(request, key, client, known)
        return known.facts.is_member(client.presented)

    async def was_granted(self, request: AccessRequest[Any], identity: Identity) -> bool:
        """Return whether the facts would allow an identity to read a digest, if 404s for it are ignored."""
        if request.key is None:
            return False
        known = replace(await self._consult(request, request.key), is_deleted=True, shares_imports=True)
        return isinstance(await self._decide(request, request.key, identity, known), Allowed)

    async def is_kept_as_public(self, request: AccessRequest[Any], key: ContentKey) -> bool:
        """Return whether some node keeps a digest that was public when it was kept."""
        if not (request.is_in_registry and request.scope in self.kept.scopes()):
            return False
        known = await self._consult(request, key)
        return known.facts.shown(known.content, KEPT_AS_PUBLIC) is not None

    async def kept_version(self, tag: Name) -> KeptTag | None:
        """Return the version of a tag that the cluster keeps, or None if the tag is not kept."""
        return await self.kept.resolution(tag)

    def served_stale(self, kind: StaleKind, what: object, seen_at: float, reason: PeerdError) -> None:
        """Count in the metrics, and log, that a stale version of `what` was served because of `reason`."""
        self.metrics.served_stale(kind)
        age_seconds = max(0.0, time.time() - seen_at)
        log.warning("serving the last known version of %s, from %.0f s ago: %s", what, age_seconds, reason)

    async def _consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        if not self.policy.uses_records:
            return Knowledge(content=content_id(key), facts=Facts())
        known = await self.facts.consult(request, key)
        return replace(
            known,
            is_deleted=self.kept.is_deleted(key, request.scope),
            is_ready=request.key is None and self.kept.is_ready(request.scope),
            shares_imports=self.policy.shares_imports or known.is_kept,
            is_unrestricted_by_policy=request.is_unrestricted_by_policy,
            is_image=request.is_in_registry,
        )

    async def _decide(
        self, request: AccessRequest[Any], key: ContentKey, identity: Identity, known: Knowledge
    ) -> Decision:
        if not self.policy.uses_records:
            seconds = max(self.ttl_seconds, PUBLIC_SECONDS) if identity == ANONYMOUS else self.ttl_seconds
            cached = self.check_cache.get(request, identity, seconds)
            return Allowed() if cached and cached.key == key else Denied.UNKNOWN
        has_facts = known.facts or known.of_parent or self.facts.of(UNKNOWN_SCOPE).about(known.content)
        if identity != ANONYMOUS and not has_facts:
            return Denied.UNKNOWN  # This saves the slow hashing of the credential.
        client = await self.facts.client_in(request, key, identity, known)
        is_pod = request.location.requester is Requester.POD
        if isinstance(decide(known, client, is_pod=is_pod), Denied):
            await self.facts.add_verdicts(request, key, client, known)
        return decide(known, client, is_pod=is_pod)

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
        # A fallback may be served, and reused, some seconds after it was found.
        has_expired = min(identity.expires_at, version.usable_until) <= time.time()
        client = await self.facts.principals(request, identity)
        if has_expired or self._is_denied_since(request, client, known):
            raise anew(reason)
        version = version.with_size(None if allowed.proof is None else allowed.proof.size)
        lookup.use(identity)
        await check_size(request, lookup, version)
        self.facts.record_use(request, client, known, allowed)
        if request.stale_kind is not None:
            self.served_stale(request.stale_kind, request.location, version.seen_at, reason)
        return version

    def _is_denied_since[T](self, request: AccessRequest[T], client: Principals, known: Knowledge) -> bool:
        """Return whether this node has learned of a denial after it had gathered `known`."""
        if not self.policy.uses_records or known.is_unrestricted_by_policy:
            return False
        for principal in client.current:
            for verdict in self.facts.of(request.scope).verdicts(principal):
                known.facts.add(verdict)
        return is_denied(known, client)


def _challenge(request: AccessRequest[Any], known: Iterable[Facts]) -> str | None:
    """Return the `WWW-Authenticate` value to send in upstream's place, or None if a login would not help.

    containerd sends its pull secret only after a challenge.
    """
    verdicts = [one for facts in known for one in facts.all_verdicts()]
    if request.client.plain == ANONYMOUS and any(one.wants_password for one in verdicts):
        return 'Basic realm="peerd"'
    can_log_in = not isinstance(request.location, FileAtUrl) and request.location.can_log_in
    is_login_known = any(one.principal != PUBLIC or not one.is_grant for one in verdicts)
    return OWN_CHALLENGE if can_log_in and is_login_known else None


async def _fail(reason: PeerdError) -> NoReturn:
    raise reason


async def ask_for_login(challenge: str, reason: PeerdError) -> NoReturn:
    """Raise the 401 with which a fallback asks for the client's credential, in upstream's place."""
    raise UpstreamDenied(f"{reason}, and the content needs a credential", status=401, challenge=challenge)
