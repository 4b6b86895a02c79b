"""Names whose content can change, such as tags and URLs, and their *resolutions*: the content that they refer to.

A `Name` is a hash that serves as a lookup key. Names and resolutions are stored, so the hashed texts and the fields are
a part of the cache's format (docs/development/design.md, Formats).
"""

import hashlib
import json
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Self

from pydantic import AfterValidator, ConfigDict, Field, StrictBool, StrictFloat

from app.content import file_headers
from app.content.freshness import Freshness, for_storage, of_unknown_chain
from app.content.json_text import Count, DigestText, Printable, json_fields, parsed, validated
from app.content.signatures import named_url
from app.content.validator import Validator

OWN_DOCUMENTS = "application/vnd.peerd."
"""The prefix of the media types under which nodes store the responses of a model hub."""


@dataclass(frozen=True, slots=True)
class Name:
    """The key under which a node stores what it knows about a tag, a URL or a request to a model hub.

    Attributes:
        identity: the SHA-256 of the name's text, in hexadecimal. Nodes store and advertise this hash instead of the
            text.
    """

    identity: str

    @classmethod
    def of_tag(cls, registry: str, repository: str, tag: str) -> Self:
        """Return the name of the tag `registry/repository:tag`."""
        return cls(hashlib.sha256(f"tag:{registry}/{repository}:{tag}".encode()).hexdigest())

    @classmethod
    def of_hub(cls, hub: str, what: str, *, is_private: bool) -> Self:
        """Return the name under which a model hub's response about `what` is stored.

        The name depends on `is_private`, so that a response for authorized clients is stored apart from a public one.
        """
        clients = "accepted" if is_private else "everybody"
        return cls(hashlib.sha256(f"hub:{hub} {clients} {what}".encode()).hexdigest())

    @classmethod
    def of_scope(cls, scope: str) -> Self:
        """Return the name of a *scope*: a repository or file to which upstream grants or denies access as a whole.

        `scope` is `registry/repository`, or the URL of a file.
        """
        return cls(hashlib.sha256(f"scope:{scope}".encode()).hexdigest())

    @classmethod
    def of_imports(cls, scope: Name) -> Self:
        """Return the key that a node advertises if it has imported an image of repository `scope` from a file."""
        return cls(hashlib.sha256(f"imports:{scope.identity}".encode()).hexdigest())

    @classmethod
    def of_deleted(cls, name: Name) -> Self:
        """Return the lookup key for what a tag or URL referred to before upstream deleted it."""
        return cls(hashlib.sha256(f"deleted:{name.identity}".encode()).hexdigest())

    @classmethod
    def of_pulled(cls, tag: Name) -> Self:
        """Return the lookup key for a tag's digest in a containerd that has pulled it from the tag's repository."""
        return cls(hashlib.sha256(f"pulled:{tag.identity}".encode()).hexdigest())

    @classmethod
    def of_imported(cls, tag: Name) -> Self:
        """Return the lookup key for a tag's digest in a containerd that has got the image in any other way."""
        return cls(hashlib.sha256(f"imported:{tag.identity}".encode()).hexdigest())

    @classmethod
    def of_sample(cls, scope: Name) -> Self:
        """Return the lookup key for the digest of the image that was last pulled from a repository."""
        return cls(hashlib.sha256(f"sample:{scope.identity}".encode()).hexdigest())

    @classmethod
    def of_kept(cls, name: Name) -> Self:
        """Return the lookup key for the version of the tag or URL `name` that a node keeps cached permanently."""
        return cls(hashlib.sha256(f"kept:{name.identity}".encode()).hexdigest())

    @classmethod
    def of_copy(cls, key: str) -> Self:
        """Return the lookup key for the digest of the file that is cached under `key`."""
        return cls(hashlib.sha256(f"copy:{key}".encode()).hexdigest())

    @classmethod
    def of_url(cls, url: str) -> Self:
        """Return the name of a URL. The signatures of common blob stores do not affect the name (see `named_url`)."""
        return cls(hashlib.sha256(f"url:{named_url(url)}".encode()).hexdigest())

    @classmethod
    def of_variant(cls, url: Name, fingerprint: str) -> Self:
        """Return the lookup key for the version of `url` that upstream sent to the credential with this hash."""
        return cls(hashlib.sha256(f"variant:{url.identity} {fingerprint}".encode()).hexdigest())

    @classmethod
    def of_uncacheable(cls, url: Name, fingerprint: str) -> Self:
        """Return the lookup key for a record that `url` cannot be cached for the credential with hash `fingerprint`."""
        return cls(hashlib.sha256(f"uncacheable:{url.identity} {fingerprint}".encode()).hexdigest())

    @classmethod
    def of_any_variant(cls, url: Name) -> Self:
        """Return the lookup key for a record that `url` has had different content depending on the request headers.

        The record holds the latest such version. Without it, there is no need to look up per-client versions.
        """
        return cls(hashlib.sha256(f"any variant:{url.identity}".encode()).hexdigest())

    @classmethod
    def of_alike(cls, url: Name, fingerprint: str) -> Self:
        """Return the lookup key for a record that certain request headers make no difference for a URL.

        `fingerprint` is the hash of those headers. The record holds the version of the file that upstream sent both
        with and without the headers.
        """
        return cls(hashlib.sha256(f"alike:{url.identity} {fingerprint}".encode()).hexdigest())


