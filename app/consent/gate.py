"""The one place that decides whether a client may read a blob, a manifest, a file or a model.

Upstream is asked with each identity that counts for the client: none, the client's credential, and this node's. The
first consent is enough. If some request gets no answer, `rule.without_upstream` decides by what nodes have recorded.
The result is a version of the content, which the caller then opens.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from app.concurrency.single_flight import SingleFlight
from app.consent.formats import PUBLIC, Reach, Record, Report, grantee_in
from app.consent.ledger import Ledger
from app.consent.memory import ConsentMemory, Granted
from app.consent.outages import SILENT_IMAGE_SECONDS, Fallback, NoAnswer, Outages
from app.consent.rule import ANONYMOUS, Identity, Mode, Verdict, reach_of
from app.consent.subject import Authority, Inconclusive, Kept, StaleKind, Subject, Version
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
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

log = logging.getLogger(__name__)

T = TypeVar("T")

REFUSED_SECONDS = 2.0
"""How long the refusal of a digest is repeated without a request. Clients retry at once, but new rights should take
effect soon."""

ANONYMOUS_SECONDS = 2.0
"""How long to wait for an anonymous request if a credential can be tried next. It may be waiting after a 429."""


class WrongSize(SourceLied):
    """Upstream's consent is for something else than the content, such as a page that asks for a login."""


