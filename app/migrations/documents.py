"""Reads and changes the small files of a cache for the steps of a migration, also if the disk refuses that."""

import json
import os
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from app.cache.layout import read_whole, sealed, write_whole
from app.paths import exists

Document = dict[str, Any]

_SECTOR_BYTES = 512


class Documents:
    """The JSON documents of one cache folder. No method raises OSError.

    Attributes:
        unsaved: the new text of each document that could not be written, by path.
        obstacle: the first reason why the migration is unfinished, or None.
    """

    def __init__(self) -> None:
        self.unsaved: dict[Path, str] = {}
        self.obstacle: str | None = None

    def read(self, path: Path) -> Document:
        """Return a document as the earlier steps have left it. It is empty if the file is missing or damaged."""
        with self.attempt():
            try:
                document: Document = json.loads(self.unsaved.get(path) or read_whole(path))
            except FileNotFoundError, ValueError:
                return {}
            return document
        return {}

    def replace(self, path: Path, document: Document) -> None:
        """Replace a document atomically.

        The file keeps its date, because a full table deletes its oldest documents first.
        """
        self.unsaved[path] = json.dumps(document, separators=(",", ":"))
        with self.attempt():
            before = path.stat()
            write_whole(path, self.unsaved[path])
            del self.unsaved[path]
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    def extend(self, path: Path, document: Document) -> None:
        """Like `replace`, but write in place if the new text covers the old text, and fits into one sector.

        That write is atomic too. It allocates and frees no block, which would take most of the time on a slow disk.
        """
        data = sealed(json.dumps(document)).encode()
        with self.attempt():
            before = path.stat()
            if before.st_size <= len(data) <= _SECTOR_BYTES:
                with suppress(OSError), path.open("r+b", buffering=0) as file:
                    file.write(data)
                    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
                    return
            self.replace(path, document)

    def create_lines(self, folder: Path, lines: Iterable[str]) -> None:
        """Create a file in `folder` that is named for its lines. If that fails, `unsaved` has them under `folder`."""
        data = self.unsaved[folder] = "".join(f"{line}\n" for line in sorted(lines))
        path = folder / f"{zlib.crc32(data.encode()):08x}.log"
        with self.attempt():
            folder.mkdir(exist_ok=True)
            with path.open("w") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())  # The caller deletes the sources of these lines next.
            del self.unsaved[folder]

    def delete(self, path: Path) -> None:
        """Delete a document."""
        with self.attempt():
            path.unlink(missing_ok=True)

    def create_empty(self, path: Path) -> None:
        """Create an empty file, unless the file exists."""
        with self.attempt():
            if not exists(path):
                path.parent.mkdir(exist_ok=True)
                path.touch()

    def postpone(self, obstacle: str) -> None:
        """Record that the next start must run the steps again."""
        self.obstacle = self.obstacle or obstacle

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """End the block at an OSError, and postpone the rest of the block to the next start."""
        try:
            yield
        except OSError as error:
            self.postpone(str(error))
