"""Small documents on disk by hexadecimal identity, with the order in which they were written."""

import contextlib
import logging
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice
from pathlib import Path

from app.cache.layout import Layout, read_whole, write_whole
from app.content.names import Name, Resolution

log = logging.getLogger(__name__)

NAMES_MAX = 20_000
"""Limit; the names resolved longest ago are deleted. Each takes a file of about 300 bytes, and 200 bytes of memory."""


class Table:
    """One file for each document. `files` are those that exist; `path_of` returns the file of an identity."""

    def __init__(self, files: Iterable[Path], path_of: Callable[[str], Path]) -> None:
        self._path_of = path_of
        self._oldest_first = OrderedDict((path.stem, None) for path in sorted(files, key=_written_at))

    def read(self, identity: str) -> str | None:
        """A document, if there is one. Raises OSError, or ValueError if its file is damaged."""
        return read_whole(self._path_of(identity)) if identity in self._oldest_first else None

    def write(self, identity: str, text: str) -> None:
        """Store a document. Raises OSError."""
        write_whole(self._path_of(identity), text)
        self._oldest_first[identity] = None
        self._oldest_first.move_to_end(identity)

    def delete(self, identity: str) -> bool:
        """Delete a document. Returns whether there was one."""
        if identity not in self._oldest_first:
            return False
        del self._oldest_first[identity]
        with contextlib.suppress(OSError):
            self._path_of(identity).unlink()
        return True

    def trim(self, count: int, *, keep: Container[str] = ()) -> list[str]:
        """Delete the oldest documents that are not in `keep`, until `count` are left. Returns their identities."""
        deleted = list(islice((one for one in self._oldest_first if one not in keep), max(0, len(self) - count)))
        for identity in deleted:
            self.delete(identity)
        return deleted

    def __contains__(self, identity: object) -> bool:
        return identity in self._oldest_first

    def __len__(self) -> int:
        return len(self._oldest_first)

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._oldest_first))


class NameTable:
    """At most `limit` resolutions of names, so that they are known after a restart while upstream is unavailable.

    The names themselves are stored only as hashes, because the path of a URL may be confidential.
    """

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


def _written_at(path: Path) -> float:
    """When a file was written; 0 if a former owner of the folder has just deleted it (`ownership`)."""
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0.0
