"""Decides by what nodes have recorded (`formats`) who may read content while upstream does not answer. Pure."""

from collections.abc import Container
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final

from app.consent.formats import PUBLIC, Reach, Report, mark_of
from app.content.key import ContentKey
from app.content.names import Name
from app.errors import ContentUnknown, PeerdError, UpstreamRefused


class Mode(StrEnum):
    """The values of `--consent`."""

    CLUSTER = "cluster"
    AUTO = "auto"
    UPSTREAM = "upstream"


@dataclass(frozen=True, slots=True)
class Identity:
    """What a request presents to upstream.

    Attributes:
        secret: the client's `Authorization`, or a text that identifies the node's own credentials.
        signature: the query of a signed URL.
        is_node: whether `secret` is the node's.
        is_borrowed: whether the node has no credential for this registry, only for others to which it may redirect.
    """

    secret: str | None = field(default=None, repr=False)
    signature: str | None = field(default=None, repr=False)
    is_node: bool = False
    is_borrowed: bool = False

    @property
    def is_lasting(self) -> bool:
        """Whether its access belongs to the node, and so outlasts a change of the password."""
        return self.is_node and not self.is_borrowed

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


def without_upstream(
    report: Report, scope: Name, grantee: str, standing: Standing, *, is_anonymous: bool, is_fixed: bool
) -> Verdict | None:
    """Whether a grantee may read content about which upstream gives no answer; None if not. Unknown is closed.

    `is_fixed`: whether the content was requested by its digest. It then stays public, while a file or a model is public
    only until upstream refuses an anonymous request for it.
    """
    grants = report.content.grants
    if not is_anonymous:
        if grantee in grants:
            return Verdict(grants[grantee])
        # containerd does not request a layer that it has from another image, so nobody may have asked about that one.
        return Verdict() if report.is_in_repository and grantee in report.scope.grants else None
    if is_fixed or not report.scope.is_refused:
        for one in (PUBLIC, grantee):
            if one in grants:
                return Verdict(grants[one])
        if standing is Standing.PUBLIC:
            return Verdict()
    return Verdict(needs_outage=True) if standing is Standing.UNKNOWN and report.is_open_in(scope) else None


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
