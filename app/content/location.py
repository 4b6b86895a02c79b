"""Locations, which say where a blob, manifest or file is upstream. They are built from clients' requests.

`app.upstream` sends requests to these locations. They include the client's credentials, which are held only in memory
and do not appear in `repr`.
"""

import math
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from urllib.parse import urlsplit

from app.content.digest import Digest
from app.content.file_headers import Fields, credential_of
from app.content.opening import Opening
from app.content.requester import Requester
from app.content.signatures import canonical_url, is_signed
from app.content.url_names import in_message, public_name


class Attempt(Enum):
    """Where a request for a manifest stands in its client's search for a source."""

    ONLY = auto()
    """The client may have no other source, so a busy registry is waited for."""

    FIRST = auto()
    """containerd begins a pull. If the request fails, it asks the registry itself."""

    REPEATED = auto()
    """This node has already asked the registry for the same pull."""


@dataclass(frozen=True, slots=True)
class Login:
    """How to log in at a registry for one request.

    Attributes:
        is_new: whether to ignore the remembered token, so that the response is current.
        stops_at_challenge: whether to raise LoginWanted instead of requesting a token.
        age_seconds_max: a remembered token is ignored if its login is this old.
    """

    is_new: bool = False
    stops_at_challenge: bool = False
    age_seconds_max: float = math.inf

    @property
    def is_for_verdict(self) -> bool:
        """Whether the request must bring a current verdict, and does not merely continue a pull."""
        return self.is_new or self.age_seconds_max < math.inf


@dataclass(frozen=True, slots=True)
class BlobInRegistry:
    """A blob in an OCI registry.

    Attributes:
        registry: the registry's name as clients write it, such as `docker.io`, `ghcr.io` or `host:5000`.
        peers_only: whether the blob must be found without asking the registry.
        can_log_in: whether the client has sent no credential yet, but would send peerd its pull secret after an
            authentication challenge.
        has_pull_token: whether the request belongs to a pull of containerd, which has logged in at peerd.
        as_node: whether the request is sent with the node credential, instead of `authorization` or anonymously.
        opening: holds the response to the access check of a `GET`, until the download takes it.
    """

    registry: str
    repository: str
    digest: Digest
    authorization: str | None = field(default=None, repr=False, compare=False)
    peers_only: bool = False
    requester: Requester = field(kw_only=True)
    can_log_in: bool = field(default=False, kw_only=True, compare=False)
    has_pull_token: bool = field(default=False, kw_only=True, compare=False)
    as_node: bool = field(default=False, kw_only=True)
    login: Login = field(default=Login(), kw_only=True, repr=False, compare=False)
    opening: Opening | None = field(default=None, kw_only=True, repr=False, compare=False)

    @property
    def host(self) -> str:
        """The upstream host. Clients share unverified chunks only if they name the same host."""
        return self.registry

    def __str__(self) -> str:
        return f"{self.registry}/{self.repository}@{self.digest}"


@dataclass(frozen=True, slots=True)
class ManifestInRegistry:
    """A manifest or an image index in a registry, by tag or by digest.

    Attributes:
        tag: the tag that was resolved to the digest in `reference`, or None. The tag is needed because some registries
            serve a manifest only by tag, and others serve it by digest only after a request for the tag.
        peers_only: whether the manifest must be found without asking the registry.
        can_log_in: whether the client has sent no credential yet, but would send one after an authentication challenge.
        has_pull_token: whether the request belongs to a pull of containerd, which has logged in at peerd.
        begins_pull: whether a request by digest is the first of a pull. A request for a tag always is.
        attempt: whether the client has other sources, and whether it has asked this node before.
        as_node: whether the request is sent with the node credential, instead of `authorization` or anonymously.
    """

    registry: str
    repository: str
    reference: Digest | str
    authorization: str | None = field(default=None, repr=False, compare=False)
    tag: str | None = field(default=None, repr=False, compare=False)
    peers_only: bool = False
    begins_pull: bool = field(default=False, repr=False, compare=False)
    requester: Requester = field(kw_only=True)
    can_log_in: bool = field(default=False, kw_only=True, compare=False)
    has_pull_token: bool = field(default=False, kw_only=True, compare=False)
    as_node: bool = field(default=False, kw_only=True)
    login: Login = field(default=Login(), kw_only=True, repr=False, compare=False)
    attempt: Attempt = field(default=Attempt.ONLY, kw_only=True, repr=False, compare=False)

    @property
    def host(self) -> str:
        """The upstream host."""
        return self.registry

    def __str__(self) -> str:
        separator = "@" if isinstance(self.reference, Digest) else ":"
        return f"{self.registry}/{self.repository}{separator}{self.reference}"


