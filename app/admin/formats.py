"""The formats of `pulls.json` and `pulls.log`.

Each line of `pulls.log` has a CRC-32 in eight hexadecimal digits, a space, and a `PullChanges` as JSON. The CRC covers
the JSON in `pulls.json` and in all lines up to this one. So a line counts only after exactly what it was written for.

A change needs a step in `app.migrations` (docs/development/design.md, Formats).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from app.content.json_text import Count, DigestText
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


@dataclass(frozen=True, slots=True)
class PullChanges:
    """The difference between two `SavedPulls`: records are dropped by their positions, and then `added` is appended."""

    added: SavedPulls
    dropped_pulls: tuple[Count, ...]
    used_layers: tuple[DigestText, ...]
    dropped_downloads: tuple[Count, ...]

    @classmethod
    def between(cls, old: SavedPulls, new: SavedPulls) -> Self:
        """Return the changes that give `old` the records of `new`."""
        dropped_pulls, pulls = _difference(old.pulls, new.pulls)
        dropped_downloads, downloads = _difference(old.downloads, new.downloads)
        prepared_at = {layer: at for layer, at in new.prepared_at.items() if old.prepared_at.get(layer) != at}
        used_layers = tuple(layer for layer in old.prepared_at if layer not in new.prepared_at)
        return cls(SavedPulls(pulls, prepared_at, downloads), dropped_pulls, used_layers, dropped_downloads)

    def applied_to(self, old: SavedPulls) -> SavedPulls:
        """Return `old` with these changes."""
        unused = {layer: at for layer, at in old.prepared_at.items() if layer not in self.used_layers}
        return SavedPulls(
            pulls=_without(old.pulls, self.dropped_pulls) + self.added.pulls,
            prepared_at={**unused, **self.added.prepared_at},
            downloads=_without(old.downloads, self.dropped_downloads) + self.added.downloads,
        )


NO_CHANGES = PullChanges(SavedPulls((), {}, ()), (), (), ())


def _difference[Record](old: Sequence[Record], new: Sequence[Record]) -> tuple[tuple[int, ...], tuple[Record, ...]]:
    """Return the positions of the records that only `old` has, and the records that only `new` has."""
    known = set(old)
    kept = set(new)
    return tuple(place for place, one in enumerate(old) if one not in kept), tuple(
        one for one in new if one not in known
    )


def _without[Record](records: Sequence[Record], places: Sequence[int]) -> tuple[Record, ...]:
    dropped = set(places)
    return tuple(one for place, one in enumerate(records) if place not in dropped)
