"""The formats in which nodes store and exchange the results of access checks.

The texts here are stored, sent or hashed, so a change needs a step in `app.migrations` (docs/development/design.md,
Formats). Otherwise an upgraded node would not find its grants and denials. In an outage, it would then deny clients
that upstream has authorized, and serve clients that upstream has denied.

A scope is a repository or a URL. A principal is the hash of an identity within a scope, and a grant is the record that
upstream has authorized a principal. A mark is any other stored note, such as a denial. Some marks are stored among the
grants, under a key that cannot be mistaken for a client's principal.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Collection, Container, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from app.content.key import ContentKey, common_name
from app.content.names import Name

# Principals

PUBLIC: Final = "public"
"""The principal in the grant for content that a trusted upstream has served to an anonymous request."""

GRANTS_MAX: Final = 64
"""How many grants of one kind an access record holds before a new grant displaces an old one.

Without a limit, short-lived tokens would make a record grow forever. The limit applies separately to each of these:

- Grants for clients' passwords.
- The keys from `pod_with`.
- The keys from `confirmed_in`.
- The keys from `copied_in`.
- All other grants.
"""

_NODE: Final = "node-"
_POD: Final = "pod-"
_CONFIRMED: Final = "confirmed in "
_COPIED: Final = "copied in "
_USER_DIGITS: Final = 4
_HASH: Final = re.compile(r"[0-9a-f]{32}")

ANY_SIGNATURE: Final = "any"
"""Stands in for the signature of a signed URL with `--consent cluster`, where all signatures count as the same
identity. Without any signature, the request would look anonymous. The file would then be recorded as public, and would
stay public after a change to `--consent auto`."""


def principal_in(scope: Name, fingerprint: str | None = None, signature: str | None = None) -> str:
    """Return the principal: the hash under which access records know a credential within a repository or URL.

    `fingerprint` is a slow hash of the credential, which makes guessing expensive. `signature` is the query of a signed
    URL, and is too long to be guessed. With neither, the result is the principal of anonymous requests.
    """
    return hashlib.sha256(repr((scope.identity, fingerprint, signature)).encode()).hexdigest()[:32]


def user_in(scope: Name, username: str) -> str:
    """Return a short hash of a user name, by which a record groups the passwords of one user.

    The hash is too short to reveal the name, which may be a secret too.
    """
    return hashlib.sha256(repr((scope.identity, username)).encode()).hexdigest()[:_USER_DIGITS]


def expendable_first(oldest_first: Sequence[str], users: Mapping[str, str]) -> list[str]:
    """Return the principals in the order in which a full record or access list drops them.

    The oldest password of the user with the most passwords is dropped first. Cloud registries keep issuing new
    passwords for one user name, and these passwords should displace each other rather than another user's long-lived
    password. `users` maps principals to their `user_in`.
    """
    seen = Counter[str | None]()
    newer_ones = {}
    for principal in reversed(oldest_first):
        newer_ones[principal] = seen[users.get(principal)]
        seen[users.get(principal)] += 1
    return sorted(oldest_first, key=lambda principal: -newer_ones[principal])


def node_in(scope: Name) -> str:
    """Return the principal for grants to this node itself, which stay valid when its password changes.

    These grants are left out of the access reports for peers.
    """
    return f"{_NODE}{scope.identity[:32]}"


def unrestricted_in(scope: Name) -> str:
    """Return the key in an access record which says that every client may read the content in `scope` in an outage.

    An example is an image that was imported into containerd from a file. With this key, all clients can still read a
    cached copy after the node that imported the image is gone.
    """
    return f"open in {scope.identity[:32]}"


def copied_in(scope: Name) -> str:
    """Return the key in an access record which says that a node copied this private content from its peers.

    Such a copy is made without an access check. That is allowed when a node keeps or unpacks an image, and the blob or
    manifest is known to belong to the repository `scope`.
    """
    return f"{_COPIED}{scope.identity[:32]}"


def confirmed_in(scope: Name) -> str:
    """Return the key in an access record which says that the registry has shown the content to be in `scope`."""
    return f"{_CONFIRMED}{scope.identity[:32]}"


def pod_with(principal: str) -> str:
    """Return the key in an access record which says that upstream has served the content to a pod with `principal`.

    During an outage, a client of the pod listener needs this key in addition to an ordinary grant.
    """
    return f"{_POD}{principal}"


# Records


def record_id(about: ContentKey | Name) -> str:
    """Return the ID of the access record for some content or for a scope. It is also the file name."""
    if isinstance(about, Name):
        return about.identity
    return hashlib.sha256(common_name(about.text).encode()).hexdigest()


def grant_keys(identity: str, principal: str) -> list[str]:
    """Return the gossip keys by which a node advertises that one of its records has a grant for `principal`.

    `identity` is the record's `record_id`. There are two keys because Bloom filters have false positives: among a
    thousand nodes, about ten match one key by chance, but hardly any matches both.
    """
    return [f"grant:{number}:{identity}:{principal}" for number in range(2)]


class AccessRecord(BaseModel):
    """The results of access checks for some content, or for a scope (`Name.of_scope`).

    Records are stored on disk and sent to peers.

    Attributes:
        is_private: whether upstream has denied an anonymous request, or a credential may have been used to get the
            content.
        is_refused: for a scope, whether upstream has denied the last anonymous request.
        wants_password: for a scope, whether upstream's denial of an anonymous request offered only `Basic`
            authentication. Such a registry issues no tokens, so the grants in this scope are for passwords.
        grants: for content, maps each principal or mark to the size in bytes that upstream has reported, or to None for
            any size. If that size differs from the content's real size, the response was probably a login page, and the
            grant is not honored. A key is PUBLIC, or a result of `principal_in`, `pod_with`, `node_in`,
            `unrestricted_in`, `copied_in` or `confirmed_in`. For a scope, the keys are the principals that were
            authorized for any of its content.
        scope: for a private manifest, the `record_id` of its repository. The repository's record is not deleted while
            the manifest is cached.
        users: for each principal of a client's password, the hash of the user name (`user_in`).
    """

    model_config = ConfigDict(frozen=True)

    is_private: bool = False
    is_refused: bool = False
    wants_password: bool = False
    grants: dict[str, int | None] = Field(default_factory=dict)
    scope: str | None = None
    users: dict[str, str] = Field(default_factory=dict, exclude_if=lambda users: not users)

    # Queries

    @property
    def is_public(self) -> bool:
        """Whether a trusted upstream has served the content to an anonymous request."""
        return PUBLIC in self.grants

    def anonymous_in(self, scope: Name) -> str | None:
        """Return the principal whose grant authorizes anonymous clients in a scope, or None.

        PUBLIC is preferred, and is valid in all scopes. The other possible result is `principal_in(scope)`, which is
        valid only in this scope. It is recorded when an untrusted host authorizes an anonymous request, because such a
        host cannot make a blob PUBLIC.
        """
        return next(filter(self.grants_to, (PUBLIC, principal_in(scope))), None)

    def grants_to(self, principal: str) -> bool:
        """Return whether `grants` has this key, which is a principal or a special key such as `confirmed_in(scope)`."""
        return principal in self.grants

    def size_for(self, principal: str) -> int | None:
        """Return the size in bytes in a principal's grant, or None for any size. The grant must exist."""
        return self.grants[principal]

    def is_marked_unrestricted_in(self, scope: Name) -> bool:
        """Return whether the content is marked as readable by every client in this scope during an outage."""
        return unrestricted_in(scope) in self.grants

    def is_copied_in(self, scope: Name) -> bool:
        """Return whether a node got this blob or manifest from its peers, to keep or unpack an image in `scope`.

        The node ran no access check at upstream for that download; see `copied_in`.
        """
        return copied_in(scope) in self.grants

    @property
    def is_copied(self) -> bool:
        """Whether a node got this blob or manifest from its peers without an access check, in any repository."""
        return any(one.startswith(_COPIED) for one in self.grants)

    def confirmation(self, scope: Name, of_scope: "AccessRecord") -> "AccessRecord":
        """Return a record that says only that this record's content is in the repository `scope`.

        The result is empty if that is not known. `of_scope` is the access record of the repository.

        The usual proof is the key `confirmed_in(scope)` in `grants`. A blob that was requested by URL has no such key,
        and a full record may have dropped it. So it is also proof if this record and `of_scope` have a grant for the
        same principal, because a principal is specific to one repository.
        """
        proof = next(filter(self.grants_to, (confirmed_in(scope), *of_scope.credentials)), None)
        return AccessRecord() if proof is None else AccessRecord(grants={confirmed_in(scope): self.size_for(proof)})

    @property
    def credentials(self) -> list[str]:
        """The keys of `grants` that are hashes of identities (`principal_in`), without special keys such as PUBLIC."""
        return list(filter(_HASH.fullmatch, self.grants))

    @property
    def advertised(self) -> tuple[str, ...]:
        """The keys of `grants` that the node advertises in gossip, so that peers can find this record.

        - For the record of a blob or manifest: the keys that say which repositories contain it (`confirmed_in`).
        - For the record of a repository: the hashes of the authorized credentials. These grants are recognized by
          having None as their size.
        """
        credentials = (one for one in self.credentials if self.size_for(one) is None)
        return *credentials, *(one for one in self.grants if one.startswith(_CONFIRMED))

    # Changes

    def granted(
        self, principal: str, size: int | None, *, user: str | None = None, protected: Collection[str] = ()
    ) -> "AccessRecord":
        """Return this record with a new or renewed grant for `principal`.

        If the record already has `GRANTS_MAX` grants of this kind, an old grant is dropped (`expendable_first`).
        PUBLIC, the node's own grant and the principals in `protected` are not dropped.

        To save disk writes, an identical existing grant is not renewed if it is among the `GRANTS_MAX / 2` grants that
        would be dropped last.
        """
        users = self.users if user is None else self.users | {principal: user}

        def kind(one: str) -> tuple[bool, ...]:
            return one.startswith(_POD), one.startswith(_CONFIRMED), one.startswith(_COPIED), one in users

        rivals = [one for one in self.grants if kind(one) == kind(principal)]
        is_safe = principal in expendable_first(rivals, users)[-GRANTS_MAX // 2 :]
        if is_safe and self.grants[principal] == size and users == self.users:
            return self
        grants = {**self.without({principal}).grants, principal: size}
        rivals = expendable_first([*(one for one in rivals if one != principal), principal], users)
        surplus = [one for one in rivals if one not in (PUBLIC, *protected) and not one.startswith(_NODE)][:-GRANTS_MAX]
        return self.model_copy(update={"grants": grants, "users": users}).without(surplus)

    def without(self, principals: Container[str]) -> "AccessRecord":
        """Return this record without the grants for these principals."""
        grants = {one: size for one, size in self.grants.items() if one not in principals}
        if len(grants) == len(self.grants):
            return self
        users = {one: user for one, user in self.users.items() if one in grants}
        return self.model_copy(update={"grants": grants, "users": users})

    def only(self, *principals: str) -> "AccessRecord":
        """Return a record that has only the grants for these principals, and none of this record's flags."""
        rest = self.without(self.grants.keys() - principals)
        return AccessRecord(grants=rest.grants, users=rest.users)

    def for_others(self, denials: Container[str]) -> "AccessRecord":
        """Return the record to send to peers, which omits this node's own grant and the principals in `denials`."""
        return self.without({one for one in self.grants if one in denials or one.startswith(_NODE)})

    def __or__(self, other: "AccessRecord") -> "AccessRecord":
        """Merge two records. If both have a grant for the same principal, the left record's size is used."""
        return AccessRecord(
            is_private=self.is_private or other.is_private,
            is_refused=self.is_refused or other.is_refused,
            wants_password=self.wants_password or other.wants_password,
            grants=other.grants | self.grants,
            scope=self.scope or other.scope,
            users=other.users | self.users,
        )


_OF_FILE: Final = "is_of_file"


def record_text(record: AccessRecord, *, is_of_file: bool) -> str:
    """Return the JSON text in which a record is stored.

    If `is_of_file`, a field is added which says that the record is for a file and not for an image.
    """
    fields = record.model_dump(exclude_defaults=True)
    if is_of_file:
        fields[_OF_FILE] = True
    return json.dumps(fields, separators=(",", ":"))


def is_record_of_file(text: str) -> bool:
    """Return whether a stored record was written with `is_of_file`. Raises ValueError for invalid JSON."""
    fields = json.loads(text)
    return isinstance(fields, dict) and _OF_FILE in fields


class AccessReport(BaseModel):
    """What one or several nodes know about access to some content, within a scope and at a host.

    Attributes:
        content: the access record of the content.
        scope: the access record of the scope.
        is_from_host: whether a node's cache or containerd got the content from the requested host, from any repository.
        is_in_scope: whether a node's containerd has the content in an imported or public image of the requested
            repository. For a public image, the content must also be known to be in that repository, and must have come
            from the requested host.
        is_in_closed_image: whether a node's containerd has the content in an image of the requested repository that is
            neither imported nor known to be public.
        is_kept: whether a node keeps the content for the keep list.
        is_in_kept_scope: whether the repository or URL is on the keep list, and the content belongs to it.
    """

    model_config = ConfigDict(frozen=True)

    content: AccessRecord = Field(default_factory=AccessRecord)
    scope: AccessRecord = Field(default_factory=AccessRecord)
    is_from_host: bool = False
    is_in_scope: bool = False
    is_in_closed_image: bool = False
    is_kept: bool = False
    is_in_kept_scope: bool = False

    def __or__(self, other: "AccessReport") -> "AccessReport":
        """Merge the reports of two nodes."""
        return AccessReport(
            content=self.content | other.content,
            scope=self.scope | other.scope,
            is_from_host=self.is_from_host or other.is_from_host,
            is_in_scope=self.is_in_scope or other.is_in_scope,
            is_in_closed_image=self.is_in_closed_image or other.is_in_closed_image,
            is_kept=self.is_kept or other.is_kept,
            is_in_kept_scope=self.is_in_kept_scope or other.is_in_kept_scope,
        )

    @property
    def is_in_repository(self) -> bool:
        """Whether some node's containerd has the content in an image of the repository, public or private."""
        return self.is_in_scope or self.is_in_closed_image

    def confirmation(self, scope: Name) -> AccessRecord:
        """Return a record that says only that the content is in the repository `scope`.

        The record is empty if this report does not show that the content is in the repository.
        """
        return self.content.confirmation(scope, self.scope)

    def is_unrestricted_in(self, scope: Name) -> bool:
        """Return whether every client may read the content within this scope during an outage.

        The permission holds in one repository or URL only. Otherwise a client could get the content by requesting its
        digest from a registry that does not exist, which looks like an outage.
        """
        return (self.is_in_scope or self.content.is_marked_unrestricted_in(scope)) and not self.scope.is_private

    def is_part_of(self, scope: Name, *, is_trusted: bool) -> bool:
        """Return whether the content is public or belongs to the scope, so that the scope's clients may read it.

        An untrusted host can claim to have any digest. So if `is_trusted` is False, the host's authorization counts
        only if the cluster's copy was also downloaded from that host.
        """
        content = self.content
        if self.is_in_repository or self.is_in_kept_scope:
            return True
        if content.is_public or content.is_copied_in(scope) or content.is_marked_unrestricted_in(scope):
            return True
        is_authorized = any(map(content.grants_to, (principal_in(scope), confirmed_in(scope), *self.scope.grants)))
        return is_authorized and (is_trusted or self.is_from_host)

    def is_shared_with_host(self, size: int | None) -> bool:
        """Return whether an untrusted host's authorization is enough to serve the cluster's copy.

        The authorization is enough in any of these cases:

        - The copy was downloaded from that host.
        - A node's containerd has the content in an image of the requested repository.
        - The content is public, and has the `size` that the host has reported.

        Any other copy may be another user's private layer.
        """
        is_public = self.content.is_public and self.content.size_for(PUBLIC) == size
        return self.is_from_host or self.is_in_repository or is_public


# Denials

ACCEPTED_FOLDER: Final = "accepted"
OTHERS_FOLDER: Final = "others"
"""The folder that stores the denials of credentials that upstream is not known to have authorized before.

The denials of formerly authorized credentials are in `ACCEPTED_FOLDER`.
"""


class DenialExtent(StrEnum):
    """What a denied credential loses: the whole scope, or only the requested content.

    `CONTENT_UNLESS_DELETED` is for a 404, which no longer counts as a denial if the content turns out to be deleted.
    The values are hashed into the names of stored denials.
    """

    SCOPE = "SCOPE"
    CONTENT = "CONTENT"
    CONTENT_UNLESS_DELETED = "CONTENT_UNLESS_DELETED"


def mark_of(principal: str, extent: DenialExtent, key: ContentKey | None) -> str:
    """Return the name under which a denial of `principal` is stored. `key` is ignored if the extent is `SCOPE`."""
    return (
        principal
        if extent is DenialExtent.SCOPE
        else hashlib.sha256(f"{principal} {extent} {key}".encode()).hexdigest()[:32]
    )


def hidden_from(principal: str) -> str:
    """Return the name of the stored note that upstream denies `principal` with a 404 instead of a 401 or 403.

    Usually, a 404 for a deleted image shows that the login works, and ends a denial. While this note exists, a 404 does
    not end the denial.
    """
    return f"hidden-{principal}"


def anonymous_denial_mark(scope: Name) -> str:
    """Return the name of the stored denial which says that upstream has denied anonymous requests in `scope`."""
    return f"closed-{scope.identity[:32]}"


# Access lists


class LineKind(StrEnum):
    """What an entry of an access list says about its principal (a hashed credential)."""

    ACCEPTED = "accepted"
    """Upstream has authorized this password, hub token or signature."""

    ONE_PULL = "one-pull"
    """Upstream has authorized this registry token, which lasts for only one pull."""

    REPLICA = "holder"
    """The principal is the password of a replica (a node with a kept copy) that has access to the content.

    Upstream may not have seen the password yet, so this kind of entry does not override a denial.
    """

    CLEARED = "cleared"
    """Earlier denials of the principal no longer apply, but the principal gains no access.

    This is recorded, for example, if upstream has served public content to the principal. That success does not prove
    access to private content.
    """

    POD = "pod"
    """Upstream has served one blob, manifest or file to a pod that used the pod listener (`--hub-addr`)."""

    DENIED = "refused"
    """Upstream has denied the principal for the whole scope."""

    USER = "user"
    """The entry records to which user a password belongs."""


class Line(NamedTuple):
    """An entry of an access list, without its date: a principal (a hashed credential), and what is known about it."""

    kind: LineKind
    principal: str


def pod_line(principal: str, key: ContentKey) -> Line:
    """Return the access list entry that says that upstream has served the content `key` to a pod with `principal`.

    The entry covers only this content, because another layer of the image may be on a host that pods may not use.
    """
    return Line(LineKind.POD, hashlib.sha256(f"{principal} {record_id(key)}".encode()).hexdigest()[:32])


def user_line(principal: str, user: str) -> Line:
    """Return the access list entry that records that the password `principal` belongs to `user`. Both are hashes.

    An entry has room for only one hash, so `user` replaces the first digits of `principal`.
    """
    return Line(LineKind.USER, user + principal[_USER_DIGITS:])


def users_of(lines: Collection[Line]) -> dict[str, str]:
    """Return the user of each accepted password in these access list entries, where a `USER` entry records one."""
    by_end = {text[_USER_DIGITS:]: text[:_USER_DIGITS] for kind, text in lines if kind is LineKind.USER}
    accepted = (principal for kind, principal in lines if kind is LineKind.ACCEPTED)
    return {principal: user for principal in accepted if (user := by_end.get(principal[_USER_DIGITS:]))}


_LINE: Final = re.compile(rf"({'|'.join(LineKind)})\.([0-9a-f]{{32}})\.([0-9]{{1,15}})")


def line_text(line: Line, date: int) -> str:
    """Return the string in which an access list entry is sent. `date` is in milliseconds since the epoch."""
    return f"{line.kind}.{line.principal}.{date}"


def parse_line(text: str) -> tuple[Line, int] | None:
    """Parse an access list entry that `line_text` has written. Return the entry and its date, or None if invalid."""
    if (match := _LINE.fullmatch(text)) is None:
        return None
    kind, principal, date = match.groups()
    return Line(LineKind(kind), principal), int(date)


def line_file(scope: Name, line: Line, date: int) -> str:
    """Return the name of the empty file that stores one entry of a scope's access list."""
    return f"{scope.identity}.{line_text(line, date)}"


def parse_line_file(name: str) -> tuple[Name, str] | None:
    """Return the scope and the access list entry that a file name encodes, or None if it is not such a name."""
    identity, _, text = name.partition(".")
    return (Name(identity), text) if parse_line(text) else None
