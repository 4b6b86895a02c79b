"""What this node and others have recorded about upstream's consent. It feeds `rule`, and never asks upstream."""

import hashlib
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Any, Protocol

from app.consent.records import Records
from app.consent.rule import (
    ANONYMOUS,
    PUBLIC,
    Identity,
    Reach,
    Record,
    Report,
    Verdict,
    copied_in,
    is_refused,
    mark_of,
    opened_in,
    without_upstream,
)
from app.consent.subject import Subject, Version
from app.content.key import ContentKey
from app.content.names import Name
from app.errors import UpstreamRefused
from app.reading.fingerprints import Fingerprints
from app.upstream import challenges


class Witnesses(Protocol):
    """Other nodes, which have records too."""

    async def reports(self, key: ContentKey, scope: Name, host: str, *, thorough: bool) -> Sequence[Report]:
        """The report of one node that has the content, or of several if `thorough`."""


class Ledger:
    """The records of this node, and of its `witnesses` unless it runs alone."""

    def __init__(self, records: Records, witnesses: Witnesses | None, fingerprints: Fingerprints) -> None:
        self._records = records
        self._witnesses = witnesses
        self._fingerprints = fingerprints

    # Reading

    async def report(self, key: ContentKey, scope: Name, host: str, *, thorough: bool = True) -> Report:
        """What this node and those that have the content know about it."""
        others = await self._witnesses.reports(key, scope, host, thorough=thorough) if self._witnesses else ()
        return reduce(Report.__or__, others, self._records.report(key, scope, host))

    def record(self, subject: ContentKey | Name) -> Record:
        """This node's own record of content or of a scope."""
        return self._records.get(subject)

    async def is_closed(self, key: ContentKey, scope: Name, host: str) -> bool:
        """Whether this node, or one that has the content, has recorded an anonymous refusal in the scope."""
        return self.record(scope).is_refused or (await self.report(key, scope, host)).scope.is_refused

    async def is_shared_with_host(self, key: ContentKey, scope: Name, host: str, size: int | None) -> bool:
        """Whether the host's consent counts for the cluster's copy. Other nodes are asked if this one cannot tell."""
        if self._records.report(key, scope, host).is_shared_with_host(size):
            return True
        return (await self.report(key, scope, host)).is_shared_with_host(size)

    async def verdict(
        self, subject: Subject[Any], identity: Identity, version: Version[Any], report: Report, *, is_deleted: bool
    ) -> Verdict | None:
        """Whether an identity may read a version without upstream's answer."""
        is_anonymous, is_fixed = identity == ANONYMOUS, subject.fixed is not None
        if version.key is None or not (is_anonymous or report.content.grants or report.scope.grants):
            return None  # No need to compute a fingerprint.
        grantee = await self._grantee(subject, identity, is_accepted=False)
        if is_refused(self._records.refusals, grantee, version.key, is_deleted=is_deleted):
            return None
        standing = version.standing
        return without_upstream(report, subject.scope, grantee, standing, is_anonymous=is_anonymous, is_fixed=is_fixed)

    def grantees(self, key: ContentKey) -> tuple[str, ...]:
        """The grantees of content in the record of this node, except refused ones."""
        return tuple(self.record(key).without(self._records.refusals).grants)

    # Upstream's answers

    async def record_grant(self, subject: Subject[Any], identity: Identity, version: Version[Any]) -> None:
        """Record that upstream has given a version to an identity, which ends its refusal."""
        if (key := version.key) is None:
            return
        is_public = identity == ANONYMOUS and subject.is_trusted
        grantee = PUBLIC if is_public else await self._grantee(subject, identity, is_accepted=True)
        record = self.record(key) | Record(is_private=identity != ANONYMOUS)
        self._records.put(key, record.granted(grantee, version.size))
        if identity != ANONYMOUS:
            self._records.put(subject.scope, self.record(subject.scope).granted(grantee, None))
        for reach in Reach:
            self._records.refusals.discard(mark_of(grantee, reach, key))

    async def record_refusal(
        self, subject: Subject[Any], identity: Identity, reach: Reach, key: ContentKey | None
    ) -> None:
        """Record that upstream has refused a credential."""
        grantee = await self._grantee(subject, identity, is_accepted=False)
        was_accepted = grantee in self.record(subject.scope).grants
        self._records.refusals.add(mark_of(grantee, reach, key), was_accepted=was_accepted)

    def record_public(self, scope: Name) -> None:
        """Record that upstream has accepted an anonymous request."""
        self._records.put(scope, Record())

    def record_private(self, scope: Name) -> None:
        """Record that a credential may have been needed."""
        self._records.put(scope, self.record(scope) | Record(is_private=True))

    def record_closed(self, scope: Name, refusal: UpstreamRefused) -> None:
        """Record that upstream has refused an anonymous request."""
        schemes = {one.scheme for one in challenges(refusal.challenge)}
        refused = Record(is_private=True, is_refused=True, wants_password=schemes == {"basic"})
        self._records.put(scope, refused | Record(grants=self.record(scope).grants))

    def record_opened(self, key: ContentKey, scope: Name) -> None:
        """Record that all clients get content within a scope during an outage."""
        self._records.put(key, self.record(key).granted(opened_in(scope), None))

    # Copies from other nodes

    async def admit_copy(self, key: ContentKey, scope: Name, host: str, *, is_trusted: bool) -> bool:
        """Whether nodes know content to be a part of the scope, so that this node may copy it without upstream.

        The copy counts as private unless it is known to be public, because it may outlast the other nodes' records.
        """
        report = self._records.report(key, scope, host)
        if not report.is_part_of(scope, grantee_in(scope), is_trusted=is_trusted):
            report = await self.report(key, scope, host)
            if not report.is_part_of(scope, grantee_in(scope), is_trusted=is_trusted):
                return False
        grants = report.content.grants
        public = Record(grants={PUBLIC: grants[PUBLIC]}) if PUBLIC in grants else None
        copy = public or Record(is_private=True, grants={copied_in(scope): None})
        self._records.put(key, self.record(key) | copy)
        return True

    async def copy_grants(self, key: ContentKey, scope: Name, host: str) -> None:
        """Record who may read content by what other nodes know, because this node's copy may outlast them."""
        report = await self.report(key, scope, host)
        self.add_grants(key, report.content.grants | ({opened_in(scope): None} if report.is_open_in(scope) else {}))

    def add_grants(self, key: ContentKey, grants: Mapping[str, int | None]) -> None:
        """Record grants that another node has recorded."""
        record = self.record(key) | Record(is_private=PUBLIC not in grants)
        for grantee, size in grants.items():
            if grantee not in record.grants:
                record = record.granted(grantee, size)
        self._records.put(key, record)

    async def _grantee(self, subject: Subject[Any], identity: Identity, *, is_accepted: bool) -> str:
        host = subject.location.host
        secret = identity.secret and await self._fingerprints.of(identity.secret, host, is_accepted=is_accepted)
        return grantee_in(subject.scope, secret, identity.signature)


def grantee_in(scope: Name, fingerprint: str | None = None, signature: str | None = None) -> str:
    """Identifies an identity within a scope. A signature is too long to be guessed, so it needs no fingerprint."""
    return hashlib.sha256(repr((scope.identity, fingerprint, signature)).encode()).hexdigest()[:32]
