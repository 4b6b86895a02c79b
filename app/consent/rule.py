"""What nodes know about upstream's consent, and who may read content while upstream does not answer. Pure."""

import hashlib
from collections.abc import Collection, Container
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final

from pydantic import BaseModel, ConfigDict

from app.content.key import ContentKey
from app.content.names import Name
from app.errors import ContentUnknown, PeerdError, UpstreamRefused

PUBLIC: Final = "public"
"""The grantee of content that upstream gave to an anonymous request."""

BEFORE_RECORDS: Final = "cached before 0.2.0"
"""The mark of a file that a version without records has cached. Its URL is all that a client needs in an outage."""

GRANTS_MAX: Final = 64
"""For each content, those that were used last are kept. Every pull with a registry's token adds one."""

_NODE: Final = "node-"


def node_in(scope: Name) -> str:
    """The grantee of this node itself, with any of its passwords. It is never sent to other nodes."""
    return f"{_NODE}{scope.identity[:32]}"


def opened_in(scope: Name) -> str:
    """The grantee of content that all clients got within a scope during an outage, such as an imported image.

    Only this grant keeps a copy open once the containerd that had the open image is gone.
    """
    return f"open in {scope.identity[:32]}"


def copied_in(scope: Name) -> str:
    """The mark of content that a node has copied as a part of a repository. No client has this grantee."""
    return f"copied in {scope.identity[:32]}"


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


