"""Names of images, and the rule that decides which images may be shared.

A name in containerd is free text. Clients write `registry/repository:tag`, `registry/repository@digest` or both. The
CRI plugin adds a bare `sha256:…` (the image's ID) for each image that it pulls. This alias names no registry, so the
rule cannot be applied to it. An alias alone never makes an image shared, because that would bypass `--share-filter`.
"""

import re
from dataclasses import dataclass
from typing import Self

from app.content.manifest_document import BlobDescriptor
from app.content.reference import split_image


@dataclass(frozen=True, slots=True)
class Image:
    """An image's name and the content that it points to, as in containerd.

    Attributes:
        updated_at: in seconds since the epoch.
        is_preloaded: whether the operator has put it on the node, whatever the labels of its blobs say.
    """

    name: str
    target: BlobDescriptor
    updated_at: float = 0.0
    is_preloaded: bool = False


@dataclass(frozen=True, slots=True)
class ImageName:
    """A name that contains the image's registry. `tag` is None if the name has only a digest."""

    registry: str
    repository: str
    tag: str | None

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse a name. Returns None for an alias without a registry."""
        registry, repository, tag, _ = split_image(text)
        return cls(registry, repository, tag) if registry else None

    @property
    def reference(self) -> str | None:
        """`registry/repository:tag`, as clients may request it; None without a tag."""
        return f"{self.registry}/{self.repository}:{self.tag}" if self.tag is not None else None


@dataclass(frozen=True, slots=True)
class ShareRule:
    """`--hosts` and `--share-filter`.

    Attributes:
        registries: registries whose images are shared; all of them if this is empty or contains `_default`.
        pattern: searched in the whole name as containerd has it; None allows every name.
    """

    registries: frozenset[str] = frozenset()
    pattern: re.Pattern[str] | None = None

    def allows(self, text: str) -> bool:
        """Whether the image with this name may be shared."""
        name = ImageName.parse(text)
        if name is None:
            return False
        if self.registries and "_default" not in self.registries and name.registry not in self.registries:
            return False
        return self.pattern is None or self.pattern.search(text) is not None
