"""Stores facts on disk, as lines in the files of one folder.

A line has a scope, a fact and a CRC-32. A process appends to a file of its own, so a new fact costs one short write,
however many facts there are. The order of lines and files does not matter, because the later date always wins. From
time to time, one new file with the current facts replaces all others.

If the disk refuses a denial, its line becomes the name of an empty file. That needs no data block, so it works on a
full disk. Otherwise a restart would bring back the grant that the denial has ended.
"""

import asyncio
import logging
import os
import re
import zlib
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter

from app import paths
from app.access.rules.facts import Fact
from app.cache.capacity import blocks_of
from app.cache.chunk_cache import ChunkCache

log = logging.getLogger(__name__)

Scoped = tuple[str, Fact]
"""The `Name.identity` of a scope, and a fact about it."""

UNSAVED_MAX = 4096
"""How many lines that the disk has refused wait for the next write."""

_SCOPED: Final = TypeAdapter(Scoped)
_SEALED: Final = re.compile(rb"(.*)(?:~|(?<=]).)(.{8}).?", re.DOTALL)  # The `~` or the line end may be damaged.
_HASH: Final = re.compile(rb"[0-9a-f]{32,64}")


class FactFiles:
    """The folder with this node's facts. No method raises OSError.

    `lines` is the number of lines in all files, including outdated ones. `is_damaged` says whether `read` has found a
    damaged line.
    """

    def __init__(self, cache: ChunkCache) -> None:
        self.lines = 0
        self.is_damaged = False
        self._cache = cache
        self._folder = cache.layout.facts
        self._sizes: dict[Path, int] = {}
        self._own = self._new_path()
        self._unsaved: deque[bytes] = deque(maxlen=UNSAVED_MAX)

    def read(self) -> list[Scoped]:
        """Return all stored facts.

        A damaged line may have been a denial, so the grants of the scope and the principal in it are left out.
        """
        lines = self._cache.unsaved_documents.pop(self._folder, "").encode().splitlines()
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            for path in self._folder.iterdir():
                with suppress(OSError):
                    data = path.read_bytes()
                    self._count(path, len(data))
                    # A power loss can leave zeros in place of the last append.
                    lines += filter(None, data.rstrip(b"\0").splitlines() or [os.fsencode(path.name)])
        self.lines = len(lines)
        found, doubtful = [], set[str]()
        for sealed in filter(None, map(_SEALED.fullmatch, lines)):  # A line without a seal was cut short.
            try:
                found.append(_SCOPED.validate_json(sealed[1] if _sealed(sealed[1]) == sealed[0] else b""))
            except ValueError:
                log.warning("a damaged line in %s is ignored", self._folder)
                self.is_damaged = True
                doubtful.update(one.decode() for one in _HASH.findall(sealed[1]))
        return [
            (scope, fact) for scope, fact in found if not fact.is_grant or doubtful.isdisjoint((scope, fact.principal))
        ]

    @property
    def has_unsaved(self) -> bool:
        """Whether the disk has refused facts, which the next `append` tries again."""
        return bool(self._unsaved)

    def append(self, facts: Sequence[Scoped]) -> None:
        """Store new facts, and those that the disk has refused before."""
        is_retry = bool(self._unsaved)
        self._unsaved.extend(map(_line, facts))
        if not self._unsaved:
            return
        data = b"\n".join([b"", *self._unsaved, b""])  # The file may end with a line that was cut short.
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            with self._own.open("ab") as file:
                file.write(data)
        except OSError as error:
            log.log(logging.DEBUG if is_retry else logging.WARNING, "could not save upstream's consent: %s", error)
            for denial in (one for one in facts if not one[1].is_grant):
                with suppress(OSError):
                    (path := self._folder / _line(denial).decode()).touch()
                    self._count(path, 0)
        else:
            self._count(self._own, len(data))
            self._unsaved.clear()
        self.lines += len(facts)

    async def sync(self) -> None:
        """Wait until all that was appended would survive a power loss."""
        for path in (self._folder, self._own):
            with suppress(OSError):
                await asyncio.to_thread(paths.sync, path)

    async def replace(self, facts: Sequence[Scoped]) -> None:
        """Replace all files with one that has `facts`. Nothing changes if the disk refuses that."""
        outdated, path = list(self._sizes), self._new_path()
        self._own, self.lines = self._new_path(), len(facts)
        try:
            self._count(path, await asyncio.to_thread(_write, path, facts, outdated))
        except OSError as error:
            log.debug("could not tidy %s: %s", self._folder, error)
            return
        for one in outdated:
            self._cache.usage.document_blocks -= blocks_of(self._sizes.pop(one, 0))

    def _new_path(self) -> Path:
        return self._folder / f"{os.urandom(8).hex()}.log"

    def _count(self, path: Path, more_bytes: int) -> None:
        before = self._sizes.get(path)
        self._sizes[path] = (before or 0) + more_bytes
        self._cache.usage.document_blocks += blocks_of(self._sizes[path]) - (0 if before is None else blocks_of(before))


def _write(path: Path, facts: Iterable[Scoped], outdated: Iterable[Path]) -> int:
    """Write a file, then delete the `outdated` ones, and return its size. Blocks."""
    try:
        with path.open("wb") as file:
            file.writelines(_line(one) + b"\n" for one in facts)
            file.flush()
            os.fsync(file.fileno())  # Otherwise a power loss could leave the node without any facts.
    except OSError:
        path.unlink(missing_ok=True)
        raise
    for one in outdated:
        one.unlink(missing_ok=True)
    return path.stat().st_size


def _line(scoped: Scoped) -> bytes:
    return _sealed(_SCOPED.dump_json(scoped, exclude_defaults=True))


def _sealed(text: bytes) -> bytes:
    return b"%s~%08x" % (text, zlib.crc32(text))