class Record(BaseModel):
    """What upstream has answered about some content, or about a scope (`Name.of_scope`). Stored and sent to peers.

    Attributes:
        is_private: whether upstream refused an anonymous request, or a credential may have been used to get it.
        is_refused: of a scope: whether upstream refused the last anonymous request.
        wants_password: of a scope: whether that refusal asked for `Basic`. Unlike a token, a password stays the same
            between pulls, so it can be recognised during an outage.
        grants: of content: the size that upstream reported, by grantee: PUBLIC, a hash of a scope and an identity,
            BEFORE_RECORDS, or `node_in`, `opened_in` or `copied_in` a scope.
            A page that asks for a login may have status 200, but it has another size than the content.
            Of a scope: the grantees that got some of its content.
        scope: of a private manifest: the identity of its repository, whose record must last as long.
    """

    model_config = ConfigDict(frozen=True)

    is_private: bool = False
    is_refused: bool = False
    wants_password: bool = False
    grants: dict[str, int | None] = {}
    scope: str | None = None

    def granted(self, grantee: str, size: int | None, *, keep: Collection[str] = ()) -> "Record":
        """This record with a new or renewed grant. The oldest are dropped, but never PUBLIC, the node's, or `keep`.

        A grant among the newer half keeps its place, so that its use costs no write.
        """
        if (grantee, size) in list(self.grants.items())[-GRANTS_MAX // 2 :]:
            return self
        grants = {**self.without({grantee}).grants, grantee: size}
        surplus = [one for one in grants if one not in (PUBLIC, *keep) and not one.startswith(_NODE)][:-GRANTS_MAX]
        return self.model_copy(update={"grants": {one: grants[one] for one in grants if one not in surplus}})

    def without(self, grantees: Container[str]) -> "Record":
        """This record without some grants."""
        grants = {one: size for one, size in self.grants.items() if one not in grantees}
        return self if len(grants) == len(self.grants) else self.model_copy(update={"grants": grants})

    def for_others(self, refusals: Container[str]) -> "Record":
        """This record without the refused grantees, and without this node's own."""
        return self.without({one for one in self.grants if one in refusals or one.startswith(_NODE)})

    def __or__(self, other: "Record") -> "Record":
        """What two nodes know together."""
        return Record(
            is_private=self.is_private or other.is_private,
            is_refused=self.is_refused or other.is_refused,
            wants_password=self.wants_password or other.wants_password,
            grants=other.grants | self.grants,
            scope=self.scope or other.scope,
        )


class Report(BaseModel):
    """What one or several nodes know about content that a client requests within a scope, at a host.

    Attributes:
        is_from_host: whether a cache has the content from that host. It does not know from which repository.
        is_in_scope: whether a containerd has the content in an *open* image of that repository: one that was imported,
            or is known to be public. Nodes before 0.3.0 take all images for open.
        is_in_closed_image: the same for any other image of that repository.
        is_kept: whether a node keeps the content for an entry of its list. Nodes up to 0.4.0 do not say so.
    """

    model_config = ConfigDict(frozen=True)

    content: Record = Record()
    scope: Record = Record()
    is_from_host: bool = False
    is_in_scope: bool = False
    is_in_closed_image: bool = False
    is_kept: bool = False

    def __or__(self, other: "Report") -> "Report":
        """What two nodes know together."""
        return Report(
            content=self.content | other.content,
            scope=self.scope | other.scope,
            is_from_host=self.is_from_host or other.is_from_host,
            is_in_scope=self.is_in_scope or other.is_in_scope,
            is_in_closed_image=self.is_in_closed_image or other.is_in_closed_image,
            is_kept=self.is_kept or other.is_kept,
        )

    @property
    def is_in_repository(self) -> bool:
        """Whether a containerd has the content in any image of the repository."""
        return self.is_in_scope or self.is_in_closed_image

    def is_open_in(self, scope: Name) -> bool:
        """Whether a node has learned that all clients may have the content within the scope during an outage.

        Under other names, a client could ask for any digest at a registry that does not exist.
        """
        is_marked = not self.content.grants.keys().isdisjoint({opened_in(scope), BEFORE_RECORDS})
        return (self.is_in_scope or is_marked) and not self.scope.is_private

    def is_part_of(self, scope: Name, anonymous: str, *, is_trusted: bool) -> bool:
        """Whether clients with access to the scope may have the content. `anonymous` is its grantee without a login.

        A host that is not trusted can consent to any digest, so its consent counts only for what came from it.
        """
        marks = {PUBLIC, copied_in(scope), opened_in(scope)}
        if self.is_in_repository or not self.content.grants.keys().isdisjoint(marks):
            return True
        has_consent = not self.content.grants.keys().isdisjoint({anonymous, *self.scope.grants})
        return has_consent and (is_trusted or self.is_from_host)

    def is_shared_with_host(self, size: int | None) -> bool:
        """Whether the host may vouch for what nodes have, with this size, even if any client may have set it up."""
        return self.is_from_host or self.is_in_repository or (PUBLIC, size) in self.content.grants.items()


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


class Reach(Enum):
    """What a credential loses if upstream answers it with something else than consent."""

    SCOPE = auto()
    CONTENT = auto()
    CONTENT_UNLESS_DELETED = auto()


def reach_of(answer: PeerdError, *, is_at_upstream: bool = False) -> Reach:
    """A refusal belongs to the credential, and any other answer to the content. A 404 may also be a deletion.

    `is_at_upstream`: whether upstream has just given the same content to a node that keeps it.
    """
    if isinstance(answer, ContentUnknown):
        return Reach.SCOPE if is_at_upstream else Reach.CONTENT_UNLESS_DELETED
    # Only a hub has a 404 that is known to refuse.
    return Reach.SCOPE if isinstance(answer, UpstreamRefused) and answer.status in (401, 403, 404) else Reach.CONTENT


def mark_of(grantee: str, reach: Reach, key: ContentKey | None) -> str:
    """Identifies a refusal. It is stored, so it must not change."""
    return (
        grantee if reach is Reach.SCOPE else hashlib.sha256(f"{grantee} {reach.name} {key}".encode()).hexdigest()[:32]
    )


def hidden_from(grantee: str) -> str:
    """The mark of a refusal that came as a 404. Another 404 then does not show that the login works again."""
    return f"hidden-{grantee}"


def closed_mark(scope: Name) -> str:
    """The mark of a scope in which upstream has refused the last anonymous request."""
    return f"closed-{scope.identity[:32]}"


def is_refused(marks: Container[str], grantee: str, key: ContentKey, *, is_deleted: bool) -> bool:
    """Whether a node has refusals that outweigh all grants. A deletion costs a credential nothing."""
    reaches = set(Reach) - {Reach.CONTENT_UNLESS_DELETED} if is_deleted else Reach
    return any(mark_of(grantee, reach, key) in marks for reach in reaches)
