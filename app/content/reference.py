"""References to images, files and models: one grammar for commands, requests and containerd's image names.

    image  := [ "docker://" ] [ registry "/" ] repository [ ":" tag ] [ "@" digest ]   (distribution/reference)
    file   := an `http` or `https` URL
    model  := hub "://" [ "datasets/" | "spaces/" | "kernels/" ] [ owner "/" ] name [ "@" revision ]

More repository names are accepted than distribution-spec allows, because model registries use them: hf.co and Ollama's
registry allow capitals, and separators in any order. Each registry validates its own names.
"""

import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final, Self
from urllib.parse import quote, urlsplit

from app import docker_hub
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.content.requester import Requester
from app.content.url_names import exact_name, in_message
from app.errors import BadRequest, ContentUnknown

REPOSITORY_PREFIXES: Final = ("datasets/", "spaces/", "kernels/")
"""The beginnings of a repository's path at a hub, for each kind of repository other than models."""

_COMPONENT: Final = r"[a-zA-Z0-9_][a-zA-Z0-9._-]*"
_REPOSITORY: Final = re.compile(rf"{_COMPONENT}(?:/{_COMPONENT})*")
_REPOSITORY_LENGTH_MAX: Final = 255
_REGISTRY: Final = re.compile(r"(?:[a-zA-Z0-9](?:[a-zA-Z0-9.-]*[a-zA-Z0-9])?|\[[0-9a-fA-F:.]+\])(?::[0-9]{1,5})?")
_TAG: Final = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
# A digest without an image name, which tools print with 12 digits or more. Docker would parse it as a tag of the image
# `sha256`.
_DIGEST_ALONE: Final = re.compile(r"sha(?:256|512):[0-9a-f]{12,}")
_MODEL: Final = re.compile(
    rf"([a-z0-9][a-z0-9-]*)://(?:models/)?((?:{'|'.join(REPOSITORY_PREFIXES)})?[\w.-]+(?:/[\w.-]+)?)(?:@([^@?#\s]+))?",
    re.ASCII,
)
_URL_LENGTH_MAX: Final = 16 << 10
_UNSENDABLE: Final = re.compile(r"[^\x21-\x7e]")


def parse_reference(text: str) -> Reference:
    """Parse the reference of an image, a file or a model; raises BadRequest if it is none of them."""
    if text.startswith(("http://", "https://")):
        return FileReference.parse(text)
    if text.startswith("docker://"):  # skopeo and Podman write images like this.
        return ImageReference.parse(text.removeprefix("docker://"))
    return ModelReference.parse(text) if "://" in text else ImageReference.parse(text)


def full_text(reference: Reference | ContentKey) -> str:
    """Return the complete text of a reference or key, from which a node can parse it again.

    Unlike the result of `str`, the text includes a URL's password, folders and query.
    """
    return reference.url if isinstance(reference, FileReference) else str(reference)


def exact_text(reference: Reference) -> str:
    """Return the text by which a goal is looked up. For a URL, it has the whole path, but no password or query."""
    return exact_name(reference.url) if isinstance(reference, FileReference) else str(reference)


@dataclass(frozen=True, slots=True)
class ImageReference:
    """An image in a registry. If the reference has a digest, the digest selects the image, and any tag does not."""

    registry: str
    repository: str
    tag: str | None
    digest: Digest | None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a reference: `alpine` becomes `docker.io/library/alpine:latest`. Raises BadRequest if it is invalid."""
        if _DIGEST_ALONE.fullmatch(text):
            raise BadRequest(f"{text[:200]} is not an image; expected, for example, app@sha256:… with all 64 digits")
        registry, repository, tag, digest = split_image(text)
        try:
            registry, repository = parse_registry(registry or docker_hub.NAME), parse_repository(repository)
        except BadRequest as error:
            raise BadRequest(
                f"invalid image reference {text[:200]!r}; "
                "expected, for example, alpine, ghcr.io/org/app:tag or host:5000/app@sha256:…"
            ) from error
        if tag is not None and not _TAG.fullmatch(tag):
            raise BadRequest(f"invalid image tag {tag[:200]!r}")
        if registry in docker_hub.IN_REFERENCES:
            registry, repository = docker_hub.NAME, docker_hub.full_repository(repository)
        if digest is None:
            return cls(registry, repository, tag or "latest", None)
        return cls(registry, repository, tag, Digest.parse(digest))

    @property
    def name(self) -> Name | None:
        """The `Name` under which the tag's resolution is stored, or None if the reference has no tag."""
        return None if self.tag is None else Name.of_tag(self.registry, self.repository, self.tag)

    @property
    def location(self) -> ManifestInRegistry:
        """The location of the manifest upstream: by its digest if there is one, otherwise by its tag."""
        return ManifestInRegistry(
            self.registry, self.repository, self.digest or self.tag or "latest", requester=Requester.NODE
        )

    def __str__(self) -> str:
        tag = f":{self.tag}" if self.tag else ""
        digest = f"@{self.digest}" if self.digest else ""
        # Without a dot or port, only capitals distinguish a host from a user name at Docker Hub.
        registry = self.registry if is_registry(self.registry) else self.registry.upper()
        return f"{registry}/{self.repository}{tag}{digest}"


