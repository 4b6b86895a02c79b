"""Parses image indexes and manifests (OCI image-spec 1.1; Docker's schema 2 has the same structure).

The bytes decide whether a document is a manifest, because headers are unreliable: registries send manifests as
text/plain, as application/json or without a type, and proxies send login pages with status 200.

A document's type is its own `mediaType` field. If that field is missing, the `Content-Type` header is used, provided
that the document has the fields of that type. Otherwise the type is inferred from the document's fields.
"""

import codecs
import platform
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final, Self

from pydantic import BeforeValidator, Field, PlainValidator

from app.content.digest import Digest
from app.content.json_text import Count, DigestText, parsed, validated
from app.errors import BadRequest, ContentError

INDEX_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
# Schema 1 is not supported: its digest covers only a part of its bytes, and containerd 2 does not accept it.
DOCUMENT_TYPES: Final = INDEX_TYPES + MANIFEST_TYPES
ACCEPT: Final = ", ".join(DOCUMENT_TYPES)

_URL: Final = re.compile(r"https?://[\x21-\x7e]+", re.IGNORECASE)
_MEDIA_TYPE: Final = re.compile(r"[a-z0-9][a-z0-9!#$&^_.+-]{0,126}/[a-z0-9][a-z0-9!#$&^_.+-]{0,126}")  # RFC 6838, 4.2
_FIELDS: Final = frozenset({"schemaVersion", "manifests", "config", "layers"})

DOCUMENT_SIZE_MAX: Final = 4 << 20
"""The maximum size of a manifest in bytes. Registries need not accept more (distribution-spec, "Pushing Manifests")."""


# Other names that people and `uname -m` use (containerd, platforms/database.go, normalizeArch).
_ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "i386": "386",
    "i686": "386",
    "aarch64": "arm64",
    "armhf": "arm/v7",
    "armv7l": "arm/v7",
    "armel": "arm/v6",
    "armv6l": "arm/v6",
}
# The architectures that can be named without `linux/`.
_KNOWN: Final = {"amd64", "arm", "arm64", "386", "ppc64le", "s390x", "riscv64", "loong64", "mips64le"}
# The variant if none is named.
_USUAL_VARIANT: Final = {"amd64": "v1", "arm64": "v8", "arm": "v7"}
# The platforms that containerd falls back to if an index lacks its own, in this order (containerd/platforms,
# compare.go, platformVector).
_FALLBACKS: Final = (
    (("amd64", "v4"), ("amd64", "v3"), ("amd64", "v2"), ("amd64", "v1"), ("386", "")),
    (("arm64", "v8"), ("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")),
)


@dataclass(frozen=True, slots=True)
class Platform:
    """An operating system, architecture and variant.

    `has_features` says that the image needs further features of the system (`os.features`), such as erofs.
    """

    os: str
    architecture: str
    variant: Annotated[str, BeforeValidator(lambda variant: str(variant or ""))] = ""  # In JSON, it may be null.
    has_features: Annotated[bool, BeforeValidator(bool), Field(alias="os.features")] = False

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `os/architecture[/variant]`, or an architecture alone, which implies Linux.

        Raises BadRequest if the text is neither.
        """
        parts = text.strip().lower().split("/")
        if len(parts) == 1 and _ARCHITECTURES.get(parts[0], parts[0]).partition("/")[0] in _KNOWN:
            parts.insert(0, "linux")
        if len(parts) not in {2, 3} or not all(parts):
            raise BadRequest(f"{text!r} is not a platform; expected linux/amd64 or linux/arm/v7")
        architecture, _, variant = _ARCHITECTURES.get(parts[1], parts[1]).partition("/")
        return cls(parts[0], architecture, parts[2] if len(parts) == 3 else variant)

    @classmethod
    def here(cls) -> Self:
        """Return this node's platform. The system is always Linux, because that is what containers see."""
        return cls.parse(f"linux/{platform.machine()}")

    def matches(self, other: Platform) -> bool:
        """Return whether `other` is the same platform. A missing variant means the usual variant."""
        return self.spelled_out == other.spelled_out

    @property
    def spelled_out(self) -> tuple[str, str, str]:
        """The system, architecture and variant by their usual names, with the usual variant if none is named."""
        name = self.architecture.lower()
        architecture, _, implied = _ARCHITECTURES.get(name, name).partition("/")
        variant = re.sub(r"^v?(\d)(\.0)?$", r"v\1", implied or self.variant.lower())
        return self.os.lower(), architecture, variant or _USUAL_VARIANT.get(architecture, "")

    @property
    def accepted(self) -> list[tuple[str, str, str]]:
        """The platforms whose images containerd accepts on this platform, the best first, as `spelled_out` tuples."""
        system, own = self.spelled_out[0], self.spelled_out[1:]
        row = next((row for row in _FALLBACKS if own in row), (own,))
        return [(system, *one) for one in row[row.index(own) :]]

    @classmethod
    def of_json(cls, fields: object) -> Self | None:
        """Parse the platform in a descriptor or an image configuration. Returns None if it is missing or invalid."""
        try:
            return validated(cls, fields)
        except ValueError:
            return None

    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)


