"""The targets of operations: an image, a file by URL, or a cached item by its key.

This module parses them and formats them for messages. A URL is always shown without its query, which may contain a signature.
"""

import re
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import urlsplit

from app.client.model_reference import ModelReference, is_model
from app.client.reference import ImageReference, is_url
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.errors import BadRequest

_URL_LENGTH_MAX = 16 << 10
_URL_KEY = re.compile(r"url:[0-9a-f]{64}(?:~[0-9a-f]{32})?")
_UNSENDABLE = re.compile(r"[^\x21-\x7e]")


@dataclass(frozen=True, slots=True)
class Image:
    """An image in a registry, by tag, digest, or both. If there are both, the digest selects the image."""

    reference: ImageReference

    @property
    def registry(self) -> str:
        """The registry in lower case, as in the names of cached tags."""
        return self.reference.registry.lower()

    @property
    def name(self) -> Name | None:
        """The key of the image's tag in the table of resolved names, or None without a tag."""
        if self.reference.tag is None:
            return None
        return Name.of_tag(self.registry, self.reference.repository, self.reference.tag)

    @property
    def location(self) -> ManifestInRegistry:
        """The location of the manifest upstream."""
        return self.at(self.reference.digest or self.reference.tag or "latest")

    def at(self, version: Digest | str) -> ManifestInRegistry:
        """Return the location of another manifest in the same repository."""
        return ManifestInRegistry(self.registry, self.reference.repository, version)

    def __str__(self) -> str:
        return str(self.reference)


@dataclass(frozen=True, slots=True)
class File:
    """A file with an `http` or `https` URL, whose text is kept unchanged."""

    url: str = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Check a URL; raises BadRequest if it is invalid."""
        if len(text) > _URL_LENGTH_MAX or _UNSENDABLE.search(text):
            raise BadRequest(
                f"a URL may have up to {_URL_LENGTH_MAX} characters, all printable ASCII; percent-encode others"
            )
        try:
            parts = urlsplit(text)
            host, _ = parts.hostname, parts.port
        except ValueError as error:
            raise BadRequest(f"invalid URL: {error}") from None
        if not host:
            raise BadRequest("the URL has no host; expected https://host/path")
        return cls(text)

    def __str__(self) -> str:
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}" + ("?…" if parts.query else "")


Reference = Image | File | ModelReference
Target = Image | File | ContentKey


def parse_reference(text: str) -> Reference:
    """Parse an image reference, a URL or a model; raises BadRequest if it is none of them."""
    if text.startswith(("sha256:", "sha512:")):
        raise BadRequest(f"{text[:140]!r} is a digest without an image name; expected name@digest")
    if is_model(text):
        return ModelReference.parse(text)
    return File.parse(text) if is_url(text) else Image(ImageReference.parse(text))


def parse_target(text: str) -> Target:
    """Parse a reference, or a key as `/api/v1/contents` returns it; raises BadRequest if it is neither."""
    if _URL_KEY.fullmatch(text):
        return ContentKey(text)
    if not text.startswith(("sha256:", "sha512:")):
        reference = parse_reference(text)
        if isinstance(reference, ModelReference):
            raise BadRequest(
                "a model cannot be purged as a whole: purge its files by digest, or let the cache evict them"
            )
        return reference
    digest, at, host = text.partition("@")
    parsed = Digest.parse(digest)
    return ContentKey.of_unverified(parsed, host) if at else ContentKey.of_digest(parsed)