def split_image(text: str) -> tuple[str | None, str, str | None, str | None]:
    """Split an image name into registry, repository, tag and digest, without validating them. Missing ones are None."""
    name, at, digest = text.partition("@")
    first, slash, rest = name.partition("/")
    # Docker Hub allows no capitals, so Docker treats a first component with capitals as a host.
    registry, path = (first, rest) if slash and (is_registry(first) or first != first.lower()) else (None, name)
    repository, colon, tag = path.partition(":")
    return registry, repository, tag if colon else None, digest if at else None


def is_image(wanted: str, name: str | None, digest: str) -> bool:
    """Return whether the user's text `wanted` matches the image with this `digest` and full `name`.

    `name` is None if it is unknown. `wanted` is either the beginning of a digest, or an image name in Docker's syntax.
    A name without a tag matches all tags, and not only `latest`.
    """
    if wanted.startswith(("sha256:", "sha512:")):
        return digest.startswith(wanted)
    if name is None:
        return False
    registry, repository, tag, wanted_digest = split_image(wanted)
    registry = (registry or docker_hub.NAME).lower()
    if registry in docker_hub.IN_REFERENCES:
        registry = docker_hub.NAME
        repository = docker_hub.full_repository(repository)
    its_registry, its_repository, its_tag, _ = split_image(name)
    is_version = tag in (None, its_tag) if wanted_digest is None else digest.startswith(wanted_digest)
    return is_version and (registry, repository) == ((its_registry or "").lower(), its_repository)


def is_registry(component: str) -> bool:
    """Return whether the first component of an image name is the registry, and not part of the repository."""
    return component.lower() == "localhost" or "." in component or ":" in component


def parse_registry(text: str) -> str:
    """Return a registry's `host` or `host:port` in lower case. Raises BadRequest if `text` is neither."""
    if not _REGISTRY.fullmatch(text):
        raise BadRequest(
            f"{text[:136]!r} is not a registry: expected a host, as in quay.io or localhost:5000", code="NAME_INVALID"
        )
    return text.lower()


def parse_repository(text: str) -> str:
    """Return `text` if it is a valid repository name, and otherwise raise BadRequest."""
    if len(text) > _REPOSITORY_LENGTH_MAX or not _REPOSITORY.fullmatch(text):
        message = f"{text[:_REPOSITORY_LENGTH_MAX]!r} is not a repository name; expected e.g. library/alpine"
        raise BadRequest(message, code="NAME_INVALID")
    return text


def tag_or_digest(text: str) -> Digest | str:
    """Parse a tag or a digest. Raises BadRequest if `text` is neither."""
    if ":" in text:
        return Digest.parse(text)
    if not _TAG.fullmatch(text):
        raise BadRequest(f"{text[:136]!r} is neither a tag nor a digest", code="MANIFEST_INVALID")
    return text


@dataclass(frozen=True, slots=True)
class FileReference:
    """A file at an `http` or `https` URL. `url` is exactly as given, but `str` hides the parts that may be secret."""

    url: str = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Validate a URL, and return the reference to its file. Raises BadRequest if the URL is invalid."""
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
        return in_message(self.url)


@dataclass(frozen=True, slots=True)
class ModelReference:
    """A model, a data set, a space or a kernel at a model hub.

    Attributes:
        hub: the name that `--hub` gives the hub.
        repository: the repository's path. Except for models, it begins with one of `REPOSITORY_PREFIXES`.
        revision: a branch, a tag or a commit.
    """

    hub: str
    repository: str
    revision: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a reference such as `hf://gpt2`. The default revision is `main`. Raises BadRequest if it is invalid."""
        if (match := _MODEL.fullmatch(text)) is None:
            raise BadRequest(
                f"{text[:200]!r} is not an image, an http(s) URL or a model; for a model, "
                "expected hf://owner/name, hf://owner/name@revision or hf://datasets/owner/name"
            )
        return cls(match[1], match[2], match[3] or "main")

    @property
    def description(self) -> str:
        """The path, below the hub's URL, of the API endpoint that describes this revision."""
        return self._page("revision")

    @property
    def files(self) -> str:
        """The path and query, below the hub's URL, of the API endpoint that lists all files of this revision."""
        return f"{self._page('tree')}?recursive=true"

    def file(self, path: str) -> str:
        """Return the path, below the hub's URL, at which the file `path` of this revision is downloaded."""
        return f"{self.repository}/resolve/{quote(self.revision, safe='')}/{quote(path)}"

    def _page(self, service: str) -> str:
        kind = "" if self.repository.startswith(REPOSITORY_PREFIXES) else "models/"
        return f"api/{kind}{self.repository}/{service}/{quote(self.revision, safe='')}"

    def __str__(self) -> str:
        return f"{self.hub}://{self.repository}@{self.revision}"


Reference = ImageReference | FileReference | ModelReference


@dataclass(frozen=True, slots=True)
class FileSelection:
    """Selects files of a model with the patterns of `hf download`, in which `*` also matches `/`."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def has(self, path: str) -> bool:
        """Return whether the file at `path` is selected. An empty `include` matches every file."""
        return (not self.include or _matches(path, self.include)) and not _matches(path, self.exclude)

    def check(self, reference: ModelReference, count: int) -> None:
        """Raise ContentUnknown if there are patterns and `count`, the number of selected files, is 0.

        Such patterns are probably a mistake.
        """
        if count == 0 and (self.include or self.exclude):
            raise ContentUnknown(f"--include and --exclude leave no file of {reference}")


ALL_FILES: Final = FileSelection()


def _matches(path: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(path, f"{pattern}*" if pattern.endswith("/") else pattern) for pattern in patterns)
