"""The format of `pulls.json`.

A change needs a step in `app.migrations` (docs/development/design.md, Formats).
"""

from collections.abc import Mapping
from dataclasses import dataclass

from app.content.json_text import DigestText
from app.observability.formats import BlobDownload
from app.pull_tracker.record import Pull


@dataclass(frozen=True, slots=True)
class SavedPulls:
    """The content of `pulls.json`. Each field has a bounded length.

    Attributes:
        pulls: the pulls that have ended, oldest first. `image` is empty unless every client may see the name.
        prepared_at: when the node wrote each prepared layer that no pull has used, in seconds since the epoch.
        downloads: what registries have recently sent to the node, oldest first.
    """

    pulls: tuple[Pull, ...]
    prepared_at: Mapping[DigestText, float]
    downloads: tuple[BlobDownload, ...]
