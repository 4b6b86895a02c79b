"""The one place that decides whether a client may read a blob, a manifest, a file or a model.

Upstream is asked with each identity that counts for the client: none, the client's credential, and this node's. The
first consent is enough. If some request gets no answer, `rule.without_upstream` decides by what nodes have recorded.
The result is a version of the content, which the caller then opens.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from typing import Protocol, TypeVar

from cachetools import FIFOCache

from app.concurrency.single_flight import SingleFlight
from app.consent.kept import NOTHING_KEPT, Kept
from app.consent.outages import SILENT_IMAGE_SECONDS, NoAnswer, Outages, Substitute
from app.consent.records import Records
from app.consent.rule import (
    ANONYMOUS,
    PUBLIC,
    Identity,
    Mode,
    Record,
    Report,
    Verdict,
    copied_in,
    opened_in,
    without_upstream,
)
from app.consent.subject import Authority, Inconclusive, StaleKind, Subject, Version
from app.content.key import ContentKey
from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl
from app.content.names import Name
from app.content.source import Delegate
from app.errors import (
    ContentUnknown,
    PeerdError,
    SourceLied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamRefused,
    UpstreamRejected,
    UpstreamUnavailable,
    anew,
)
from app.observability.metrics import Metrics
from app.reading.fingerprints import Fingerprints
from app.upstream import challenges

log = logging.getLogger(__name__)

T = TypeVar("T")

REFUSED_SECONDS = 2.0
"""How long the refusal of a digest is repeated without a request. Clients retry at once, but new rights should take
effect soon."""

STRICT_REFUSED_SECONDS, STRICT_PUBLIC_SECONDS = 30.0, 3600.0
"""With `--consent upstream`: how long a refusal is repeated, and how long public content is served in an outage."""

ANONYMOUS_SECONDS = 2.0
"""How long to wait for an anonymous request if a credential can be tried next. It may be waiting after a 429."""

CONSENTS_MAX = 16_384


class WrongSize(SourceLied):
    """Upstream's consent is for something else than the content, such as a page that asks for a login."""


class Witnesses(Protocol):
    """Other nodes, which have records too."""

    async def reports(self, key: ContentKey, scope: Name, host: str, *, thorough: bool) -> Sequence[Report]:
        """The report of one node that has the content, or of several if `thorough`."""


@dataclass(frozen=True, slots=True)
class Granted:
    """Upstream consents to the content with this key, and reported this size in bytes."""

    key: ContentKey | None
    size: int | None


Decision = Granted | PeerdError
"""Consent, or the error with which upstream refused."""


class ConsentMemory:
    """Upstream's last answer to each request and credential, by their hash.

    Beyond `limit`, the oldest are forgotten.
    """

    def __init__(self, clock: Callable[[], float], limit: int = CONSENTS_MAX) -> None:
        self._clock = clock
        self._decisions: FIFOCache[bytes, tuple[float, Decision]] = FIFOCache(limit)

    def get(self, request: bytes, seconds: float = float("inf")) -> Decision | None:
        """Upstream's last answer, if it was requested less than `seconds` ago."""
        requested_at, decision = self._decisions.get(request, (0.0, None))
        return decision if self._clock() - requested_at < seconds else None

    def put(self, request: bytes, decision: Decision, *, requested_at: float) -> None:
        """Remember the answer to a request that was sent at `requested_at`, on this memory's clock."""
        self._decisions[request] = requested_at, decision

    def forget_refusal(self, request: bytes) -> None:
        """Forget the last answer, unless it was consent."""
        if isinstance(self.get(request), PeerdError):
            del self._decisions[request]