@dataclass(frozen=True, slots=True)
class ListInRegistry:
    """One page of a registry's list of referrers or tags.

    With a `subject`, it lists the manifests that refer to that digest. Without one, it lists the repository's tags.
    `query` has the filters and the page, as the client wrote them.
    """

    registry: str
    repository: str
    subject: Digest | None
    query: str = field(default="", repr=False)
    authorization: str | None = field(default=None, repr=False, compare=False)
    requester: Requester = field(kw_only=True)
    as_node: bool = field(default=False, kw_only=True)

    @property
    def path(self) -> str:
        """The path below the repository (distribution-spec, "Content Discovery")."""
        return "tags/list" if self.subject is None else f"referrers/{self.subject}"

    def __str__(self) -> str:
        return f"{self.registry}/{self.repository}/{self.path}"


@dataclass(frozen=True)
class FileAtUrl:
    """A file at an `http` or `https` URL.

    The URL is never changed, because escaping it differently would invalidate a signature.

    Attributes:
        size: the size in bytes if a server reported it together with `digest`, and otherwise None.
        repository: the model hub's repository that has the file. It is only for display.
        is_private: whether only clients that upstream has authorized may read the file. The file's cache key then
            includes the host, even after its digest was verified.
        is_kept: whether the URL is on the operator's list of content to keep cached. For a request without
            `Authorization`, that list overrides upstream's caching headers.
        headers: the client's headers that go to upstream. Each may be a credential, or select the content.
        azure_version: the client's `x-ms-version`, without which Azure Storage rejects a token. It does not select the
            content.
        user_agent: the client's `User-Agent`. It is added to `headers` only if upstream says that the file depends on
            it.
        not_before: the time of the oldest cached response that the client's `Cache-Control` accepts, in seconds since
            the epoch, or None.
        opening: holds the response to the access check of a `GET`, until the download or the client takes it.
    """

    url: str = field(repr=False)
    digest: Digest | None = None
    authorization: str | None = field(default=None, repr=False, compare=False)
    size: int | None = field(default=None, compare=False)
    repository: str | None = field(default=None, compare=False)
    is_private: bool = False
    is_kept: bool = False
    headers: Fields = field(default=(), repr=False)
    azure_version: str | None = field(default=None, compare=False)
    user_agent: str | None = field(default=None, compare=False)
    not_before: float | None = field(default=None, compare=False)
    opening: Opening | None = field(default=None, repr=False, compare=False)
    requester: Requester = field(kw_only=True)

    @property
    def credential(self) -> str | None:
        """One text for `authorization` and `headers` together, or None if the request has neither."""
        return credential_of(self.authorization, self.headers)

    @property
    def plain(self) -> FileAtUrl:
        """The same location without the client's `headers`."""
        return replace(self, headers=())

    @property
    def host(self) -> str:
        """The upstream host. Clients share unverified chunks only if they name the same host."""
        return urlsplit(self.url).netloc

    @cached_property
    def canonical_url(self) -> str:
        """The URL without its signature. It is cached, because the request for each chunk needs it."""
        return canonical_url(self.url)

    @property
    def name(self) -> str:
        """The URL to show in lists, without the parts that may be secret."""
        return public_name(self.url)

    @property
    def is_anonymous(self) -> bool:
        """Whether the request has no `credential`, no query and no `;` parameters, any of which may be secret."""
        parts = urlsplit(self.url)
        return self.credential is None and not parts.query and ";" not in parts.path

    @cached_property
    def is_signed(self) -> bool:
        """Whether the URL has a signature, as far as `signatures` can tell."""
        return is_signed(self.url)

    def __str__(self) -> str:
        return in_message(self.url)


Location = BlobInRegistry | FileAtUrl

InRegistry = BlobInRegistry | ManifestInRegistry | ListInRegistry

Requested = BlobInRegistry | ManifestInRegistry | FileAtUrl
"""A location that a client can request: a blob, a manifest or a file."""


def same_access(one: Location | None, other: Location | None) -> bool:
    """Return whether both locations and their credentials are equal, so that upstream must treat them alike."""
    if one is None or other is None:
        return one is other
    return one == other and one.authorization == other.authorization
