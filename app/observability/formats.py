"""The formats of the stored labels and totals, and the units in which nodes report their downloads to each other.

A change to what is stored needs a step in `app.migrations` (docs/development/design.md, Formats).
"""

import hashlib
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import BaseModel, Field

from app.content.byte_range import chunk_count
from app.content.json_text import Count

BITMAP_BITS_MAX = 1024
_BYTES_PER_BIT_MIN = 64 << 10


@dataclass(frozen=True, slots=True)
class Label:
    """A name under which a client has requested a manifest or a file, for display in lists.

    Attributes:
        name: `registry/repository:tag`, `registry/repository@digest`, a URL's `public_name`, or
            `hub://repository@commit`.
        content: the `Meta.content_id` of the manifest or file.
        size: the size of the manifest or file in bytes.
        scope: for an image, the identity of its repository (`Name.of_scope`).
        exact_name: for a file, its URL with the whole path. The path may have a token, so this name is not saved, and
            is shown only to clients that have the node's key.
    """

    kind: Literal["image", "file", "model"]
    name: str
    content: str
    size: int
    scope: str | None = None
    exact_name: Annotated[str | None, Field(exclude=True)] = field(default=None, repr=False, compare=False)

    @property
    def is_tag(self) -> bool:
        """Whether `name` is an image's tag, which resolves to only one manifest at a time."""
        return self.kind == "image" and "@" not in self.name


class SavedLabels(BaseModel):
    """The content of `labels.json`.

    The labels are loaded only if `--consent` is unchanged, because another value may forbid showing them.
    """

    consent: str
    labels: list[Label]


@dataclass(frozen=True, slots=True)
class Totals:
    """The content of `totals.json`: a node's bytes over all its restarts, which `Balance` in the API describes.

    `since` is when the node began to count, in seconds since the epoch.
    """

    since: Annotated[Count, Field(lt=10**11)]
    delivered: Count = 0
    upstream: Count = 0
    bypassed: Count = 0
    unused_prepared: Count = 0


@dataclass(frozen=True, slots=True)
class BlobDownload:
    """What a registry has sent of one blob to one node.

    Attributes:
        blob: the blob's `reported_id`.
        received: the number of bytes, including repetitions.
        at: when the last byte was received, in seconds since the epoch.
    """

    blob: str
    size: Count
    received: Count
    at: Count


def bytes_per_bit(size: int) -> int:
    """Return how many bytes one bit covers in the bitmap of downloaded ranges, for a blob of `size` bytes.

    The result is a power of two, large enough that the bitmap has at most BITMAP_BITS_MAX bits.
    """
    return max(_BYTES_PER_BIT_MIN, 1 << (chunk_count(size, BITMAP_BITS_MAX) - 1).bit_length())


def reported_id(content_id: str) -> str:
    """Return the ID of a blob or file in the download statistics that nodes send each other."""
    return hashlib.sha256(content_id.encode()).hexdigest()[:32]
