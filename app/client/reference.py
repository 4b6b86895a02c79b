"""Image references as people type them.

This module parses the text form that Docker uses (distribution/reference, grammar in reference.go) and completes it.

    reference  := name [ ":" tag ] [ "@" digest ]
    name       := [ domain "/" ] path-component [ "/" path-component ]*
    tag        := [A-Za-z0-9_] [A-Za-z0-9_.-]{0,127}
"""

import re
from dataclasses import dataclass
from typing import Final, Self

from app import docker_hub
from app.content.digest import Digest
from app.errors import BadRequest

_COMPONENT: Final = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_PATH: Final = re.compile(rf"{_COMPONENT}(?:/{_COMPONENT})*")
_DOMAIN: Final = re.compile(r"(?:[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9A-Fa-f:]+\])(?::\d{1,5})?")
_TAG: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
# Tools print digests with 12 digits or more. Docker would parse one as a tag of the image `sha256`.
_DIGEST_ALONE: Final = re.compile(r"sha256:[0-9a-f]{12,}")


@dataclass(frozen=True, slots=True)
class ImageReference:
    """An image in a registry. If there is a digest, it selects the image, and the tag is only informative."""

    registry: str
    repository: str
    tag: str | None
    digest: Digest | None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a reference: `alpine` becomes `docker.io/library/alpine:latest`. Raises BadRequest if it is invalid."""
        if _DIGEST_ALONE.fullmatch(text):
            raise BadRequest(
                f"{text[:200]} is not an image; expected, for example, app@sha256:… with all 64 digits",
                code="NAME_INVALID",
            )
        rest, at, digest_text = text.partition("@")
        digest = Digest.parse(digest_text) if at else None
        # A colon after the last slash begins a tag; an earlier one belongs to the port of the domain.
        colon = rest.rfind(":")
        tag = rest[colon + 1 :] if colon > rest.rfind("/") else None
        registry, repository = _split_domain(rest if tag is None else rest[:colon])
        if not _PATH.fullmatch(repository) or not _DOMAIN.fullmatch(registry):
            raise BadRequest(
                f"invalid image reference {text[:200]!r}; expected, for example, alpine, ghcr.io/org/app:tag or host:5000/app@sha256:…",
                code="NAME_INVALID",
            )
        if tag is not None and not _TAG.fullmatch(tag):
            raise BadRequest(f"invalid image tag {tag[:200]!r}", code="TAG_INVALID")
        return cls(registry, repository, "latest" if tag is None and digest is None else tag, digest)

    @property
    def version(self) -> str:
        """The last part of the manifest's path: the digest if there is one, otherwise the tag."""
        return str(self.digest or self.tag)

    def __str__(self) -> str:
        tag = f":{self.tag}" if self.tag else ""
        digest = f"@{self.digest}" if self.digest else ""
        return f"{self.registry}/{self.repository}{tag}{digest}"


def _split_domain(name: str) -> tuple[str, str]:
    """Split a name into registry and repository. Without a domain it belongs to Docker Hub, where official images are in `library/`."""
    first, slash, rest = name.partition("/")
    if not slash or not (is_registry(first) or first != first.lower()):
        first, rest = docker_hub.NAME, name
    if first in docker_hub.IN_REFERENCES:
        return docker_hub.NAME, docker_hub.full_repository(rest)
    return first, rest


def is_registry(component: str) -> bool:
    """Whether the first component of an image name is the registry and not part of the repository."""
    return component.lower() == "localhost" or "." in component or ":" in component


def is_url(text: str) -> bool:
    """Whether the text is a URL and not an image."""
    return text.startswith(("http://", "https://"))
