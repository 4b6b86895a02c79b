"""Decides whether a client may read some content while upstream gives no usable response.

The caller gathers all that the cluster has recorded into a `Knowledge`, and `decide` returns the verdict. A grant is
the record that upstream has authorized an identity. A scope is a repository or a URL, and a principal is the hash of an
identity within a scope.
"""

import math
from collections.abc import Container, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from itertools import filterfalse
from typing import Final

from app.access.formats import AccessReport, DenialExtent, confirmed_in, mark_of, pod_line, pod_with, principal_in
from app.access.rules.access_list import AccessList
from app.content.file_headers import Fields, credential_of
from app.content.key import ContentKey
from app.content.names import Name
from app.content.pull_token import unwrapped
from app.content.requester import Requester
from app.content.signature_expiry import expires_at
from app.errors import ContentUnknown, PeerdError, UpstreamDenied


@dataclass(frozen=True, slots=True)
class Identity:
    """The credentials that a request presents to upstream. `ANONYMOUS` has none.

    Attributes:
        secret: the client's `Authorization` header, or a text that identifies the node credential.
        signature: the query string of a signed URL.
        is_node: whether `secret` identifies the node credential.
        is_for_other_hosts: whether the node has no credential for this registry itself, but only for other hosts to
            which the registry may redirect.
        headers: the client's other headers in a request for a file. Any of them may be a credential.
    """

    secret: str | None = field(default=None, repr=False)
    signature: str | None = field(default=None, repr=False)
    is_node: bool = False
    is_for_other_hosts: bool = False
    headers: Fields = field(default=(), repr=False)

    @property
    def credential(self) -> str | None:
        """A text that identifies `secret` and `headers` together; None if there are neither.

        A password gives the same text whether it is sent directly or wrapped in a bearer token that peerd has issued
        (`PullToken`).
        """
        return credential_of(unwrapped(self.secret), self.headers)

    @property
    def expires_at(self) -> float:
        """When `signature` expires, in seconds since the epoch; infinite if that is unknown.

        After that time, only a new response from upstream authorizes this identity. Upstream is still asked, because
        this node's clock may be wrong.
        """
        return math.inf if self.signature is None else expires_at(self.signature)

    @property
    def plain(self) -> "Identity":
        """This identity without `headers`."""
        return replace(self, headers=())

    @property
    def is_own_node_credential(self) -> bool:
        """Whether this is the node's own credential for this registry.

        Grants for this credential are also recorded for the node itself (`node_in`), so that the node still has access
        after its password changes.
        """
        return self.is_node and not self.is_for_other_hosts

    @property
    def is_bearer(self) -> bool:
        """Whether the client presents a bearer token, other than peerd's own wrapper around a password."""
        return (unwrapped(self.authorization) or "").lower().startswith("bearer ")

    @property
    def authorization(self) -> str | None:
        """The client's `Authorization` header; None if there is none, or if this is the node's identity."""
        return None if self.is_node else self.secret


ANONYMOUS: Final = Identity()


class Visibility(Enum):
    """Whether a version is already known to be public or private, without a look at the access records."""

    PUBLIC = auto()
    PRIVATE = auto()
    UNKNOWN = auto()
    IN_DENIED_REPOSITORY = auto()
    """The content was public, but the hub has since denied an anonymous request for another file of its repository."""


class LastFailure(Enum):
    """How the last identical request for a file or a model has failed at upstream."""

    DENIED = auto()
    """Upstream responded with a denial other than "not found"."""
    MISSING = auto()
    """Upstream responded with 404, and that response is newer than the version that would be served."""
    MISSING_EARLIER = auto()
    """Upstream responded with 404, but the version that would be served may be newer than that response."""


