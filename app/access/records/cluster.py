"""Reads and writes what the cluster knows about access: the records of this node, its peers and the replicas.

The authorizer records each response from upstream here. During an outage, this module gathers the input for
`rules.decision`. The access checks themselves are in `app.access.checks`.

A scope is a repository or a URL. A principal is the hash of an identity within a scope, and a grant is the record that
upstream has authorized a principal. A blob or manifest is confirmed if the registry has shown that it belongs to the
repository.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any, Protocol

from app.access.formats import (
    PUBLIC,
    AccessRecord,
    AccessReport,
    DenialExtent,
    LineKind,
    anonymous_denial_mark,
    confirmed_in,
    copied_in,
    grant_keys,
    hidden_from,
    mark_of,
    node_in,
    pod_line,
    pod_with,
    principal_in,
    record_id,
    unrestricted_in,
    user_in,
)
from app.access.records.local import LocalRecords
from app.access.records.principals import PrincipalNames
from app.access.records.replication import AccessListReplication
from app.access.request import AccessRequest, ContentVersion
from app.access.rules.access_list import AccessList
from app.access.rules.decision import (
    ANONYMOUS,
    Allowed,
    Denied,
    Identity,
    Knowledge,
    Principals,
    Verdict,
    decide,
)
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl, ManifestInRegistry
from app.content.names import Name
from app.content.pull_token import unwrapped
from app.content.requester import Requester
from app.errors import UpstreamDenied
from app.resolver.fingerprints import Fingerprints
from app.response_date import ResponseDate
from app.upstream import Credential, challenges


class PeerReports(Protocol):
    """Asks peers for their access records. `app.peer_rpc.access_reports` implements it."""

    async def reports(
        self, key: ContentKey, scope: Name, host: str, *, thorough: bool, replicas: Sequence[Collection[str]] = ()
    ) -> Sequence[AccessReport]:
        """Return the access report of one peer that has the content.

        If `thorough`, return the reports of several such peers, and of some nodes from each group in `replicas`.
        """

    async def reports_with(
        self, key: ContentKey, scope: Name, host: str, keys: Sequence[str]
    ) -> Sequence[AccessReport]:
        """Return the access reports of some peers that advertise these `grant_keys`."""


class ClusterRecords:
    """The access records of this node, combined with those of other nodes.

    `peer_reports` asks the peers that have the content, and is None if the node runs alone. `replication` asks the
    replicas of kept content for their access lists.
    """

    def __init__(
        self,
        records: LocalRecords,
        peer_reports: PeerReports | None,
        replication: AccessListReplication,
        fingerprints: Fingerprints,
    ) -> None:
        self.replication = replication
        self._records = records
        self._peer_reports = peer_reports
        self._names = PrincipalNames(fingerprints)

    # Reading

    @property
    def revision(self) -> int:
        """A counter that grows whenever this node's access records or denials change."""
        return self._records.revision

    async def report(self, key: ContentKey, scope: Name, host: str, *, thorough: bool = True) -> AccessReport:
        """Return this node's access report for the content `key`, merged with the reports of peers that have `key`.

        If `thorough` is False, only one peer's report is used, and the replicas are not asked.
        """
        others: Sequence[AccessReport] = ()
        if self._peer_reports is not None:
            replicas = self.replication.replica_groups(key, scope) if thorough else ()
            others = await self._peer_reports.reports(key, scope, host, thorough=thorough, replicas=replicas)
        return reduce(AccessReport.__or__, others, self._records.report(key, scope, host))

    async def _report_on_part(self, key: ContentKey, scope: Name, host: str) -> AccessReport:
        """Return the `report` for a blob or manifest, plus the reports of peers that know it is in this repository.

        Most peers that have a base layer got it from other repositories, so they cannot tell whether this repository
        has it too.
        """
        return await self._with_confirmation(await self.report(key, scope, host), key, scope, host)

    async def _with_confirmation(self, report: AccessReport, key: ContentKey, scope: Name, host: str) -> AccessReport:
        """Return `report` merged with the reports of peers that advertise that the content is in this repository.

        No peer is asked if `report` already shows that the content is in the repository, or is public.
        """
        if report.content.is_public or report.confirmation(scope).grants:
            return report
        return await self._with_more(report, key, scope, host, grant_keys(record_id(key), confirmed_in(scope)))

    async def _with_credentials(
        self, report: AccessReport, request: AccessRequest[Any], key: ContentKey
    ) -> AccessReport:
        """Add the reports of peers that have seen the request's credentials authorized for the repository."""
        is_known = bool(report.content.grants) or report.is_in_repository
        if report.content.is_public or not is_known:  # No credential is needed, or none would help.
            return report
        scope = request.scope
        for identity in (one for one in request.identities if one != ANONYMOUS):
            principals = await self._names.of(request, identity, is_accepted=False)
            for principal in (principals.presented, *principals.former):
                if not any(map(report.scope.grants_to, principals.for_grants)):
                    keys = grant_keys(record_id(scope), principal)
                    report = await self._with_more(report, key, scope, request.location.host, keys)
        return report

    async def _with_more(
        self, report: AccessReport, key: ContentKey, scope: Name, host: str, keys: Sequence[str]
    ) -> AccessReport:
        others = () if self._peer_reports is None else await self._peer_reports.reports_with(key, scope, host, keys)
        return reduce(AccessReport.__or__, others, report)

    async def consult(self, request: AccessRequest[Any], key: ContentKey) -> Knowledge:
        """Gather what this node, its peers and the replicas know about access to the content `key`."""
        report, lists = await asyncio.gather(
            self.grants(request, key, asks_nodes=True),
            asyncio.gather(*map(self.replication.consult, request.scopes)),
        )
        known = self.knowledge(request, key, report)
        return replace(known, access_list=reduce(AccessList.__or__, lists, known.access_list))

    def knowledge(self, request: AccessRequest[Any], key: ContentKey, report: AccessReport) -> Knowledge:
        """Combine a report with this node's access lists and denials into the input for `decide`."""
        scope = self.record(request.scope)
        return Knowledge(
            key=key,
            scope=request.scope,
            report=report | AccessReport(scope=AccessRecord(is_private=scope.is_private, is_refused=scope.is_refused)),
            access_list=reduce(AccessList.__or__, map(self.access_list, request.scopes)),
            marks=self._records.denials,
            is_by_digest=request.digest_version is not None,
        )

    async def grants(self, request: AccessRequest[Any], key: ContentKey, *, asks_nodes: bool) -> AccessReport:
        """Return a report with the grants for a request's content and scope.

        Peers are asked only if `asks_nodes`. Unlike `report`, the result includes the grants for this node itself
        (`node_in`), which are never sent to peers.
        """
        about = key, request.scope, request.location.host
        report = await self.report(*about) if asks_nodes else self._records.report(*about)
        content, scope = (
            self._records.with_kept_copies(one).only(node_in(request.scope)) for one in (key, request.scope)
        )
        report |= AccessReport(content=content, scope=scope)
        if not (asks_nodes and request.is_in_registry):
            return report
        return await self._with_credentials(await self._with_confirmation(report, *about), request, key)

    def access_list(self, scope: Name) -> AccessList:
        """Return this node's access list for a scope, without asking the replicas."""
        return self._records.lists.get(scope)

    def record(self, about: ContentKey | Name) -> AccessRecord:
        """Return this node's access record for some content or for a scope, without asking peers."""
        return self._records.get(about)

    def has_anonymous_denial(self, scope: Name) -> bool:
        """Return whether upstream denied this node's last anonymous request in the scope. Reads no file."""
        return anonymous_denial_mark(scope) in self._records.denials

    async def is_anonymous_denied(self, key: ContentKey, scope: Name, host: str) -> bool:
        """Return whether this node, a peer or a replica knows that the scope denies anonymous requests."""
        if self.record(scope).is_refused:
            return True
        report, _ = await asyncio.gather(self.report(key, scope, host), self.replication.consult(scope))
        return report.scope.is_refused or self.record(scope).is_refused

    async def is_public_in(self, request: AccessRequest[Any]) -> bool:
        """Return whether this node or a peer has seen the repository serve the manifest to an anonymous request.

        It is not enough that the same digest is public in another repository.
        """
        if (key := request.key) is None:
            return False
        anonymous = principal_in(request.scope)
        if self.record(key).grants_to(anonymous):
            return True
        return (await self.report(key, request.scope, request.location.host)).content.grants_to(anonymous)

    async def is_maintenance(self, request: AccessRequest[Any], identity: Identity) -> bool:
        """Return whether the HTML page that a credential got is a maintenance page, and so not a denial.

        A login page would deny only this credential, whereas a maintenance page goes to all clients. So the replicas
        (the nodes that keep this content) are asked whether they get a page too. If no replica can tell, the result is
        True only if `identity` is the credential that the replicas use themselves.
        """
        if (found := await self.replication.all_get_page(request.repository)) is not None:
            return found
        # No replica could tell. But if this is the replicas' own credential, then this page shows what they would have
        # got. That includes a node that is still downloading its copy, whose first attempt would otherwise end its
        # access.
        if await self.replication.keeps_with(request.repository, identity):
            return True
        if not identity.is_own_node_credential:
            return False
        principals = await self._names.of(request, identity, is_accepted=True)
        return principals.presented in (await self.replication.consult(request.scope)).principals(LineKind.REPLICA)

    async def is_shared_with_host(self, key: ContentKey, scope: Name, host: str, size: int | None) -> bool:
        """Return whether an untrusted host's authorization is enough to serve the cluster's copy.

        Peers are asked only if this node's own records give the result False. See `AccessReport.is_shared_with_host`.
        """
        if self._records.report(key, scope, host).is_shared_with_host(size):
            return True
        return (await self.report(key, scope, host)).is_shared_with_host(size)

    async def verdict(self, request: AccessRequest[Any], identity: Identity, known: Knowledge) -> Verdict:
        """Return whether an identity may read content without a response from upstream; see `decide`."""
        if identity != ANONYMOUS and not known.has_grants:
            return Denied.UNKNOWN
        return decide(known, request.location.requester, await self.client_of(request, identity))

    async def client_of(self, request: AccessRequest[Any], identity: Identity) -> Principals | None:
        """Return the principals (hashes) under which the records know an identity, or None if it is anonymous."""
        return None if identity == ANONYMOUS else await self._names.of(request, identity, is_accepted=False)

    def is_node_denied(self, key: ContentKey, scope: Name) -> bool:
        """Return whether the node credential is denied in the scope, and the content is not public."""
        current = self._names.passwords(scope)[:1]
        is_known = node_in(scope) in self._records.denials or any(map(self.access_list(scope).denies, current))
        return is_known and not self.record(key).is_public

    def parts_in_containerd(self, digest: Digest, scope: Name) -> set[ContentKey]:
        """Return the keys of an image's blobs and manifests that are in this node's containerd.

        The result covers every image of the scope that contains the manifest or index `digest`.
        """
        images = (image for image in self._records.images_in(scope) if digest in image.blobs)
        return {ContentKey.of_digest(part) for image in images for part in image.blobs}

    def has_confirmation(self, key: ContentKey, scope: Name) -> bool:
        """Return whether this node's record shows that a blob or manifest is public, or is in the repository."""
        record = self.record(key)
        return record.anonymous_in(scope) is not None or record.grants_to(confirmed_in(scope))

    def principals(self, key: ContentKey) -> tuple[str, ...]:
        """Return the keys of the grants in this node's record of some content, as peers may see them.

        Denied principals, and the principal of this node itself, are left out.
        """
        return tuple(self.record(key).for_others(self._records.denials).grants)

    # Recording upstream's responses

    async def record_grant(
        self, request: AccessRequest[Any], identity: Identity, version: ContentVersion[Any], response_date: ResponseDate
    ) -> None:
        """Record that upstream has authorized an identity to read a version of some content.

        If the identity has a credential, this also ends earlier denials of that credential, both for the whole scope
        and for this content. Nothing is recorded if the version is not cached (`version.key` is None).
        """
        if (key := version.key) is None:
            return
        scope = request.scope
        principals = await self._names.of(request, identity, is_accepted=True)
        # A pod gets a mark in addition to the usual grant. That grant also serves local clients with the same identity.
        if request.location.requester is Requester.POD:
            self._grant(key, scope, [pod_with(principals.presented)], None)
        if identity == ANONYMOUS:
            self._grant(key, scope, [PUBLIC if request.is_trusted else principal_in(scope)], version.size)
            return
        user = _user_of(identity, scope)
        self._grant_to_credential(request, key, principals, version.size, user)
        shows_access = request.parent is not None and request.parent.shows_access
        for principal in principals.for_denials if shows_access else principals.current:
            for mark in (hidden_from(principal), *(mark_of(principal, extent, key) for extent in DenialExtent)):
                self._records.denials.discard(mark)
        kind = _kind_for(request, identity, response_date)
        self.replication.note_accepted(scope, kind, principals.presented, response_date, user)
        if kind is LineKind.ACCEPTED and request.location.requester is Requester.POD:
            self.replication.note_accepted(scope, *pod_line(principals.presented, key), response_date)
        # Only end a denial in the parent repository. Any credential gets a public file, so one file does not prove
        # access to the whole repository.
        for repository, principal in principals.by_scope(request.scopes)[1:] if shows_access else ():
            self.replication.note_accepted(repository, LineKind.CLEARED, principal, response_date)

    def _grant_to_credential(
        self, request: AccessRequest[Any], key: ContentKey, principals: Principals, size: int | None, user: str | None
    ) -> None:
        """Record that a credential may read the scope, and that the content belongs to that scope."""
        scope = request.scope
        is_manifest = isinstance(request.location, ManifestInRegistry)
        flags = AccessRecord(is_private=True, scope=scope.identity if is_manifest else None)
        marks = [confirmed_in(scope)] if request.is_in_registry else []
        self._grant(key, scope, principals.current, size, flags, user=user, marks=marks)
        self._grant(scope, scope, principals.current, None, user=user)

    def _grant(
        self,
        about: ContentKey | Name,
        scope: Name,
        principals: Sequence[str],
        size: int | None,
        flags: AccessRecord | None = None,
        *,
        user: str | None = None,
        marks: Sequence[str] = (),
    ) -> None:
        """Add grants for `principals` to this node's access record of `about`, which is content or a scope.

        `user` is the hashed user name to which the principals belong. `marks` are further keys to add to the record's
        `grants`, such as `confirmed_in(scope)`. `flags` is merged into the record, to set fields such as `is_private`.
        """
        record = self.record(about) | (flags or AccessRecord())
        for mark in marks:
            record = record.granted(mark, size)
        for principal in principals:
            record = record.granted(principal, size, user=user, protected=self._lasting(scope))
        self._records.put(about, record)

    def _lasting(self, scope: Name) -> tuple[str, ...]:
        """Return the principals whose grants must stay when a full access record drops old grants.

        These are the principals of this node's last two passwords and of anonymous pods. Many clients depend on each of
        these grants, so short-lived tokens must not displace them.
        """
        return *self._names.passwords(scope), pod_with(principal_in(scope))

    async def record_use(
        self, request: AccessRequest[Any], identity: Identity, known: Knowledge, verdict: Allowed
    ) -> None:
        """After a client was served without a response from upstream, store or renew the grant that allowed it.

        The grant could otherwise be lost: the peer that it came from may leave the cluster, or newer grants may
        displace it from this node's record.

        Nothing is stored if only an access list has authorized the client, because this node might miss a later denial.
        For the node credential, the grant is stored for both the node itself and its current password.
        """
        key = known.key
        scope = request.scope
        report = known.report
        if identity == ANONYMOUS:
            if verdict.needs_outage and not verdict.is_by_policy and request.digest_version is not None:
                self._grant(key, scope, [unrestricted_in(scope)], None)
            elif request.is_in_registry and (anonymous := report.content.anonymous_in(scope)) is not None:
                self._grant(key, scope, [anonymous], verdict.size)
            return
        principals = await self._names.of(request, identity, is_accepted=False)
        sources = (report.content, report.scope) if request.is_in_registry else (self.record(key),)
        is_granted = any(source.grants_to(one) for source in sources for one in principals.for_grants)
        if is_granted and not any(one in self._records.denials for one in principals.current):
            user = _user_of(identity, scope)
            if report.confirmation(scope).grants or any(map(report.content.grants_to, principals.for_grants)):
                self._grant_to_credential(request, key, principals, verdict.size, user)
            if report.scope.wants_password:  # Some clients send a password only after a `Basic` challenge.
                self._records.put(scope, self.record(scope) | AccessRecord(wants_password=True))

    async def record_denial(
        self,
        request: AccessRequest[Any],
        identity: Identity,
        extent: DenialExtent,
        key: ContentKey | None,
        response_date: ResponseDate,
    ) -> None:
        """Record that upstream has denied a credential. If the denial covers the whole scope, tell the replicas.

        The denial is dated `response_date` and not now, so that it does not override a newer authorization on another
        node.
        """
        principals = await self._names.of(request, identity, is_accepted=False)
        denied = principals.for_denials if extent is DenialExtent.SCOPE else principals.current
        was_accepted = any(self._was_accepted(scope, one) for one in denied for scope in request.scopes)
        for principal in denied:
            self._records.denials.add(mark_of(principal, extent, key), response_date, was_accepted=was_accepted)
        if extent is DenialExtent.SCOPE:
            for scope, principal in principals.by_scope(request.scopes):
                await self.replication.tell_denial(scope, principal)

    def _was_accepted(self, scope: Name, principal: str) -> bool:
        return self._records.with_kept_copies(scope).grants_to(principal) or self.access_list(scope).accepts(principal)

    def record_hidden(self, scope: Name) -> None:
        """Record that upstream denies the node credential with a 404, although the repository exists."""
        self._records.denials.add(hidden_from(node_in(scope)), was_accepted=True)

    async def record_login(self, request: AccessRequest[Any], identity: Identity, response_date: ResponseDate) -> None:
        """End a denial of the node credential, after that credential has got a 404 for an image that was deleted.

        A 404 instead of a 401 or 403 shows that the login works. The denial might otherwise last forever, because the
        repository may have no image left to download successfully.

        Nothing changes for other credentials, or if upstream is known to deny this node with a 404.
        """
        scope = request.scope
        marks = self._records.denials
        if not identity.is_own_node_credential or hidden_from(node_in(scope)) in marks:
            return
        principals = await self._names.of(request, identity, is_accepted=True)
        if response_date.is_repeated and marks.date_of(principals.presented) >= response_date.date:
            return  # The denial is newer than this cached 404.
        # The denial in the access list may be another node's, and may have been a 404 like this one. End it only if
        # this node saw the denial itself, or is a replica, whose 404 shows the deletion.
        can_tell = principals.presented in marks or self.replication.is_replica(scope)
        for principal in principals.current:
            marks.discard(mark_of(principal, DenialExtent.SCOPE, None))
        if can_tell and self.access_list(scope).denies(principals.presented):
            self.replication.note_accepted(scope, LineKind.CLEARED, principals.presented, response_date)

    def record_public(self, scope: Name, response_date: ResponseDate) -> None:
        """Record that upstream has authorized an anonymous request in a scope.

        This ends the denial of anonymous requests, and resets this node's record of the scope.
        """
        if self.access_list(scope).denies(anonymous := principal_in(scope)):
            self.replication.note_accepted(scope, LineKind.CLEARED, anonymous, response_date)
        self._records.end_anonymous_denial(scope)

    def record_public_in(self, request: AccessRequest[Any], size: int | None) -> None:
        """Record that an anonymous request has got a manifest in this repository, for `is_public_in`."""
        if request.key is not None:
            self._grant(request.key, request.scope, [principal_in(request.scope)], size)

    def record_private(self, scope: Name) -> None:
        """Record that content of this scope may need a credential."""
        self._records.put(scope, self.record(scope) | AccessRecord(is_private=True))

    def record_anonymous_denial(self, scope: Name, denial: UpstreamDenied, *, was_public: bool = False) -> None:
        """Record that upstream has denied an anonymous request in a scope.

        The denial is stored both in the scope's record and in `Denials`, so that it still applies if the record is
        deleted. `was_public` says that the scope used to allow anonymous requests. The denial then counts against a
        separate limit, so that denials for made-up names cannot displace it.
        """
        if was_public or anonymous_denial_mark(scope) not in self._records.denials:
            self._records.denials.add(anonymous_denial_mark(scope), was_accepted=was_public)
        schemes = {one.scheme for one in challenges(denial.challenge)}
        denied = AccessRecord(is_private=True, is_refused=True, wants_password=schemes == {"basic"})
        before = self.record(scope)
        self._records.put(scope, denied | before.only(*before.grants))

    # Copies from other nodes

    async def authorize_copy(self, key: ContentKey, scope: Name, host: str, *, is_trusted: bool) -> bool:
        """Return whether this node may download a blob or manifest from peers without an access check at upstream.

        The download is allowed if this node or a peer knows that the content is public or belongs to the scope. This
        node then records the content as public or private itself, because the peers that know may leave the cluster.
        """
        report = self._records.report(key, scope, host)
        if not report.is_part_of(scope, is_trusted=is_trusted):
            report = await self._report_on_part(key, scope, host)
            if not report.is_part_of(scope, is_trusted=is_trusted):
                return False
        private = AccessRecord(is_private=True, grants={copied_in(scope): None}) | report.confirmation(scope)
        copy = report.content.only(PUBLIC) if report.content.is_public else private
        self._records.put(key, self.record(key) | copy)
        return True

    async def learn_confirmation(self, key: ContentKey, scope: Name, host: str) -> bool:
        """Return whether some node knows that a blob or manifest is public, or is in the repository.

        If so, record that on this node too.
        """
        if self.has_confirmation(key, scope):
            return True
        report = self._records.report(key, scope, host)
        unrestricted = []
        if not report.confirmation(scope).grants:
            report = await self._report_on_part(key, scope, host)
            unrestricted = [unrestricted_in(scope)] if report.is_unrestricted_in(scope) else []
        if (anonymous := report.content.anonymous_in(scope)) is not None:
            self._grant(key, scope, [anonymous], report.content.size_for(anonymous))
            return True
        confirmed = report.confirmation(scope).grants
        for mark, size in confirmed.items():
            self._grant(key, scope, [mark, *unrestricted], size, AccessRecord(is_private=report.content.is_private))
        return bool(confirmed)

    async def copy_grants(self, key: ContentKey, scope: Name, host: str) -> None:
        """Add the peers' grants for `key` to this node's record, because those peers may leave the cluster."""
        self.add_grants(key, scope, (await self.report(key, scope, host)).content)

    def add_grants(self, key: ContentKey, scope: Name, theirs: AccessRecord) -> None:
        """Add the grants in another node's record, `theirs`, to this node's record of the content."""
        record = self.record(key) | AccessRecord(is_private=not theirs.is_public)
        for principal, size in theirs.grants.items():
            if not record.grants_to(principal):
                record = record.granted(
                    principal, size, user=theirs.users.get(principal), protected=self._lasting(scope)
                )
        self._records.put(key, record)

    # The node's own credential

    async def record_node_access(self, request: AccessRequest[Any], node: Identity) -> None:
        """Add this node's hashed password to the access list, so that any node with it may read the kept copy."""
        principals = await self._names.of(request, node, is_accepted=True)
        self.replication.note_password(request.scope, principals.presented)

    async def note_password(self, request: AccessRequest[Any], node: Identity) -> None:
        """Remember this node's current password for a repository.

        If this node is a replica and has access, also add the password to the access list. Other nodes with the new
        password can then read the kept copy in an outage, even if upstream has not seen that password yet.
        """
        scope = request.scope
        await self._names.of(request, node, is_accepted=True)
        own = node_in(scope)
        has_access = self._records.with_kept_copies(scope).grants_to(own) and own not in self._records.denials
        if has_access and self.replication.is_replica(scope):
            await self.record_node_access(request, node)


def _user_of(identity: Identity, scope: Name) -> str | None:
    """Return the hash of the client's user name, or None if the client has sent no password or identity token."""
    credential = Credential.from_basic(unwrapped(identity.authorization))
    return None if credential is None else user_in(scope, credential.username)


def _kind_for(request: AccessRequest[Any], identity: Identity, response_date: ResponseDate) -> LineKind:
    """Return which kind of access list entry to record for a credential that upstream has just authorized."""
    if not response_date.needed_credential:
        return LineKind.CLEARED  # Any credential works in a public repository, which may become private later.
    is_registry_token = identity.is_bearer and not isinstance(request.location, FileAtUrl)
    return LineKind.ONE_PULL if is_registry_token else LineKind.ACCEPTED
