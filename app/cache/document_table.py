"""Stores small documents, such as the resolutions of tags, in one file each, and deletes the oldest at a limit."""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import islice
from pathlib import Path

from app.cache.capacity import blocks_of, table_blocks
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import read_whole, write_whole
from app.content.names import DELETED_TAG, OWN_DOCUMENTS, Name, Resolution

log = logging.getLogger(__name__)

NAMES_MAX = 20_000
"""The limit, in disk blocks, on the stored tag and URL resolutions of each kind (images, files and models).

It applies however large the quota is. Above the limit, the oldest resolutions are deleted. This bounds memory use,
because a resolution typically takes one block on disk and 200 bytes of memory.
"""

_NAMES_AT_ONCE = 16
"""The maximum number of stored resolutions of each kind that one call of `NameTable.put` examines for deletion.

After a restart, thousands of resolutions may need to be examined, which means reading their files. Doing that in one
call would stall the event loop.
"""


class DocumentKind(Enum):
    """What a document is about.

    Each kind has its own size limit. So a build that downloads thousands of files does not push out the stored tags of
    images.
    """

    FILE = auto()
    IMAGE = auto()
    MODEL = auto()


class DocumentTable:
    """A table of small text documents, each in its own file and identified by a hexadecimal string.

    The table remembers the order of writes, so that `trim` can delete the oldest documents. Each kind of document has
    its own limit. To start quickly, the table assumes that all existing documents are of the kind `FILE`. `trim` reads
    a document's real kind just before it would delete the document.

    Args:
        files: the files of the existing documents.
        path_of: returns the path of the document with a given identity.
        kind_of: returns the kind of a document's text. Raises ValueError if the document is damaged.
        cache: has the totals, to which the table adds the disk blocks of its files.
    """

    def __init__(
        self,
        files: Iterable[Path],
        path_of: Callable[[str], Path],
        kind_of: Callable[[str], DocumentKind],
        cache: ChunkCache,
    ) -> None:
        self._path_of = path_of
        self._kind_of = kind_of
        self._usage = cache.usage
        self._unsaved = cache.unsaved_documents
        self._blocks = dict.fromkeys(DocumentKind, 0)
        self._oldest_first: dict[DocumentKind, dict[str, int]] = {kind: {} for kind in DocumentKind}
        for _, identity, size in sorted(_examined(files)):
            self._append(identity, DocumentKind.FILE, blocks_of(size))
        self._unsorted = set(self._oldest_first[DocumentKind.FILE])

    def read(self, identity: str) -> str | None:
        """Return the text of a document, or None if there is none. Raises OSError, or ValueError if it is damaged."""
        if identity not in self:
            return None
        path = self._path_of(identity)
        return self._unsaved.get(path) or read_whole(path)

    def write(self, identity: str, text: str, kind: DocumentKind) -> None:
        """Store a document. Raises OSError, after which the text replaces an existing document only in memory."""
        path = self._path_of(identity)
        if identity in self:
            self._unsaved[path] = text
        size = write_whole(path, text)
        self._unsaved.pop(path, None)
        self._remove(identity)
        self._append(identity, kind, blocks_of(size))

    def delete(self, identity: str) -> bool:
        """Delete a document, and return whether it existed."""
        if identity not in self:
            return False
        self._remove(identity)
        self._unsaved.pop(self._path_of(identity), None)
        with contextlib.suppress(OSError):
            self._path_of(identity).unlink()
        return True

    def blocks(self, kind: DocumentKind) -> int:
        """Return the total disk blocks of the documents that currently count as `kind`."""
        return self._blocks[kind]

    def trim(
        self, kind: DocumentKind, blocks: int, *, at_once: int, protected: Iterable[str] | None = None
    ) -> list[str]:
        """Delete the oldest documents of `kind` until the rest fit into `blocks`, and return the deleted identities.

        At most `at_once` documents are examined, so the kind may still exceed `blocks` afterwards. The identities in
        `protected` are never deleted.
        """
        candidates = self._oldest_first[kind]
        if protected is not None:
            candidates = candidates.copy()  # A set of `protected` would hold each identity a second time.
            for identity in protected:
                candidates.pop(identity, None)
        deleted = []
        for identity in list(islice(candidates, at_once)):
            if self._blocks[kind] <= blocks:
                break
            if identity in self._unsorted and (own := self._stored_kind(identity)) is not kind:
                self._append(identity, own, self._remove(identity))
            else:
                self.delete(identity)
                deleted.append(identity)
        return deleted

    def _stored_kind(self, identity: str) -> DocumentKind:
        try:
            return self._kind_of(read_whole(self._path_of(identity)))
        except OSError, ValueError:
            return DocumentKind.FILE

    def _append(self, identity: str, kind: DocumentKind, blocks: int) -> None:
        self._oldest_first[kind][identity] = blocks
        self._count(kind, blocks)

    def _remove(self, identity: str) -> int:
        """Stop counting a document, and return how many blocks it took. Its file is not deleted."""
        self._unsorted.discard(identity)
        for kind, documents in self._oldest_first.items():
            if blocks := documents.pop(identity, 0):
                self._count(kind, -blocks)
                return blocks
        return 0

    def _count(self, kind: DocumentKind, more: int) -> None:
        self._blocks[kind] += more
        self._usage.document_blocks += more

    def __contains__(self, identity: object) -> bool:
        return any(identity in identities for identities in self._oldest_first.values())

    def __len__(self) -> int:
        return sum(map(len, self._oldest_first.values()))

    def __iter__(self) -> Iterator[str]:
        return iter([identity for identities in self._oldest_first.values() for identity in identities])


