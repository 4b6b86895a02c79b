"""The order in which clients first read the parts of a blob, for nodes that run the same program later.

Only scattered reads count: a client that reads on from where it stopped needs no such help. The order is stored in
the file `order` of the entry's folder, as the JSON document that nodes also exchange: a list of numbers of parts.
"""

import json
from pathlib import Path

from app.cache.layout import read_whole, write_whole
from app.cache.parts import PART_BYTES
from app.content.json_text import parsed

PARTS_MAX = 2048
"""Later parts are not remembered. These are 64 MiB; Python reads 11 MiB to start."""

SCATTERED_BYTES_MAX = 2 << 20
"""A longer read is not scattered."""

STREAK_BYTES_MAX = 512 << 10
"""Nor is one that continues others, if together they are longer than this."""

STREAKS_MAX = 16
"""How many clients may scan one blob at the same time and still be recognized."""


class ReadOrder:
    """The reads of one blob. `is_saved`: whether `parts` has not grown since `save`."""

    def __init__(self, parts: list[int]) -> None:
        self.parts = dict.fromkeys(parts)
        self.is_saved = True
        self._streaks: dict[int, int] = {}

    @classmethod
    def load(cls, folder: Path | None, size: int) -> "ReadOrder":
        """The stored order of a blob of `size` bytes; an empty one if there is none, or it is damaged."""
        try:
            return cls([] if folder is None else parse_parts(read_whole(folder / "order").encode(), size))
        except (OSError, ValueError):
            return cls([])

    def save(self, folder: Path) -> None:
        """Store the order. Raises OSError."""
        self.is_saved = True
        write_whole(folder / "order", self.to_json())

    def to_json(self) -> str:
        """The document for `parse_parts`."""
        return json.dumps(list(self.parts), separators=(",", ":"))

    def note(self, start: int, stop: int) -> int:
        """Record a read. Returns 0 if it is scattered, otherwise its bytes and those of the reads that it continues."""
        before = self._streaks.pop(start, 0)
        streak = self._streaks[stop] = before + stop - start
        if len(self._streaks) > STREAKS_MAX:
            del self._streaks[next(iter(self._streaks))]
        if streak > (STREAK_BYTES_MAX if before else SCATTERED_BYTES_MAX):
            return streak
        for part in range(start // PART_BYTES, (stop - 1) // PART_BYTES + 1):
            if part not in self.parts and len(self.parts) < PARTS_MAX:
                self.parts[part], self.is_saved = None, False
        return 0


def parse_parts(document: bytes, size: int) -> list[int]:
    """Decode a list of parts of a blob of `size` bytes. Raises ValueError if it is invalid or too long."""
    parts = parsed(document)
    if not isinstance(parts, list) or len(parts) > PARTS_MAX:
        raise ValueError("not a list of parts, or too long")
    if any(type(part) is not int or not 0 <= part * PART_BYTES < size for part in parts):
        raise ValueError("a part lies outside the blob")
    return list(dict.fromkeys(parts))