class Gate:
    """Applies the rule. With `Mode.UPSTREAM`, neither records nor other nodes count, only this node's own answers."""

    def __init__(
        self,
        mode: Mode,
        records: Records,
        outages: Outages,
        *,
        witnesses: Witnesses | None,
        delegate: Delegate,
        fingerprints: Fingerprints,
        tally: Metrics,
        ttl_seconds: float,
        clock: Callable[[], float],
        kept: Kept = NOTHING_KEPT,
    ) -> None:
        self.mode = mode
        self.kept = kept
        self.ttl_seconds = ttl_seconds
        self._is_strict = mode is Mode.UPSTREAM
        self._records = records
        self._outages = outages
        self._witnesses = witnesses
        self._delegate = delegate
        self._fingerprints = fingerprints
        self._metrics = tally
        self._clock = clock
        self._memory = ConsentMemory(clock)
        self._hash = KeyedHash()
        self._asking_nodes: SingleFlight[object, int | None] = SingleFlight()

    async def admit(self, subject: Subject[T], authority: Authority[T]) -> Version[T]:
        """The version that the client may read.

        Raises:
            UpstreamRefused, ContentUnknown: upstream's refusal of this client.
            UpstreamError, SourceLied: upstream gave no usable answer, and nothing allows the client to read it.
            PeerdError: the errors of `Authority.true_size`.
        """
        # Before looking for this node's credentials, which may run a credential helper.
        if (version := await self._from_memory(subject, authority, [ANONYMOUS])) is not None:
            return version
        if (node := await authority.node_identity()) is not None:
            subject = replace(subject, identities=[*subject.identities, node])
        if (version := await self._from_memory(subject, authority, set(subject.identities) - {ANONYMOUS})) is not None:
            return version
        return await self._outages.answer(
            self._request_hash(subject, subject.client),
            subject.location,
            partial(self._ask_all, subject, authority),
            partial(self._substitute, subject, authority),
        )

    async def public_size(self, subject: Subject[T], authority: Authority[T], delegate: Delegate) -> int | None:
        """For another node: the size of content with a digest, if it is public. Raises upstream's errors."""
        version = (
            self._remembered(subject, ANONYMOUS)
            or await self._public_at_nodes(subject, delegate)
            or await self._ask_upstream(subject, authority, ANONYMOUS)
        )
        await self._record_grant(subject, ANONYMOUS, version)
        return version.size

    async def learn(self, subject: Subject[T], authority: Authority[T]) -> None:
        """Record whether content with a digest is public. Asks upstream if no node knows, and raises its errors."""
        version = await self._public_at_nodes(subject, self._delegate)
        key = subject.fixed.key if subject.fixed else None
        if version is None and key is not None and await self.is_refused(key, subject.scope, subject.location.host):
            self._record_private(subject.scope)
        else:
            version = version or await self._ask_upstream(subject, authority, ANONYMOUS)
            await self._record_grant(subject, ANONYMOUS, version)

    async def is_shared_with_host(self, key: ContentKey, scope: Name, host: str, size: int | None) -> bool:
        """Whether the host's consent counts for the cluster's copy. Other nodes are asked if this one cannot tell."""
        if self._records.report(key, scope, host).is_shared_with_host(size):
            return True
        return (await self._report(key, scope, host)).is_shared_with_host(size)

    async def admit_copy(self, key: ContentKey, scope: Name, host: str, *, is_trusted: bool) -> bool:
        """Whether nodes know content to be a part of the scope, so that this node may copy it without upstream.

        The copy counts as private unless it is known to be public, because it may outlast the other nodes' records.
        """
        if self.mode is Mode.CLUSTER:
            return True
        report = self._records.report(key, scope, host)
        if not report.is_part_of(scope, _grantee(scope), is_trusted=is_trusted):
            report = await self._report(key, scope, host)
            if not report.is_part_of(scope, _grantee(scope), is_trusted=is_trusted):
                return False
        grants = report.content.grants
        public = Record(grants={PUBLIC: grants[PUBLIC]}) if PUBLIC in grants else None
        copy = public or Record(is_private=True, grants={copied_in(scope): None})
        self._records.put(key, self._records.get(key) | copy)
        return True

    async def is_refused(self, key: ContentKey, scope: Name, host: str) -> bool:
        """Whether this node, or one that has the content, has recorded an anonymous refusal in the scope."""
        return self.is_refused_here(scope) or (await self._report(key, scope, host)).scope.is_refused

    def is_refused_here(self, scope: Name) -> bool:
        """Whether upstream refused this node's last anonymous request in the scope."""
        return self._records.get(scope).is_refused

    async def copy_grants(self, key: ContentKey, scope: Name, host: str) -> None:
        """Record which credentials upstream has accepted for private content on other nodes."""
        reports = await self._witnesses.reports(key, scope, host, thorough=True) if self._witnesses else ()
        self.add_grants(key, {one: size for report in reports for one, size in report.content.grants.items()})

    def grantees(self, key: ContentKey) -> tuple[str, ...]:
        """The grantees of content in the record of this node."""
        return tuple(self._records.get(key).grants)

    def add_grants(self, key: ContentKey, grants: Mapping[str, int | None]) -> None:
        """Record grants for private content that another node has recorded."""
        record = self._records.get(key) | Record(is_private=True)
        for grantee, size in grants.items():
            if grantee not in record.grants:
                record = record.granted(grantee, size)
        self._records.put(key, record)

    def record_refusal(self, scope: Name, key: ContentKey | None, refusal: UpstreamRefused) -> None:
        """Record that upstream has refused an anonymous request."""
        schemes = {one.scheme for one in challenges(refusal.challenge)}
        refused = Record(is_private=True, is_refused=True, wants_password=schemes == {"basic"})
        self._records.put(scope, refused | Record(grants=self._records.get(scope).grants))
        self._record_private(key)

    def served_stale(self, kind: StaleKind, what: object, age_seconds: float, reason: PeerdError) -> None:
        """Count and log an old version."""
        self._metrics.served_stale(kind)
        log.warning("serving the last known version of %s, from %.0f s ago: %s", what, age_seconds, reason)

    # Upstream's answers

    def _remembered(self, subject: Subject[T], identity: Identity) -> Version[T] | None:
        """Content with a digest, with the size for which an identity has consent without a request."""
        if (fixed := subject.fixed) is None or fixed.key is None:
            return None
        if identity == ANONYMOUS and not self._is_strict:
            return _public(subject, fixed, self._records.get(fixed.key))
        granted = self._memory.get(self._request_hash(subject, identity), self.ttl_seconds)
        return replace(fixed, size=granted.size) if isinstance(granted, Granted) else None

    async def _from_memory(
        self, subject: Subject[T], authority: Authority[T], identities: Iterable[Identity]
    ) -> Version[T] | None:
        for identity in identities:
            if (version := self._remembered(subject, identity)) is not None:
                with suppress(WrongSize):
                    await _check_size(subject, authority, version)
                    self._metrics.consent("given", "memory")
                    return version
        return None

    async def _ask_all(self, subject: Subject[T], authority: Authority[T]) -> Version[T]:
        """Ask with one identity after the other. Raises upstream's refusal of the client, or NoAnswer."""
        identities = list(subject.identities)
        if self._is_strict or self.is_refused_here(subject.scope):
            identities = sorted(identities, key=lambda one: one == ANONYMOUS)
        errors: dict[Identity, PeerdError] = {}
        for identity in identities:
            is_time_limited = identity == ANONYMOUS != identities[-1]
            try:
                return await self._ask(subject, authority, identity, ANONYMOUS_SECONDS if is_time_limited else None)
            except _NoConsent as failed:
                errors[identity] = failed.error
                if isinstance(failed.error, Inconclusive) and identity != ANONYMOUS and ANONYMOUS in errors:
                    identities.append(ANONYMOUS)  # Once more, and this time without a time limit.
        if any(isinstance(error, UpstreamUnavailable | SourceLied) for error in errors.values()):
            raise NoAnswer(errors[subject.client], is_outage=isinstance(errors.get(ANONYMOUS), UpstreamDown))
        raise errors[subject.client]

    async def _ask(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, seconds: float | None
    ) -> Version[T]:
        """Get consent for one identity within `seconds`. Raises _NoConsent."""
        if (known := await self._from_memory(subject, authority, [identity])) is not None:  # By a concurrent request.
            return known
        deadline = None if seconds is None else asyncio.get_running_loop().time() + seconds
        if identity == ANONYMOUS:
            public = await _within(deadline, self._public_at_nodes(subject, self._delegate))
            if public is not None:
                with suppress(WrongSize):
                    return await self._accept(subject, authority, identity, public)
        version = await _within(deadline, self._ask_upstream(subject, authority, identity))
        if identity == ANONYMOUS and subject.fixed is not None and len(subject.identities) > 1:
            # The response may be a login page. Its size must not become that of content to which a credential leads.
            version = replace(subject.fixed, size=version.size)
        try:
            await self._accept(subject, authority, identity, version)
        except WrongSize as error:
            await self._withdraw(subject, authority, identity, error)
            raise _NoConsent(error) from None
        if identity == ANONYMOUS:
            self._records.put(subject.scope, Record())
        return version

    async def _public_at_nodes(self, subject: Subject[T], delegate: Delegate) -> Version[T] | None:
        """Content with a digest, if a node that has it knows it to be public, or its home, which asks for all nodes."""
        fixed = subject.fixed
        if fixed is None or (key := fixed.key) is None or self._is_strict or self._recent_refusal(subject, ANONYMOUS):
            return None

        async def ask() -> int | None:
            report = await self._report(key, subject.scope, subject.location.host, thorough=False)
            if (public := _public(subject, fixed, report.content)) is not None:
                return public.size
            return None if report.scope.is_refused else await delegate.public_size(subject.location)

        if (size := await self._asking_nodes.ask((self._request_hash(subject, ANONYMOUS), delegate), ask)) is None:
            return None
        self._metrics.consent("given", "peer")
        return replace(fixed, size=size)

    def _recent_refusal(self, subject: Subject[T], identity: Identity) -> PeerdError | None:
        """A refusal that is repeated without a request."""
        request = self._request_hash(subject, identity)
        if self._is_strict:  # Not a 404, because the content may be pushed at any moment.
            decision = self._memory.get(request, min(self.ttl_seconds, STRICT_REFUSED_SECONDS))
            return decision if isinstance(decision, UpstreamRefused) else None
        decision = self._memory.get(request, min(self.ttl_seconds, REFUSED_SECONDS))
        return decision if subject.fixed is not None and isinstance(decision, PeerdError) else None

    async def _ask_upstream(self, subject: Subject[T], authority: Authority[T], identity: Identity) -> Version[T]:
        """Get upstream's consent for an identity, and remember its answer. Raises its errors."""
        if (refusal := self._recent_refusal(subject, identity)) is not None:
            self._metrics.consent("refused", "memory")
            raise anew(refusal)
        # The time before the request: upstream may revoke the credential while it answers.
        request, began = self._request_hash(subject, identity), self._clock()
        try:
            version = await authority.ask(identity)
        except (UpstreamRefused, UpstreamRejected, ContentUnknown) as error:
            key = subject.fixed.key if subject.fixed else None
            if isinstance(error, ContentUnknown) and key is not None and self.kept.is_deleted(key, subject.scope):
                # Upstream cannot say any more who may read it, so the rule for outages applies.
                self._memory.forget_refusal(request)
                self._metrics.consent("unknown", "upstream")
                raise UpstreamUnavailable(f"{error}; it is kept only for credentials that were accepted") from error
            self._metrics.consent("refused", "upstream")
            await self._withdraw(subject, authority, identity, error)
            self._memory.put(request, anew(error), requested_at=began)
            if identity == ANONYMOUS and isinstance(error, UpstreamRefused):
                self.record_refusal(subject.scope, key, error)
            raise
        except Inconclusive:
            raise
        except PeerdError as error:
            self._metrics.consent("unknown", "upstream")
            if isinstance(error, SourceLied):  # Such as a page that asks for a login.
                await self._withdraw(subject, authority, identity, error)
            raise
        answered_at = self._clock() - version.age_seconds
        self._metrics.consent("given", "upstream" if answered_at >= began else "memory")
        self._memory.put(request, Granted(version.key, version.size), requested_at=min(began, answered_at))
        return version

    async def _accept(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, version: Version[T]
    ) -> Version[T]:
        """Record upstream's consent. Private content is recorded as such before it is fetched. Raises WrongSize."""
        if identity != ANONYMOUS:
            self._record_private(subject.scope)
            self._record_private(version.key)
        await _check_size(subject, authority, version)
        await self._record_grant(subject, identity, version)
        return version

    def _record_private(self, what: ContentKey | Name | None) -> None:
        if what is not None and not (record := self._records.get(what)).is_private:
            self._records.put(what, record | Record(is_private=True))

    async def _record_grant(self, subject: Subject[T], identity: Identity, version: Version[T]) -> None:
        if version.key is not None and not self._is_strict:
            is_public = identity == ANONYMOUS and subject.is_trusted
            grantee = PUBLIC if is_public else await self._grantee(subject, identity, is_accepted=True)
            self._records.put(version.key, self._records.get(version.key).granted(grantee, version.size))
            if identity != ANONYMOUS and subject.fixed is not None:
                self._records.put(subject.scope, self._records.get(subject.scope).granted(grantee, None))

    async def _withdraw(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, error: PeerdError
    ) -> None:
        """Forget what a credential was granted, because upstream has answered it with something else."""
        if identity == ANONYMOUS:
            return
        request = self._request_hash(subject, identity)
        earlier = subject.fixed or self._memory.get(request)
        self._memory.put(request, anew(error), requested_at=self._clock())
        if earlier is None:
            # It may have been granted before a restart, or under another name, such as that of a model's commit.
            earlier = await authority.last_known(identity)
        if isinstance(earlier, Version | Granted) and earlier.key is not None:
            # A 404 is about one blob, not about the repository.
            scopes = [] if isinstance(error, ContentUnknown) else [subject.scope]
            subjects: list[ContentKey | Name] = [earlier.key, *scopes]
            if any(self._records.get(one).grants.keys() - {PUBLIC} for one in subjects):
                grantee = await self._grantee(subject, identity, is_accepted=False)
                for one in subjects:
                    self._records.put(one, self._records.get(one).revoked(grantee))

    # Without an answer

    async def _substitute(self, subject: Subject[T], authority: Authority[T]) -> Substitute[Version[T]] | None:
        """What the client gets if upstream does not answer: the version that needs the least evidence of an outage."""
        found: list[Substitute[Version[T]]] = []
        reports: dict[ContentKey, Report] = {}
        silent_seconds = subject.silent_seconds if subject.fixed is None else SILENT_IMAGE_SECONDS
        for identity in dict.fromkeys((subject.client, *subject.identities, ANONYMOUS)):
            request = self._request_hash(subject, identity)
            if isinstance(self._memory.get(request), PeerdError):
                continue
            version = subject.fixed or await authority.last_known(identity)
            if version is None or (key := version.key) is None:
                continue
            if self._is_strict:
                verdict = self._strict_verdict(request, identity, key)
            else:
                reports[key] = reports.get(key) or await self._report(key, subject.scope, subject.location.host)
                verdict = await self._verdict(subject, identity, version, reports[key])
            if verdict is not None:
                serve = partial(self._serve, subject, authority, version, verdict)
                found.append(Substitute(serve, verdict.needs_outage, silent_seconds))
                if not verdict.needs_outage:
                    return found[-1]
        if subject.is_open_in_outage and subject.fixed is not None:
            found.append(
                Substitute(partial(self._serve, subject, authority, subject.fixed, Verdict()), needs_outage=True)
            )
        scopes = [self._records.get(subject.scope), *(report.scope for report in reports.values())]
        if subject.client == ANONYMOUS and any(one.wants_password for one in scopes):
            found.append(
                Substitute(_ask_for_password, needs_outage=False, silent_seconds=silent_seconds, is_reusable=False)
            )
        if (seconds := subject.timeout_seconds) is not None:
            found.append(Substitute(_fail, needs_outage=False, silent_seconds=seconds, is_reusable=False))
        return found[0] if found else None

    async def _report(self, key: ContentKey, scope: Name, host: str, *, thorough: bool = True) -> Report:
        """What this node and those that have the content know about it."""
        others = await self._witnesses.reports(key, scope, host, thorough=thorough) if self._witnesses else ()
        return reduce(Report.__or__, others, self._records.report(key, scope, host))

    def _strict_verdict(self, request: bytes, identity: Identity, key: ContentKey) -> Verdict | None:
        seconds = max(self.ttl_seconds, STRICT_PUBLIC_SECONDS) if identity == ANONYMOUS else self.ttl_seconds
        granted = self._memory.get(request, seconds)
        return Verdict(granted.size) if isinstance(granted, Granted) and granted.key == key else None

    async def _verdict(
        self, subject: Subject[T], identity: Identity, version: Version[T], report: Report
    ) -> Verdict | None:
        if subject.fixed is not None and report.content.is_private:
            self._record_private(version.key)  # This node may have a copy for longer than the one that knows.
        if identity != ANONYMOUS and not (report.content.grants or report.scope.grants):
            return None  # No need to compute a fingerprint.
        grantee = await self._grantee(subject, identity, is_accepted=False)
        is_anonymous, is_fixed = identity == ANONYMOUS, subject.fixed is not None
        return without_upstream(report, grantee, version.standing, is_anonymous=is_anonymous, is_fixed=is_fixed)

    async def _serve(
        self, subject: Subject[T], authority: Authority[T], version: Version[T], verdict: Verdict, reason: PeerdError
    ) -> Version[T]:
        version = replace(version, size=verdict.size)
        await _check_size(subject, authority, version)
        if verdict.needs_outage and subject.fixed is not None and version.key is not None:
            self._records.put(version.key, self._records.get(version.key).granted(opened_in(subject.scope), None))
        if subject.stale_kind is not None:
            self.served_stale(subject.stale_kind, subject.location, version.age_seconds, reason)
        return version

    # Identities

    def _request_hash(self, subject: Subject[T], identity: Identity) -> bytes:
        """A keyed hash of what is requested and with which identity."""
        location = subject.location
        what = (
            type(location).__name__,
            subject.stale_kind,
            location.url if isinstance(location, FileAtUrl) else str(location),
        )
        return self._hash.of(repr((what, identity.secret, identity.signature, identity.is_node)))

    async def _grantee(self, subject: Subject[T], identity: Identity, *, is_accepted: bool) -> str:
        host = subject.location.host
        secret = identity.secret and await self._fingerprints.of(identity.secret, host, is_accepted=is_accepted)
        return _grantee(subject.scope, secret, identity.signature)