class Gate:
    """Applies the rule of `--consent auto`, and of `cluster` as far as that asks for consent."""

    def __init__(
        self,
        mode: Mode,
        ledger: Ledger,
        outages: Outages,
        *,
        delegate: Delegate,
        tally: Metrics,
        ttl_seconds: float,
        clock: Callable[[], float],
        kept: Kept,
    ) -> None:
        self.mode = mode
        self.ledger = ledger
        self.kept = kept
        self.ttl_seconds = ttl_seconds
        self._outages = outages
        self._delegate = delegate
        self._metrics = tally
        self._clock = clock
        self._memory = ConsentMemory(clock)
        self._asking_nodes: SingleFlight[object, int | None] = SingleFlight()

    async def admit(self, subject: Subject[T], authority: Authority[T]) -> Version[T]:
        """The version that the client may read.

        Raises:
            UpstreamRefused, ContentUnknown: upstream's refusal of this client.
            UpstreamError, SourceLied: upstream gave no usable answer, and nothing allows the client to read it.
            PeerdError: the errors of `Authority.true_size`.
        """
        # Before looking for this node's credentials, which may run a credential helper.
        presented = dict.fromkeys((ANONYMOUS, *subject.identities))
        if (version := await self._from_memory(subject, authority, presented)) is not None:
            return version
        if (node := await authority.node_identity()) is not None:
            subject = replace(subject, identities=[*subject.identities, node])
            if (version := await self._from_memory(subject, authority, [node])) is not None:
                return version
        return await self._outages.answer(
            self._memory.request(subject, subject.client),
            subject.location,
            partial(self._ask_all, subject, authority),
            partial(self._fallback, subject, authority),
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
        host = subject.location.host
        if version is None and key is not None and await self.ledger.is_closed(key, subject.scope, host):
            self.ledger.record_private(subject.scope)
        else:
            version = version or await self._ask_upstream(subject, authority, ANONYMOUS)
            await self._record_grant(subject, ANONYMOUS, version)

    def served_stale(self, kind: StaleKind, what: object, age_seconds: float, reason: PeerdError) -> None:
        """Count and log an old version."""
        self._metrics.served_stale(kind)
        log.warning("serving the last known version of %s, from %.0f s ago: %s", what, age_seconds, reason)

    # Upstream's answers

    def _remembered(self, subject: Subject[T], identity: Identity) -> Version[T] | None:
        """Content with a digest, with the size for which an identity has consent without a request."""
        if identity == ANONYMOUS and (fixed := subject.fixed) is not None and fixed.key is not None:
            return _public(subject, fixed, self.ledger.record(fixed.key))
        return self._recently_granted(subject, identity)

    def _recently_granted(self, subject: Subject[T], identity: Identity) -> Version[T] | None:
        granted = subject.fixed and self._memory.get(subject, identity, self.ttl_seconds)
        return subject.fixed.with_size(granted.size) if subject.fixed and isinstance(granted, Granted) else None

    def _is_anonymous_last(self, subject: Subject[Any]) -> bool:
        return self.ledger.record(subject.scope).is_refused

    async def _from_memory(
        self, subject: Subject[T], authority: Authority[T], identities: Iterable[Identity]
    ) -> Version[T] | None:
        for identity in identities:
            if (version := self._remembered(subject, identity)) is not None:
                revision = self.ledger.revision
                with suppress(WrongSize):
                    if identity == ANONYMOUS or self._memory.is_recorded(subject, identity, version.size, revision):
                        await _check_size(subject, authority, version)
                    else:  # The request that got this answer may have failed before it was recorded.
                        await self._accept(subject, authority, identity, version)
                    self._metrics.consent("given", "memory")
                    return version
        return None

    async def _ask_all(self, subject: Subject[T], authority: Authority[T]) -> Version[T]:
        """Ask with one identity after the other. Raises upstream's refusal of the client, or NoAnswer."""
        identities = list(subject.identities)
        if self._is_anonymous_last(subject):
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
            version = subject.fixed.with_size(version.size)
        try:
            await self._accept(subject, authority, identity, version)
        except WrongSize as error:
            await self._note_page(subject, authority, identity, error)
            raise _NoConsent(error) from None
        if identity == ANONYMOUS:
            self.ledger.record_public(subject.scope)
        return version

    async def _public_at_nodes(self, subject: Subject[T], delegate: Delegate) -> Version[T] | None:
        """Content with a digest, if a node that has it knows it to be public, or its home, which asks for all nodes."""
        fixed = subject.fixed
        if fixed is None or (key := fixed.key) is None or self._recent_refusal(subject, ANONYMOUS):
            return None

        async def ask() -> int | None:
            report = await self.ledger.report(key, subject.scope, subject.location.host, thorough=False)
            if (public := _public(subject, fixed, report.content)) is not None:
                return public.size
            return None if report.scope.is_refused else await delegate.public_size(subject.location)

        if (size := await self._asking_nodes.ask((self._memory.request(subject, ANONYMOUS), delegate), ask)) is None:
            return None
        self._metrics.consent("given", "peer")
        return fixed.with_size(size)

    def _recent_refusal(self, subject: Subject[T], identity: Identity) -> PeerdError | None:
        """A refusal that is repeated without a request."""
        decision = self._memory.get(subject, identity, min(self.ttl_seconds, REFUSED_SECONDS))
        return decision if subject.fixed is not None and isinstance(decision, PeerdError) else None

    async def _ask_upstream(self, subject: Subject[T], authority: Authority[T], identity: Identity) -> Version[T]:
        """Get upstream's consent for an identity, and remember its answer. Raises its errors."""
        if (refusal := self._recent_refusal(subject, identity)) is not None:
            self._metrics.consent("refused", "memory")
            raise anew(refusal)
        # The time before the request: upstream may revoke the credential while it answers.
        began = self._clock()
        try:
            version = await authority.ask(identity)
        except (UpstreamRefused, UpstreamRejected, ContentUnknown) as error:
            await self._take_back(subject, authority, identity, error)
            if isinstance(error, ContentUnknown) and self._is_deleted(subject):
                # Upstream cannot say any more who may read it, so the rule for outages applies.
                self._metrics.consent("unknown", "upstream")
                raise UpstreamDown(f"{error}; it is kept only for clients that may read it in an outage") from error
            self._metrics.consent("refused", "upstream")
            self._memory.put(subject, identity, anew(error), requested_at=began)
            if identity == ANONYMOUS and isinstance(error, UpstreamRefused):
                await self._close(subject, authority, error)
            raise
        except Inconclusive:
            raise
        except PeerdError as error:
            self._metrics.consent("unknown", "upstream")
            if isinstance(error, SourceLied):  # Such as a page that asks for a login.
                await self._note_page(subject, authority, identity, error)
            raise
        answered_at = self._clock() - version.age_seconds
        self._metrics.consent("given", "upstream" if answered_at >= began else "memory")
        self._memory.put(subject, identity, Granted(version.key, version.size), requested_at=min(began, answered_at))
        return version

    async def _close(self, subject: Subject[T], authority: Authority[T], refusal: UpstreamRefused) -> None:
        """Record the refusal of an anonymous request. Clients can make up any number, except of what was public."""
        is_new = not self.ledger.record(subject.scope).is_refused
        self.ledger.record_closed(subject.scope, refusal)
        if is_new and await authority.last_known(ANONYMOUS) is not None:
            self.ledger.record_closed(subject.scope, refusal, was_open=True)

    async def _accept(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, version: Version[T]
    ) -> Version[T]:
        """Record upstream's consent, unless it has refused the credential since. Raises WrongSize."""
        revision = self.ledger.revision
        if identity != ANONYMOUS:
            self.ledger.record_private(subject.scope)
        await _check_size(subject, authority, version)
        if identity == ANONYMOUS or isinstance(self._memory.get(subject, identity), Granted):
            await self._record_grant(subject, identity, version)
            self._memory.note_recorded(subject, identity, version.size, revision)
        return version

    async def _record_grant(self, subject: Subject[T], identity: Identity, version: Version[T]) -> None:
        await self.ledger.record_grant(subject, identity, version)

    async def _record_refusal(
        self, subject: Subject[T], identity: Identity, reach: Reach, key: ContentKey | None
    ) -> None:
        await self.ledger.record_refusal(subject, identity, reach, key)

    async def _note_page(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, error: SourceLied
    ) -> None:
        """Upstream has sent something else than the content. For a credential, that may be a page that refuses it."""
        if identity != ANONYMOUS:
            await self._take_back(subject, authority, identity, error)
            self._memory.put(subject, identity, anew(error), requested_at=self._clock())

    def _is_deleted(self, subject: Subject[Any]) -> bool:
        return bool(subject.fixed and subject.fixed.key and self.kept.is_deleted(subject.fixed.key, subject.scope))

    async def _take_back(
        self, subject: Subject[T], authority: Authority[T], identity: Identity, answer: PeerdError
    ) -> None:
        """Record that upstream has not accepted a credential. `reach_of` its answer says which grants stop counting."""
        reach = reach_of(answer)
        if identity == ANONYMOUS:
            return
        if reach is Reach.CONTENT_UNLESS_DELETED and self._is_deleted(subject):
            if identity.is_lasting:
                await self.ledger.record_login(subject, identity)
            return
        if reach is Reach.SCOPE:
            await self.refuse(subject, identity)
            return
        # It may have been granted before a restart, or under another name, such as that of a model's commit.
        if (version := subject.fixed or await authority.last_known(identity)) is None or version.key is None:
            return
        await self.refuse(subject, identity, reach, version.key)
        # Clients can make up any number of requests, so only those that had consent cost a holder's check.
        location = subject.location
        is_missing = reach is Reach.CONTENT_UNLESS_DELETED
        if (
            is_missing
            and isinstance(location, BlobInRegistry | ManifestInRegistry)
            and await self.was_granted(subject, identity, version)
        ):
            is_at_upstream = await self.kept.is_at_upstream(location)
            if is_at_upstream and identity.is_lasting:
                self.ledger.record_hidden(subject.scope)
            await self.refuse(subject, identity, reach_of(answer, is_at_upstream=is_at_upstream), version.key)

    async def refuse(
        self, subject: Subject[T], identity: Identity, reach: Reach = Reach.SCOPE, key: ContentKey | None = None
    ) -> None:
        """Give a credential nothing within this reach, until upstream accepts it again."""
        for scope in subject.scopes if reach is Reach.SCOPE else ():
            self._memory.end_consent(scope, identity)
        await self._record_refusal(subject, identity, reach, key)

    async def ask_again(self, subject: Subject[T], authority: Authority[T], identity: Identity) -> None:
        """Ask upstream about private content with a digest, although a credential may still have consent."""
        if not (self._remembered(subject, ANONYMOUS) or self._is_deleted(subject)):
            with suppress(PeerdError):
                await self._ask_upstream(subject, authority, identity)

    async def was_granted(self, subject: Subject[T], identity: Identity, version: Version[T]) -> bool:
        """Whether an identity could read a version in an outage, if that was deleted."""
        report = Report() if version.key is None else await self._report(subject, version.key)
        return await self._verdict(subject, identity, version, report, is_deleted=True) is not None

    # Without an answer

    async def may_read_in_outage(self, subject: Subject[T], identity: Identity, version: Version[T]) -> bool:
        """Whether an identity would get a version now if upstream gave no answer."""
        if (key := version.key) is None:
            return False
        is_deleted = self.kept.is_deleted(key, subject.scope)
        report = await self._report(subject, key)
        return await self._verdict(subject, identity, version, report, is_deleted=is_deleted) is not None

    async def _fallback(self, subject: Subject[T], authority: Authority[T]) -> Fallback[Version[T]] | None:
        """What the client gets if upstream does not answer: the version that needs the least evidence of an outage."""
        found: list[Fallback[Version[T]]] = []
        reports: dict[ContentKey, Report] = {}
        silent_seconds = subject.silent_seconds if subject.fixed is None else SILENT_IMAGE_SECONDS
        for identity in dict.fromkeys((subject.client, *subject.identities, ANONYMOUS)):
            version = subject.fixed or await self._last_known(subject, authority, identity)
            if version is None or (key := version.key) is None:
                continue
            reports[key] = reports.get(key) or await self._report(subject, key)
            is_deleted = self.kept.is_deleted(key, subject.scope)
            if verdict := await self._verdict(subject, identity, version, reports[key], is_deleted=is_deleted):
                serve = partial(self._serve, subject, authority, identity, version, verdict)
                found.append(Fallback(serve, verdict.needs_outage, silent_seconds))
                if not verdict.needs_outage:
                    return found[-1]
        if subject.is_open_in_outage and subject.fixed is not None:
            serve = partial(self._serve, subject, authority, ANONYMOUS, subject.fixed, Verdict())
            found.append(Fallback(serve, needs_outage=True))
        scopes = [self.ledger.record(subject.scope), *(report.scope for report in reports.values())]
        return found[0] if found else _error_as_fallback(subject, scopes, silent_seconds)

    async def _last_known(self, subject: Subject[T], authority: Authority[T], identity: Identity) -> Version[T] | None:
        """The last version of a name that nodes know for an identity, unless upstream has denied it since."""
        answer = self._memory.get(subject, identity)
        was_missing = identity == ANONYMOUS and isinstance(answer, ContentUnknown)
        if isinstance(answer, PeerdError) and not was_missing:
            return None
        version = await authority.last_known(identity)
        if version is not None and was_missing and self._memory.get(subject, identity, version.age_seconds) is not None:
            return None  # No node has seen it since the 404.
        return version

    async def _report(self, subject: Subject[Any], key: ContentKey) -> Report:
        return await self.ledger.report(key, subject.scope, subject.location.host)

    async def _verdict(
        self, subject: Subject[T], identity: Identity, version: Version[T], report: Report, *, is_deleted: bool
    ) -> Verdict | None:
        return await self.ledger.verdict(subject, identity, version, report, is_deleted=is_deleted)

    async def _serve(
        self,
        subject: Subject[T],
        authority: Authority[T],
        identity: Identity,
        version: Version[T],
        verdict: Verdict,
        reason: PeerdError,
    ) -> Version[T]:
        version = version.with_size(verdict.size)
        await _check_size(subject, authority, version)
        if verdict.needs_outage and subject.fixed is not None and version.key is not None:
            self.ledger.record_opened(version.key, subject.scope)
        if identity != ANONYMOUS and version.key is not None:
            await self.ledger.record_use(subject, identity, version.key)
        if subject.stale_kind is not None:
            self.served_stale(subject.stale_kind, subject.location, version.age_seconds, reason)
        return version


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
    grantee = next((one for one in (PUBLIC, grantee_in(subject.scope)) if one in record.grants), None)
    return None if grantee is None else fixed.with_size(record.grants[grantee])


def _error_as_fallback(
    subject: Subject[T], scopes: Iterable[Record], silent_seconds: float
) -> Fallback[Version[T]] | None:
    """For a client that gets no version: upstream's challenge, or a failure once the subject's time is up."""
    if subject.client == ANONYMOUS and any(one.wants_password for one in scopes):
        return Fallback(_ask_for_password, needs_outage=False, silent_seconds=silent_seconds, is_reusable=False)
    if (seconds := subject.timeout_seconds) is not None:
        return Fallback(_fail, needs_outage=False, silent_seconds=seconds, is_reusable=False)
    return None


async def _fail(reason: PeerdError) -> T:
    raise reason


async def _ask_for_password(reason: PeerdError) -> T:
    """Repeat upstream's challenge, because containerd sends a password only after one."""
    raise UpstreamRefused(f"{reason}, and the content needs a credential", status=401, challenge='Basic realm="peerd"')