_Fields = tuple[
    tuple[Annotated[str, Field(pattern=file_headers.NAME)], Annotated[str, Field(pattern=file_headers.VALUE)]], ...
]


def _printable(validator: Validator) -> Validator:
    """Return `validator`, or raise ValueError if its text is not printable.

    Another node may have sent any text, and the text ends up in a response header.
    """
    if not f"{validator.etag}{validator.last_modified}".isprintable():
        raise ValueError("expected printable text")
    return validator


@dataclass(frozen=True, slots=True)
class Resolution:
    """What a tag or URL referred to at some time.

    Attributes:
        digest: the digest of a tag's manifest, of a model hub's stored response, or of a file (`Name.of_copy`). It is
            None for a version of a URL.
        size: the size in bytes, or None if upstream does not report it.
        validator: identifies the version of a URL or file, or of a model's branch (`commit`). It is None for a tag, or
            if upstream sends no validator.
        ranged: whether upstream supports `Range`.
        encoding: the `Content-Encoding`, if upstream sends the file only in this form.
        seen_at: when upstream sent the resolution or containerd stored it, in seconds since the epoch. 0 if unknown.
        headers: the file's other response headers, for clients. Only some of them are stored (`lasting`).
        freshness: how long the response may be reused. Only a limit on its use in an outage is stored, as a header.
    """

    # An unknown field may change the meaning of the others, as `encoding` does.
    __pydantic_config__ = ConfigDict(extra="forbid")

    size: Count | None
    digest: DigestText | None = None
    media_type: Printable | None = None
    validator: Annotated[Validator, AfterValidator(_printable)] | None = None
    last_modified: Printable | None = None
    ranged: StrictBool = True
    encoding: Printable | None = None
    seen_at: StrictFloat = field(default=0.0, compare=False)
    headers: _Fields = field(default=(), repr=False, compare=False)
    freshness: Freshness | None = field(default=None, repr=False, compare=False)

    @classmethod
    def of_commit(cls, commit: str, *, seen_at: float = 0.0) -> Self:
        """Return the resolution of a model's branch or tag. The commit identifies its version, as an ETag does."""
        return cls(None, validator=Validator(commit, None, None), seen_at=seen_at)

    @property
    def commit(self) -> str | None:
        """The commit of a model's branch or tag. It is None for the version of a file, which has a size."""
        return self.validator.etag if self.validator is not None and self.size is None else None

    def agrees_with(self, other: Resolution) -> bool:
        """Return whether both resolutions refer to the same manifest or to the same version of a file."""
        return (self.digest, self.validator) == (other.digest, other.validator)

    @property
    def allowed(self) -> Freshness:
        """How long this resolution may be reused: `freshness`, or else a cautious estimate from `headers`.

        A tag has no headers, so only peerd's options limit its reuse.
        """
        return self.freshness or of_unknown_chain(self.headers, seen_at=self.seen_at)

    @property
    def lasting(self) -> Self:
        """The part of this resolution that is stored for an outage, in which any authorized client may get it."""
        headers = (*for_storage(self.allowed), *file_headers.lasting(self.headers))
        return replace(self, headers=headers, freshness=None)

    def to_json(self) -> str:
        """Return the JSON that is stored on disk and sent to other nodes."""
        return json.dumps(json_fields(self))

    @classmethod
    def from_json(cls, text: str | bytes) -> Self:
        """Parse the result of `to_json`. Raises ValueError if it is invalid."""
        return validated(cls, parsed(text))


DELETED_TAG: Final = Resolution(None, media_type=f"{OWN_DOCUMENTS}deleted-tag")
"""What a tag resolves to after the registry has deleted it."""