class NotAnImage(ContentError):
    """The document is neither an image index nor an image manifest, or lacks something that is required."""


class OtherManifest(NotAnImage):
    """The document is a JSON object, but of another type than an index or an image manifest.

    Registries may store any JSON as a manifest. But the document may also be an error message, so it is served only if
    its bytes hash to the requested digest.
    """

    def __init__(self, message: str, media_type: str) -> None:
        super().__init__(message)
        self.media_type = media_type if _MEDIA_TYPE.fullmatch(media_type) else "application/json"


def _web_urls(urls: object) -> tuple[str, ...]:
    return tuple(url for url in urls if isinstance(url, str) and _URL.fullmatch(url)) if isinstance(urls, list) else ()


@dataclass(frozen=True, slots=True)
class BlobDescriptor:
    """A descriptor of a blob or a manifest (image-spec, "Content Descriptors"). `size` is in bytes.

    `urls` are other locations of the blob. They are needed because registries do not store the "foreign" layers of
    older Windows images.
    """

    media_type: Annotated[str, Field(alias="mediaType")]
    digest: DigestText
    size: Count
    # An invalid platform or URL is ignored, because the blob can be downloaded without it.
    platform: Annotated[Platform | None, PlainValidator(Platform.of_json)] = None
    urls: Annotated[tuple[str, ...], PlainValidator(_web_urls)] = ()

    @property
    def is_document(self) -> bool:
        """Whether this describes an index or a manifest that is small enough to be read."""
        return is_document_type(self.media_type) and self.size <= DOCUMENT_SIZE_MAX

    def to_json(self) -> dict[str, object]:
        """Return the descriptor as the JSON object that an index lists."""
        fields: dict[str, object] = {"mediaType": self.media_type, "digest": str(self.digest), "size": self.size}
        if self.platform:
            fields["platform"] = {"architecture": self.platform.architecture, "os": self.platform.os} | (
                {"variant": self.platform.variant} if self.platform.variant else {}
            )
        return fields


@dataclass(frozen=True, slots=True)
class ImageIndex:
    """The manifests of one image, usually one per platform."""

    media_type: str
    manifests: tuple[BlobDescriptor, ...]

    def for_platform(self, wanted: Platform) -> list[BlobDescriptor]:
        """Return the entries that containerd may fetch on the platform `wanted`, beginning with the entry that it runs.

        The result covers all releases of containerd:

        - Releases up to 2.0 fetch one entry: the first entry for the best platform that they accept, or else the first
          entry without a platform.
        - Later releases fetch all entries for `wanted`, and all entries without a platform.
        - Only recent releases skip entries with `os.features`.
        """
        accepted = wanted.accepted
        ranks = {
            one: accepted.index(one.platform.spelled_out) if one.platform else len(accepted)
            for one in self.manifests
            if one.platform is None or one.platform.spelled_out in accepted
        }
        ordered = sorted(
            ranks, key=lambda one: (not one.is_document, bool(one.platform and one.platform.has_features), ranks[one])
        )
        fetched = {min(ranks.values(), default=0), len(accepted)}
        return ordered[:1] + [one for one in ordered[1:] if ranks[one] in fetched]


@dataclass(frozen=True, slots=True)
class ImageManifest:
    """One image or artifact: its configuration and its layers."""

    media_type: str
    blobs: tuple[BlobDescriptor, ...]


def read_document(data: bytes, content_type: str = "", *, lenient: bool = False) -> ImageIndex | ImageManifest:
    """Parse an index or a manifest.

    Args:
        data: the complete document.
        content_type: the server's `Content-Type`, which is used only if `data` does not name its type.
        lenient: whether to skip invalid descriptors instead of raising an error. A mirror can serve the document
            without understanding them.

    Raises:
        NotAnImage: the document is neither a valid index nor a valid manifest. The message says what it is.
    """
    document = _json_object(data)
    media_type = _media_type(document, content_type)
    if media_type in INDEX_TYPES:
        return ImageIndex(media_type, tuple(_descriptors(document.get("manifests") or (), lenient=lenient)))
    layers = document.get("layers")
    entries = [document.get("config"), *(layers if isinstance(layers, list) else ())]
    return ImageManifest(media_type, tuple(_descriptors(entries, lenient=lenient)))


