"""Small documents on disk by hexadecimal identity, with the order in which they were written."""

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice
from pathlib import Path

from app.cache.layout import read_whole, write_whole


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

    def __len__(self) -> int:
        return len(self._oldest_first)

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._oldest_first))


def _written_at(path: Path) -> float:
    """When a file was written; 0 if a former owner of the folder has just deleted it (`ownership`)."""
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0.0
