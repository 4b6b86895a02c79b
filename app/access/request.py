"""The input and the output of an access check.

The authorizer (`checks.authorizer`) takes an `AccessRequest`, which describes what a client wants, and an
`UpstreamLookup`, which can ask upstream about that request. It returns the `ContentVersion` that the client may read.

This module also has `Kept`, the interface through which this package learns about the content on the keep list.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from app.access.outages import SILENT_SECONDS
from app.access.rules.decision import Identity
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, Login, ManifestInRegistry, Requested
from app.content.names import Name, Resolution
from app.errors import PeerdError, SourceLied

StaleKind = Literal["tag", "file", "model"]


class Inconclusive(PeerdError):
    """Upstream's response for this identity is neither an authorization nor a denial.

    The request must be decided by asking with another identity, for example without the client's extra headers.
    """


class WrongSize(SourceLied):
    """Upstream responded with another size than the content has, so the response authorizes nothing.

    Such a response is typically a login page with status 200.
    """


@dataclass(frozen=True, slots=True)
class ContentVersion[T]:
    """One version of a blob, manifest, file or model that could be served for a request.

    Attributes:
        key: the key under which this version is cached, and under which access to it is recorded; None if the version
            is not cached.
        details: what the caller needs to open the content. The authorizer only passes the details on.
        size: the size in bytes that upstream reported when it authorized the request. The content must have this size.
            None means that any size is accepted.
        seen_at: when upstream resolved the tag, URL or model revision to this version, in seconds since the epoch. It
            is infinite if the content was requested by digest, or is not cached, because such a response is never old.
        is_public: whether the version is known to be a response to an anonymous request, without any fact.
        usable_until: after this time, in seconds since the epoch, upstream forbids serving the version as a fallback.
    """

    key: ContentKey | None
    details: T
    size: int | None = None
    seen_at: float = math.inf
    is_public: bool = False
    usable_until: float = math.inf

    @property
    def is_resolved(self) -> bool:
        """Whether upstream has resolved a name to this version."""
        return self.seen_at < math.inf

    def with_size(self, size: int | None) -> ContentVersion[T]:
        """Return a copy of this version with another size.

        This runs for every request, and `dataclasses.replace` would be slow.
        """
        return ContentVersion(self.key, self.details, size, self.seen_at, self.is_public, self.usable_until)


@dataclass(frozen=True, slots=True)
class ParentRepository:
    """The repository to which a requested URL belongs, such as a blob's URL on `/blobs`.

    Facts are recorded for the URL. But a credential that is denied for the repository is also denied for the URL, and
    the other way round.

    Attributes:
        scope: the repository.
        host: the repository's host name, which is an input to the hash of a credential.
        may_stay_public: whether the URL may be public although the repository is not, like the card of a gated model.
    """

    scope: Name
    host: str
    may_stay_public: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessRequest[T]:
    """A client's request, as the authorizer sees it.

    Attributes:
        location: where upstream has the content, without the client's `Authorization` or other headers.
        scope: the repository or URL within which grants and denials apply to this request (`Name.of_scope`).
        parent: the repository, if `scope` is a URL that belongs to a repository.
        client: the credential, signature and headers that the client has presented.
        identities: the identities with which upstream is asked, in order. `client` is one of them.
        digest_version: the requested content if the request has a digest, and otherwise None.
        begins_pull: whether upstream must be asked, with a new login, however fresh its last verdict is.
        shares_login: whether a fresh login will do despite `begins_pull`, as for the node's own checks of a tag.
        stale_kind: the label for the metrics, if an outdated version is served in an outage.
        is_unrestricted_by_policy: whether every client may read the content during an outage, because of
            `--consent cluster`.
        silent_seconds: how long to wait for upstream before the last known version is served.
        timeout_seconds: how long to wait for upstream if there is no fallback; None to wait as long as upstream takes.
    """

    location: Requested
    scope: Name
    parent: ParentRepository | None = None
    client: Identity
    identities: Sequence[Identity]
    digest_version: ContentVersion[T] | None = None
    begins_pull: bool = False
    shares_login: bool = False
    stale_kind: StaleKind | None = None
    is_unrestricted_by_policy: bool = False
    silent_seconds: float = SILENT_SECONDS
    timeout_seconds: float | None = None

    @property
    def scopes(self) -> list[Name]:
        """The scopes to which a denial of this request applies: its own, and the parent repository if any."""
        return [self.scope, self.parent.scope] if self.parent else [self.scope]

    @property
    def repository(self) -> Name:
        """The parent repository if there is one, and otherwise the request's own scope."""
        return self.scopes[-1]

    @property
    def is_in_registry(self) -> bool:
        """Whether the request is for a blob or manifest on `/v2`."""
        return isinstance(self.location, BlobInRegistry | ManifestInRegistry)

    @property
    def has_turn(self) -> bool:
        """Whether `UpstreamLookup.expect_download` has made this the first request for a blob, or has waited for it."""
        opening = None if isinstance(self.location, ManifestInRegistry) else self.location.opening
        return opening is not None and opening.has_turn

    @property
    def key(self) -> ContentKey | None:
        """The content key, if the content was requested by digest; otherwise None."""
        return self.digest_version.key if self.digest_version else None