def manifest_type(data: bytes, content_type: str, digest: Digest | None) -> str:
    """Return the media type with which to serve `data` as a manifest. `digest` is its expected digest, if known.

    An index or an image manifest is accepted, and so is a JSON object of another type that hashes to `digest`. Raises
    NotAnImage for anything else.
    """
    try:
        return read_document(data, content_type, lenient=True).media_type
    except OtherManifest as other:
        if digest is None or Digest.of(data, digest.algorithm) != digest:
            raise
        return other.media_type


def children(data: bytes, content_type: str) -> tuple[BlobDescriptor, ...]:
    """Return the manifests of an index, or the configuration and layers of a manifest. Other documents have none."""
    try:
        document = read_document(data, content_type, lenient=True)
    except NotAnImage:
        return ()
    return document.manifests if isinstance(document, ImageIndex) else document.blobs


def plain_type(content_type: str) -> str:
    """Return a media type in lower case and without its parameters."""
    return content_type.partition(";")[0].strip().lower()


def is_document_type(media_type: str | None) -> bool:
    """Return whether `media_type` is the type of an image index or an image manifest."""
    return plain_type(media_type or "") in DOCUMENT_TYPES


def _json_object(data: bytes) -> Mapping[str, Any]:
    if not data.strip():
        raise NotAnImage("an empty document")
    if data.lstrip()[:1] == b"<":
        raise NotAnImage("a web page, perhaps a proxy's login")
    if data[:2] == b"\x1f\x8b":
        raise NotAnImage("data compressed with gzip")
    if data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise NotAnImage("text that begins with a byte order mark, which containerd cannot read either")
    try:
        # Like Go's decoder, which containerd uses: always UTF-8, and invalid characters are replaced.
        document = parsed(data.decode("utf-8", "replace"))
    except ValueError as error:
        raise NotAnImage(f"not valid JSON ({error})") from error
    if not isinstance(document, dict):
        raise NotAnImage("JSON that is not an object")
    return document


def _media_type(document: Mapping[str, Any], content_type: str) -> str:
    """Return the media type of an index or manifest. Raises NotAnImage if the document is neither."""
    if document.get("schemaVersion") == 1:
        raise NotAnImage("a manifest of Docker's schema 1, which containerd does not accept either")
    own = document.get("mediaType")
    if not isinstance(own, str | None):
        raise NotAnImage("JSON whose mediaType is not text")
    if own:
        if not is_document_type(own):
            raise OtherManifest(f"a document of type {own[:100]!r}", plain_type(own))
        if not _fits(document, plain_type(own)):
            raise NotAnImage(f"a document of type {own!r} with the fields of another type")
        return plain_type(own)
    return _inferred_type(document, plain_type(content_type))


def _inferred_type(document: Mapping[str, Any], said: str) -> str:
    """Return the media type of a document without `mediaType`, or raise NotAnImage. `said` is its `Content-Type`."""
    if is_document_type(said) and _fits(document, said) and not _FIELDS.isdisjoint(document):
        return said
    if "manifests" in document and _fits(document, INDEX_TYPES[0]):
        return INDEX_TYPES[0]
    if _fits(document, MANIFEST_TYPES[0]) and "digest" in (document.get("config") or ()):
        return MANIFEST_TYPES[0]
    if document.get("errors"):
        raise NotAnImage(f"an error document: {str(document['errors'])[:200]}")
    message = "JSON with neither config and layers nor manifests"
    raise NotAnImage(message) if is_document_type(said) else OtherManifest(message, said)


def _fits(document: Mapping[str, Any], media_type: str) -> bool:
    """Return whether the document's fields are allowed for `media_type`.

    A document with the fields of both an index and a manifest fits neither type (CVE-2021-41190).
    """
    manifests, config, layers = (document.get(name) for name in ("manifests", "config", "layers"))
    # Go writes an empty list as null.
    if media_type in INDEX_TYPES:
        return isinstance(manifests, list | None) and not config and not layers
    return isinstance(layers, list | None) and isinstance(config, dict | None) and not manifests


def _descriptors(entries: Iterable[Any], *, lenient: bool) -> Iterator[BlobDescriptor]:
    for entry in entries:
        try:
            yield validated(BlobDescriptor, entry)
        except ValueError as error:
            if not lenient:
                raise NotAnImage(str(error)) from error