@dataclass(frozen=True, slots=True)
class Principals:
    """The hashes under which the records know one identity, for one request.

    Attributes:
        presented: the principal of the identity's credential and signature, in the request's scope.
        node: the principal of this node itself, if the identity is the node credential.
        former: the principal of the node's previous password, if the identity is the node credential. For a while after
            a password change, the replicas know only the previous password.
        parent: the principal of the credential in the parent repository, if the request is for a URL that belongs to a
            repository.
    """

    presented: str
    node: tuple[str, ...] = ()
    former: tuple[str, ...] = ()
    parent: tuple[str, ...] = ()

    @property
    def current(self) -> tuple[str, ...]:
        """The identity's own principals, without `former` and `parent`. New grants are recorded under these."""
        return self.presented, *self.node

    @property
    def for_grants(self) -> tuple[str, ...]:
        """The principals to look up for grants. A grant for any of them authorizes this identity."""
        return *self.current, *self.former

    @property
    def for_denials(self) -> tuple[str, ...]:
        """The principals to look up for denials. A denial of any of them applies to this identity."""
        return *self.current, *self.parent

    def by_scope(self, scopes: Iterable[Name]) -> list[tuple[Name, str]]:
        """Pair each of the request's scopes with the principal that this identity has in that scope."""
        return list(zip(scopes, (self.presented, *self.parent), strict=False))


@dataclass(frozen=True, slots=True, kw_only=True)
class Knowledge:
    """Everything that `decide` considers about one version of some content within a scope.

    Attributes:
        report: the merged access records of this node and of the peers that it has asked.
        access_list: the merged access lists of the request's scopes. Only kept scopes have such lists.
        marks: the denials that this node has seen itself (`formats.mark_of`).
        is_by_digest: whether the content was requested by digest. Once such content is public, it stays public, whereas
            a file or a model is public only until upstream denies an anonymous request for it.
        is_deleted: whether upstream has deleted the content, so that a 404 for it does not count as a denial.
        is_unrestricted_by_policy: whether every client may read the content during an outage, because of
            `--consent cluster`.
        is_ready: whether the content is kept, and has passed the last check of each replica.
        needs_grant: turns off the rule that all clients may read an imported image. A dry run sets this while upstream
            is up, so that the node gets real grants for the image.
        last_failure: how the last identical request has failed at upstream; None if it has not failed.
    """

    key: ContentKey
    scope: Name
    report: AccessReport = field(default_factory=AccessReport)
    access_list: AccessList = field(default_factory=AccessList)
    marks: Container[str] = ()
    visibility: Visibility = Visibility.UNKNOWN
    is_by_digest: bool = True
    is_deleted: bool = False
    is_unrestricted_by_policy: bool = False
    is_ready: bool = False
    needs_grant: bool = False
    last_failure: LastFailure | None = None

    @property
    def has_grants(self) -> bool:
        """Whether there is any grant or access list.

        Without either, no credential can be allowed, so the caller can skip the slow hashing of the credential.
        """
        return bool(self.report.content.grants or self.report.scope.grants or self.access_list)


@dataclass(frozen=True, slots=True)
class Allowed:
    """The verdict that a client may read the content without a response from upstream.

    Attributes:
        size: the size in bytes that the content must have; None for any size.
        needs_outage: whether the content may be served only if upstream is down, as when it accepts no connection or
            responds with a 5xx. A 429 or a slow response is not enough, because a client can cause both.
        is_by_policy: whether the only reason is `--consent cluster` (`Knowledge.is_unrestricted_by_policy`). No grant
            may then be recorded, because the grant would still count after a change to a stricter mode.
    """

    size: int | None = None
    needs_outage: bool = False
    is_by_policy: bool = False


class Denied(StrEnum):
    """The verdict that a client may not read the content, with the reason.

    Clients see these texts. `UNKNOWN` is used both for content that the client may not read and for content that no
    node has, so that the text does not reveal what is cached.
    """

    UNKNOWN = "peerd has no record that this client may read it"
    CREDENTIAL = "upstream has refused this credential"
    ANONYMOUS = "upstream has refused an anonymous request for it"
    EXPIRED = "the URL's signature has expired"
    STALE = "the file's Cache-Control forbids a stale response, and the file is not on the keep list"


Verdict = Allowed | Denied


def decide(known: Knowledge, requester: Requester, client: Principals | None) -> Verdict:
    """Return whether a client may read content without a response from upstream.

    `client` is None for an anonymous client.
    """
    if _is_barred_by_last_failure(known, client):
        return Denied.UNKNOWN
    if requester is Requester.POD and not _was_given_to_pod(known, client):
        return Denied.UNKNOWN
    return _for_anybody(known) if client is None else _for_credential(known, client)