class UpstreamLookup[T](ABC):
    """Asks upstream about the content of one `AccessRequest`, on behalf of the authorizer.

    There is a subclass for each kind of content. A lookup only reports what it finds, and the authorizer decides.
    """

    async def expect_download(self) -> None:
        """Let `ask` begin the download of content that no node has, or else wait for the node that does so."""
        return

    @abstractmethod
    async def ask(self, identity: Identity, login: Login) -> ContentVersion[T]:
        """Request the content from upstream with `identity`, and return the version that upstream reports.

        With `login.is_new`, no remembered token or response should be used.

        Raises:
            UpstreamDenied, UpstreamRejected, ContentUnknown: upstream has denied the identity, or does not have the
                content. The subclass UpstreamBlocked is not a denial.
            Inconclusive: the request must be decided with another identity.
            PeerdError: any other error means that upstream gave no usable response.
        """

    async def last_known(self, identity: Identity) -> ContentVersion[T] | None:  # noqa: ARG002 -- for subclasses
        """Return the last known version that `identity` may have received, or None if there is none.

        This applies only to content that is requested by URL or model name, and not by digest. The caller must still
        check that the client may read the version.
        """
        return None

    async def login_age_seconds(self, identity: Identity, login: Login) -> float:  # noqa: ARG002 -- for subclasses
        """Return how many seconds ago upstream last checked the identity's password.

        The result is 0 if `ask` would send the password itself. If `ask` would send a cached token instead, the result
        is the age of the login that produced the token.
        """
        return 0.0

    def by_digest(self, version: ContentVersion[T]) -> tuple[AccessRequest[Any], UpstreamLookup[Any]] | None:  # noqa: ARG002
        """For a tag, return the request and the lookup for the manifest to which it has resolved; otherwise None."""
        return None

    async def last_key(self) -> ContentKey | None:
        """Return the digest that is requested, or to which the requested tag has last resolved; None if unknown."""
        return None

    async def sample(self) -> tuple[ContentKey, UpstreamLookup[Any]] | None:
        """Return the key and the lookup of an image that was pulled from the same repository, or None."""
        return None

    async def rejects_password(self, identity: Identity) -> bool:  # noqa: ARG002 -- for subclasses
        """Return whether a registry rejects an identity's password itself, whatever the repository."""
        return False

    def error_for(self, client: Identity, errors: Mapping[Identity, PeerdError]) -> PeerdError:
        """Return the error that the client gets if upstream has authorized none of the identities in `errors`."""
        return errors[client]

    async def node_identity(self) -> Identity | None:
        """Return the identity of the node credential, which the authorizer tries after the client's credential.

        Return None if the node has no credential for this request, or if the client may not use it.
        """
        return None

    def use(self, identity: Identity) -> None:  # noqa: ARG002 -- for subclasses
        """Download the content with `identity`, which is the one that may read it."""
        return

    async def true_size(self, version: ContentVersion[T]) -> int | None:
        """Return the size in bytes that the content really has, or None if that is unknown.

        `check_size` uses this to detect a login page, which may have status 200 but differs in size from the content.
        """
        return version.size


