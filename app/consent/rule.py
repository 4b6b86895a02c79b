"""Decides by what nodes have recorded (`formats`) who may read content while upstream does not answer. Pure."""

from collections.abc import Container
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final

from app.consent.access_list import AccessList
from app.consent.formats import Reach, Record, Report, mark_of
from app.content.file_headers import Fields, credential_of
from app.content.key import ContentKey
from app.content.names import Name
from app.errors import ContentUnknown, PeerdError, UpstreamRefused


@dataclass(frozen=True, slots=True)
class Identity:
    """What a request presents to upstream.

    Attributes:
        secret: the client's `Authorization`, or a text that identifies the node's own credentials.
        signature: the query of a signed URL.
        is_node: whether `secret` is the node's.
        is_borrowed: whether the node has no credential for this registry, only for others to which it may redirect.
        headers: the client's other headers for a file. Each may be a credential.
    """

    secret: str | None = field(default=None, repr=False)
    signature: str | None = field(default=None, repr=False)
    is_node: bool = False
    is_borrowed: bool = False
    headers: Fields = field(default=(), repr=False)

    @property
    def credential(self) -> str | None:
        """Identifies `secret` and `headers` together."""
        return credential_of(self.secret, self.headers)

    @property
    def plain(self) -> "Identity":
        """This identity without `headers`."""
        return replace(self, headers=())

    @property
    def is_lasting(self) -> bool:
        """Whether its access belongs to the node, and so outlasts a change of the password."""
        return self.is_node and not self.is_borrowed

    @property
    def is_bearer(self) -> bool:
        """Whether it is a client's token."""
        return (self.authorization or "").lower().startswith("bearer ")

    @property
    def authorization(self) -> str | None:
        """The client's `Authorization`, if it is presented."""
        return None if self.is_node else self.secret


ANONYMOUS: Final = Identity()


class Standing(Enum):
    """What the place in which content is stored says about it."""

    PUBLIC = auto()
    PRIVATE = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class Verdict:
    """A client may read content without upstream's answer.

    Attributes:
        size: the content must have this size, unless it is None.
        needs_outage: whether only during an outage. A 429 or a slow response is none, and a client can cause both.
    """

    size: int | None = None
    needs_outage: bool = False


def with_list(report: Report, access: AccessList) -> Report:
    """What counts of a report if its scope is kept: the list's grants are added, and its refusals outrank all."""
    if not access:
        return report
    refused = access.refused()
    scope = report.scope | Record(grants=dict.fromkeys(access.accepted()))
    return report.model_copy(update={"content": report.content.without(refused), "scope": scope.without(refused)})


def for_credential(report: Report, grantee: str) -> Verdict | None:
    """Whether the grantee of a credential may read content without upstream's answer. Unknown is closed."""
    if report.content.grants_to(grantee):
        return Verdict(report.content.size_for(grantee))
    # containerd does not request a layer that it has from another image, so nobody may have asked about that one.
    if (report.is_in_repository or report.is_in_kept_scope) and report.scope.grants_to(grantee):
        return Verdict()
    return None


def for_anybody(report: Report, scope: Name, standing: Standing, *, is_fixed: bool) -> Verdict | None:
    """The same for a client without a credential.

    `is_fixed`: whether the content was requested by its digest. It then stays public, while a file or a model is public
    only until upstream refuses an anonymous request for it.
    """
    if is_fixed or not report.scope.is_refused:
        if (grantee := report.content.anonymous_in(scope)) is not None:
            return Verdict(report.content.size_for(grantee))
        if standing is Standing.PUBLIC:
            return Verdict()
    if standing is Standing.UNKNOWN and report.is_open_in(scope):
        return Verdict(needs_outage=True)
    return None


def reach_of(answer: PeerdError, *, is_at_upstream: bool = False) -> Reach:
    """A refusal belongs to the credential, and any other answer to the content. A 404 may also be a deletion.

    `is_at_upstream`: whether upstream has just given the same content to a node that keeps it.
    """
    if isinstance(answer, ContentUnknown):
        return Reach.SCOPE if is_at_upstream else Reach.CONTENT_UNLESS_DELETED
    # Only a hub has a 404 that is known to refuse.
    return Reach.SCOPE if isinstance(answer, UpstreamRefused) and answer.status in (401, 403, 404) else Reach.CONTENT


def is_refused(marks: Container[str], grantee: str, key: ContentKey, *, is_deleted: bool) -> bool:
    """Whether a node has refusals that outweigh all grants. A deletion costs a credential nothing."""
    reaches = set(Reach) - {Reach.CONTENT_UNLESS_DELETED} if is_deleted else Reach
    return any(mark_of(grantee, reach, key) in marks for reach in reaches)
