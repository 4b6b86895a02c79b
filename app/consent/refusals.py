"""The credentials that upstream has refused at this node, until it accepts them again. Other nodes do not get them.

Each refusal is an empty file, which even a full disk usually takes, and which a power loss cannot leave half-written.
"""

import logging
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)

REFUSALS_MAX = 20_000
"""Beyond this, the oldest are forgotten. Any client can cause refusals, so those of credentials that this node has seen
accepted have a separate limit."""


class Refusals:
    """A set of hexadecimal marks (`rule.mark_of`) in `folder`."""

    def __init__(self, folder: Path, limit: int = REFUSALS_MAX) -> None:
        self._limit = limit
        self._others, self._accepted = folder / "others", folder / "accepted"
        self._oldest_first: dict[Path, dict[str, None]] = {self._others: {}, self._accepted: {}}
        for place, marks in self._oldest_first.items():
            with suppress(OSError):
                place.mkdir(parents=True, exist_ok=True)
                marks |= {path.name: None for path in sorted(place.iterdir(), key=lambda one: one.stat().st_mtime)}

    def __contains__(self, mark: object) -> bool:
        return any(mark in marks for marks in self._oldest_first.values())

    def add(self, mark: str, *, was_accepted: bool) -> None:
        """Add a mark. If the disk refuses it, it lasts until the next start."""
        marks = self._oldest_first[place := self._accepted if was_accepted else self._others]
        marks[mark] = marks.pop(mark, None)
        try:
            place.mkdir(parents=True, exist_ok=True)
            (place / mark).touch()
        except OSError as error:
            log.warning("could not save upstream's refusal: %s", error)
        if len(marks) > self._limit:
            self._remove(place, next(iter(marks)))

    def discard(self, mark: str) -> None:
        """Remove a mark, if it is there."""
        for place, marks in self._oldest_first.items():
            if mark in marks:
                self._remove(place, mark)

    def _remove(self, place: Path, mark: str) -> None:
        del self._oldest_first[place][mark]
        with suppress(OSError):
            (place / mark).unlink()
