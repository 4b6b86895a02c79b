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
    Record,
    Report,
    Verdict,
    copied_in,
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

    async def is_refused(self, key: ContentKey, scope: Name, host: str) -> bool:
        """Whether this node, or one that has the content, has recorded an anonymous refusal in the scope."""
        return self.record(scope).is_refused or (await self.report(key, scope, host)).scope.is_refused

    async def is_shared_with_host(self, key: ContentKey, scope: Name, host: str, size: int | None) -> bool:
        """Whether the host's consent counts for the cluster's copy. Other nodes are asked if this one cannot tell."""
        if self._records.report(key, scope, host).is_shared_with_host(size):
            return True
        return (await self.report(key, scope, host)).is_shared_with_host(size)

    async def verdict(
        self, subject: Subject[Any], identity: Identity, version: Version[Any], report: Report
    ) -> Verdict | None:
        """Whether an identity may read a version without upstream's answer."""
        if subject.fixed is not None and report.content.is_private:
            self.record_private(version.key)  # This node may have a copy for longer than the one that knows.
        if identity != ANONYMOUS and not (report.content.grants or report.scope.grants):
            return None  # No need to compute a fingerprint.
        grantee = await self._grantee(subject, identity, is_accepted=False)
        is_anonymous, is_fixed = identity == ANONYMOUS, subject.fixed is not None
        return without_upstream(report, grantee, version.standing, is_anonymous=is_anonymous, is_fixed=is_fixed)

    # Upstream's answers

    async def record_grant(self, subject: Subject[Any], identity: Identity, version: Version[Any]) -> None:
        """Record that upstream has given a version to an identity."""
        if version.key is not None:
            is_public = identity == ANONYMOUS and subject.is_trusted
            grantee = PUBLIC if is_public else await self._grantee(subject, identity, is_accepted=True)
            self._records.put(version.key, self.record(version.key).granted(grantee, version.size))
            if identity != ANONYMOUS and subject.fixed is not None:
                self._records.put(subject.scope, self.record(subject.scope).granted(grantee, None))

    async def revoke(self, subject: Subject[Any], identity: Identity, records: Sequence[ContentKey | Name]) -> None:
        """Remove the grants of an identity from these records."""
        if any(self.record(one).grants.keys() - {PUBLIC} for one in records):
            grantee = await self._grantee(subject, identity, is_accepted=False)
            for one in records:
                self._records.put(one, self.record(one).revoked(grantee))

    def record_public(self, scope: Name) -> None:
        """Record that upstream has accepted an anonymous request."""
        self._records.put(scope, Record())

    def record_private(self, what: ContentKey | Name | None) -> None:
        """Record that a credential may have been needed."""
        if what is not None and not (record := self.record(what)).is_private:
            self._records.put(what, record | Record(is_private=True))

    def record_closed(self, scope: Name, key: ContentKey | None, refusal: UpstreamRefused) -> None:
        """Record that upstream has refused an anonymous request."""
        schemes = {one.scheme for one in challenges(refusal.challenge)}
        refused = Record(is_private=True, is_refused=True, wants_password=schemes == {"basic"})
        self._records.put(scope, refused | Record(grants=self.record(scope).grants))
        self.record_private(key)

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
        """Record which credentials upstream has accepted for private content on other nodes."""
        self.add_grants(key, (await self.report(key, scope, host)).content.grants)

    def add_grants(self, key: ContentKey, grants: Mapping[str, int | None]) -> None:
        """Record grants for private content that another node has recorded."""
        record = self.record(key) | Record(is_private=True)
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