def _is_barred_by_last_failure(known: Knowledge, client: Principals | None) -> bool:
    """Return whether the failure of the last identical request forbids serving the content.

    - For a client with a credential, every failure forbids serving, because even a 404 may be a denial.
    - For an anonymous client, a denial forbids serving.
    - For an anonymous client, a 404 forbids serving if the 404 is newer than the cached version. The exception is a
      kept file that has passed the last check of each node that keeps it (`known.is_ready`). Those nodes decide whether
      the file is gone.
    """
    if client is not None:
        return known.last_failure is not None
    return known.last_failure is LastFailure.DENIED or (
        known.last_failure is LastFailure.MISSING and not known.is_ready
    )


def _was_given_to_pod(known: Knowledge, client: Principals | None) -> bool:
    """Return whether upstream has served this exact content to a pod with the client's identity."""
    principal = principal_in(known.scope) if client is None else client.presented
    if known.report.is_in_kept_scope and known.access_list.has_in_force(pod_line(principal, known.key)):
        return True
    return known.report.content.grants_to(pod_with(principal))


def _for_anybody(known: Knowledge) -> Verdict:
    """Return the verdict for a client without a credential."""
    report = known.report
    is_anonymous_denied = known.visibility is Visibility.IN_DENIED_REPOSITORY or (
        report.scope.is_refused and not known.is_by_digest
    )
    if not is_anonymous_denied:
        principal = report.content.anonymous_in(known.scope)
        if principal is not None and not known.access_list.denies(principal):
            return Allowed(report.content.size_for(principal))
        if known.visibility is Visibility.PUBLIC:
            return Allowed()
    may_be_imported = known.key.names_digest and known.visibility is Visibility.UNKNOWN
    if may_be_imported and report.is_unrestricted_in(known.scope) and not known.needs_grant:
        return Allowed(needs_outage=True)
    if known.is_unrestricted_by_policy:
        return Allowed(needs_outage=True, is_by_policy=True)
    return Denied.ANONYMOUS if is_anonymous_denied else Denied.UNKNOWN


def _for_credential(known: Knowledge, client: Principals) -> Verdict:
    """Return the verdict for a client with a credential or a signature.

    The client must not be denied, and two things must be known: that the client may read the scope, and that the
    content belongs to the scope. A grant for the content itself shows both.
    """
    if _is_denied(known, client):
        return Denied.CREDENTIAL
    report = known.report
    confirmed = report.confirmation(known.scope).grants if known.is_by_digest else {}
    is_in_scope = bool(confirmed) or report.is_in_kept_scope
    for principal in filterfalse(known.access_list.denies, client.for_grants):
        if report.content.grants_to(principal):
            return Allowed(report.content.size_for(principal))
        if is_in_scope and (report.scope.grants_to(principal) or known.access_list.accepts(principal)):
            return Allowed(confirmed.get(confirmed_in(known.scope)))
    return Denied.UNKNOWN


def _is_denied(known: Knowledge, client: Principals) -> bool:
    if any(map(known.access_list.denies, client.for_denials)):
        return True
    # A 404 for the node credential counts as a deletion if the content is kept. A replica would conclude the same from
    # its own 404, but an outage may have begun before the replica could ask.
    is_deleted = known.is_deleted or (bool(client.node) and known.report.is_kept)
    extents = set(DenialExtent) - {DenialExtent.CONTENT_UNLESS_DELETED} if is_deleted else DenialExtent
    return any(mark_of(one, extent, known.key) in known.marks for one in client.for_denials for extent in extents)


def extent_of(error: PeerdError, *, is_at_upstream: bool = False) -> DenialExtent:
    """Return whether `error` denies a credential the whole scope, or only the requested content.

    A 401, a 403 or a hub's 404 is about the credential, so it covers the whole repository or URL. Other errors cover
    only the requested content, and a 404 may also mean that the content was deleted. `is_at_upstream` says that
    upstream has just served the same content to a replica, which proves that the 404 was a denial.
    """
    if isinstance(error, ContentUnknown):
        return DenialExtent.SCOPE if is_at_upstream else DenialExtent.CONTENT_UNLESS_DELETED
    # UpstreamDenied has status 404 only if it comes from a hub, where that 404 is known to be a denial.
    return (
        DenialExtent.SCOPE
        if isinstance(error, UpstreamDenied) and error.status in (401, 403, 404)
        else DenialExtent.CONTENT
    )
