"""Stores the resolutions of names on disk, so that they are known after a restart while upstream is unavailable.

The names themselves are stored only as hashes, because the path of a URL may be confidential.
"""

import logging
from collections.abc import Iterator

from app.cache.layout import Layout
from app.cache.table import Table
from app.content.names import Name, Resolution

log = logging.getLogger(__name__)

NAMES_MAX = 20_000
"""Limit; the names resolved longest ago are deleted. Each takes a file of about 300 bytes, and 200 bytes of memory."""


class NameTable:
    """Resolutions on disk, at most `limit`."""

    def __init__(self, layout: Layout, *, limit: int = NAMES_MAX) -> None:
        self._table = Table(layout.names(), layout.name)
        self._limit = limit

    def get(self, name: Name) -> Resolution | None:
        """The stored resolution of `name`, if there is one."""
        try:
            text = self._table.read(name.identity)
            return None if text is None else Resolution.from_json(text)
        except (OSError, ValueError):
            return None

    def put(self, name: Name, resolution: Resolution) -> list[Name]:
        """Store a resolution. Returns the names that were deleted to stay within the limit.

        If the disk refuses it, the resolution is lost, but that is not an error.
        """
        try:
            self._table.write(name.identity, resolution.to_json())
        except OSError as error:
            log.warning("could not save the resolution of a tag or URL: %s", error)
        return list(map(Name, self._table.trim(self._limit)))

    def forget(self, name: Name) -> bool:
        """Delete a resolution. Returns whether there was one."""
        return self._table.delete(name.identity)

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[Name]:
        return map(Name, self._table)