class NameTable:
    """The stored resolutions of tags and URLs: what each name last referred to.

    The resolutions are on disk so that the node still knows them if it restarts while upstream is unavailable. The
    names are stored only as hashes, because the path of a URL may be confidential.
    """

    def __init__(self, cache: ChunkCache, *, limit: int = NAMES_MAX) -> None:
        layout = cache.layout
        self._table = DocumentTable(
            layout.names(), layout.name, lambda text: _kind_of(Resolution.from_json(text)), cache
        )
        self._limit = min(limit, table_blocks(cache.quota))

    def get(self, name: Name) -> Resolution | None:
        """Return the stored resolution of `name`, or None if it is missing or unreadable."""
        try:
            text = self._table.read(name.identity)
            return None if text is None else Resolution.from_json(text)
        except OSError, ValueError:
            return None

    def put(self, name: Name, resolution: Resolution) -> list[Name]:
        """Store the lasting part of a resolution, and return the names that were deleted to stay within the limit.

        If the disk refuses the write, a warning is logged, and a name that was not stored before is lost.
        """
        try:
            self._table.write(name.identity, resolution.lasting.to_json(), _kind_of(resolution))
        except OSError as error:
            log.warning("could not save the resolution of a tag or URL: %s", error)
        return [
            Name(one) for kind in DocumentKind for one in self._table.trim(kind, self._limit, at_once=_NAMES_AT_ONCE)
        ]

    def forget(self, name: Name) -> bool:
        """Delete the resolution of `name`, and return whether it existed."""
        return self._table.delete(name.identity)

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[Name]:
        return map(Name, self._table)


def _kind_of(resolution: Resolution) -> DocumentKind:
    """Return the kind of a stored name. The name is only a hash, so the kind is inferred from its resolution."""
    if resolution == DELETED_TAG:
        return DocumentKind.IMAGE
    if resolution.digest is None:
        return DocumentKind.FILE if resolution.commit is None else DocumentKind.MODEL
    if resolution.media_type is None:  # A file's digest is stored with a size, and a kept tag's digest without.
        return DocumentKind.IMAGE if resolution.size is None else DocumentKind.FILE
    return DocumentKind.MODEL if resolution.media_type.startswith(OWN_DOCUMENTS) else DocumentKind.IMAGE


def _examined(files: Iterable[Path]) -> Iterator[tuple[float, str, int]]:
    """Yield the modification time, the identity and the size of each file that still exists."""
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # A former owner of the folder has just deleted it (`ownership`).
            found = path.stat()
            yield found.st_mtime, path.stem, found.st_size