async def check_size[T](request: AccessRequest[T], lookup: UpstreamLookup[T], version: ContentVersion[T]) -> None:
    """Raise WrongSize if the content's real size differs from the size that upstream has reported."""
    if version.size is not None and version.size != (size := await lookup.true_size(version)):
        raise WrongSize(
            f"upstream answers with {version.size} bytes for {request.location}, which has {size}, so the access check fails"
        )


@dataclass(frozen=True, slots=True)
class KeptTag:
    """The version of a tag that the cluster keeps, because the tag is on the keep list.

    Attributes:
        resolution: the digest of the kept version.
        was_named: whether the registry has resolved the tag for one of the nodes that keep it. If False, peerd may be
            unable to reach a registry that containerd can reach.
        is_pinned: whether the list entry is `tag@digest`, so that the keepers do not update when the tag moves.
    """

    resolution: Resolution
    was_named: bool = False
    is_pinned: bool = False


class Kept(Protocol):
    """What access checks need to know about the content on the operator's keep list.

    `app.keep` implements this interface. A keeper is a node that has a kept copy, and a scope is a repository or a
    URL.
    """

    async def resolution(self, tag: Name) -> KeptTag | None:
        """Return the version of a tag that the keepers keep, or None if the tag is not kept."""

    def scopes(self) -> Mapping[Name, ManifestInRegistry | None]:
        """Return the scopes of all content on the keep list.

        A repository of images maps to one of its listed images. Any other scope maps to None.
        """

    def is_known(self) -> bool:
        """Return whether the keep list has been read."""

    def revision(self) -> object:
        """Return a value that changes whenever an earlier result of `scopes` or `keepers` may be outdated."""

    def keepers(self, scope: Name) -> Sequence[str]:
        """Return the names of the live nodes that store a repository's or URL's content for the keep list.

        These nodes also replicate its facts. The order of the names is the same on every node.
        """

    def is_ready(self, scope: Name) -> bool:
        """Return whether some nodes keep this scope's content, and none of them has failed its last check.

        A check fails, for example, if upstream responds with 404.
        """

    def keeper_groups(self, key: ContentKey, scope: Name) -> Sequence[Collection[str]]:
        """Return groups of live nodes that may keep the content `key` for the repository or URL `scope`.

        To find a node that really keeps the content, ask a few nodes of each group. The groups are:

        - The nodes that advertise this content.
        - For each of the scope's entries in the keep list, the keepers of that entry.
        - All `keepers` of the scope, because they may still keep an older version.
        """

    def keeps(self, key: ContentKey, scope: Name) -> bool:
        """Return whether this node keeps the content `key` for the repository or URL `scope`."""

    def keeps_as_public(self, key: ContentKey, scope: Name) -> bool:
        """Return whether this node keeps `key` as a part of an image that was public when it was kept."""

    async def gets_page(self, scope: Name) -> bool | None:
        """Return whether upstream now sends this keeper a login or maintenance page in place of content.

        The request is sent with the node credential. Return None if this node cannot tell, for example because it has
        no credential.
        """

    async def keeps_with(self, scope: Name, identity: Identity) -> bool:
        """Return whether this node is chosen to keep content of the scope, and uses `identity` to download it.

        The result may be True even before the download is complete.
        """

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """Return whether a keeper has found that upstream has deleted `key`, a blob or manifest of a kept image."""

    async def is_at_upstream(self, location: BlobInRegistry | ManifestInRegistry, *, is_public: bool) -> bool:
        """Have a node that keeps a blob or manifest request it from upstream, and return whether that works.

        `is_public` says that the node needs no credential for that. The result is False if `location` does not belong
        to a kept image. If that node finds that upstream has deleted
        some kept blobs or manifests, `is_deleted` reports them as soon as this method has returned.
        """