class _NoConsent(Exception):
    """Upstream has refused one identity, or not answered. Errors of finding the content are not among these."""

    def __init__(self, error: PeerdError) -> None:
        self.error = error


async def _within(deadline: float | None, answer: Awaitable[T]) -> T:
    """Wait for an answer until a time of the event loop. Raises _NoConsent."""
    try:
        async with asyncio.timeout_at(deadline):
            return await answer
    except TimeoutError:
        raise _NoConsent(UpstreamUnavailable("upstream did not answer an anonymous request in time")) from None
    except (UpstreamRefused, ContentUnknown, UpstreamUnavailable, UpstreamForbidden, SourceLied, Inconclusive) as error:
        raise _NoConsent(error) from None


async def _check_size(subject: Subject[T], authority: Authority[T], version: Version[T]) -> None:
    if version.size is not None and version.size != (size := await authority.true_size(version)):
        raise WrongSize(
            f"upstream answers with {version.size} bytes for {subject.location}, which has {size}: that does not count as consent"
        )


def _public(subject: Subject[T], fixed: Version[T], record: Record) -> Version[T] | None:
    """Content with a digest, if the record has consent for anonymous requests in the subject's scope."""
    grantee = next((one for one in (PUBLIC, _grantee(subject.scope)) if one in record.grants), None)
    return None if grantee is None else replace(fixed, size=record.grants[grantee])


async def _fail(reason: PeerdError) -> T:
    raise reason


async def _ask_for_password(reason: PeerdError) -> T:
    """Repeat upstream's challenge, because containerd sends a password only after one."""
    raise UpstreamRefused(f"{reason}, and the content needs a credential", status=401, challenge='Basic realm="peerd"')


def _grantee(scope: Name, fingerprint: str | None = None, signature: str | None = None) -> str:
    """Identifies an identity within a scope. A signature is too long to be guessed, so it needs no fingerprint."""
    return hashlib.sha256(repr((scope.identity, fingerprint, signature)).encode()).hexdigest()[:32]
