"""One blob, file or manifest in the cache: which of its chunks are cached, and their checksums.

The state of the chunks is held in memory, and also recorded on disk. Only the event loop uses the entry: threads write
bytes to the data file, and the event loop then calls `commit`, after which the chunk counts as cached. An entry knows
nothing of quotas or of other entries.

The checksum of a chunk is remembered after the chunk was dropped. If the whole entry was verified, the next source must
send exactly that chunk. If the entry is unverified and the chunk comes back different, nobody knows which version was
correct. The entry counts such cases (`disagreements`), and code that hashes or reads the whole entry starts again if
the count has changed.

Bytes of the data file do not change while a client may be reading them, which means while their chunk is pinned or the
file is shared with another process (`is_shared`). So a failed fetch is resumed where it ended (`begun`), and a dropped
chunk is written again only when nobody reads its old bytes (`is_writable`).
"""

import logging
import os
import time
import weakref
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, NoReturn

from app.cache.capacity import blocks_of
from app.cache.chunk_table import ChunkTable
from app.cache.fragments import AccessTrace, Fragments
from app.cache.hashing import ChunkHash
from app.cache.layout import (
    CHECKSUM_SIZE,
    CHUNKS_FILE,
    DATA_FILE,
    GONE,
    META_FILE,
    ORDER_FILE,
    PRESENT,
    RECORD_SIZE,
    Meta,
    hash_of_checksums,
    read_records,
    read_whole,
    record,
    write_whole,
)
from app.cache.open_file import DataFile, MemoryFile, OpenFile, Slice, Storage, nameless
from app.content.byte_range import ByteRange, chunk_range
from app.content.source import SourceKind

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Begun:
    """The first bytes of a chunk whose fetch ended early. The next fetch can resume after them.

    Attributes:
        position: the offset in the blob at which the bytes end.
        hash: the running hash of the bytes.
        since: when a fetch first left this chunk incomplete.
    """

    position: int
    hash: ChunkHash
    since: float


class _Unused(dict[int, Any]):
    """A dictionary that stays empty."""

    def __setitem__(self, index: int, value: object) -> NoReturn:
        raise TypeError("all entries share this dictionary")


_UNUSED = _Unused()
"""The shared placeholder for an entry's empty dictionaries, until the entry adds an item.

Separate empty dictionaries would take a tenth of an idle entry's memory.
"""


class Entry:
    """The chunks of one blob, file or manifest.

    Without a `folder`, the entry is temporary. Its data is then in an unnamed file in the folder `scratch_in`, or in
    memory, and is deleted when nothing refers to it any more.

    Attributes:
        owned: whether the data belongs to the cache and counts towards its quota. If not, the data is in a file of
            another program.
        dropped_bytes: the total of all bytes that were received and then dropped, or refused by the disk.
        skipped_bytes: the part of `dropped_bytes` that was left unwritten on purpose, to be fetched again (`transit`).
        sources: where each chunk came from, such as a peer or upstream. An item is removed once a client reads the
            chunk.
        fragments: small pieces of missing chunks, which were fetched to answer random reads.
        begun: the incomplete chunks whose fetch ended early and can be resumed.
        elsewhere: the storage of each chunk that is outside the data file: containerd's file of the layer, or memory
            (`transit`). The chunk has the same offset there as in the data file.
        trace_blocks: how many disk blocks the file of `access_trace` takes.
        is_shared: whether another process may read the data file too. If so, no holes are punched into the file, and
            none of its bytes are overwritten.
        may_grow: whether more chunks may be written to the data file. It becomes false when chunks are dropped on a
            file system that cannot punch holes, because their space stays allocated.
    """

    owned = True

    def __init__(self, meta: Meta, folder: Path | None, *, scratch_in: Path | None = None) -> None:
        self.meta = meta
        self._folder = None if folder is None else str(folder)  # A Path takes three times the memory.
        self.readers = 0
        self.disagreements = 0
        self.dropped_bytes = 0
        self.skipped_bytes = 0
        self.trace_blocks = 0
        self.is_shared = False
        self.last_read = 0.0
        self.last_read_wall: float | None = None
        self.scratch_in = scratch_in
        self._file: weakref.ref[OpenFile] | None = None
        self._retained_file: OpenFile | None = None
        self._was_sent: dict[int, None] = _UNUSED
        self._is_handed_over = False
        self._access_trace: AccessTrace | None = None
        self._pins: dict[int, int] = _UNUSED
        self.may_grow = True
        self.begun: dict[int, Begun] = _UNUSED
        self.elsewhere: dict[int, Storage] = {}
        self.sources: dict[int, SourceKind] = _UNUSED
        self.fragments: Fragments | None = None
        self.table = ChunkTable()

    def __repr__(self) -> str:
        return f"<Entry {self.meta.key} {self.present}/{self.meta.chunks} chunks, {self.readers} readers>"

    @classmethod
    def create(cls, meta: Meta, folder: Path) -> Entry:
        """Create an empty entry on disk. Raises OSError if the disk refuses it."""
        folder.mkdir(parents=True, exist_ok=True)
        # Delete files that a former entry has left here. Its readers still have the data in their open files.
        for left_over in (CHUNKS_FILE, DATA_FILE):
            (folder / left_over).unlink(missing_ok=True)
        write_whole(folder / META_FILE, meta.to_json())
        return cls(meta, folder)

    @classmethod
    def load(cls, folder: Path) -> Entry:
        """Load an entry of an earlier run. Raises ValueError or OSError if it is damaged."""
        entry = cls(Meta.from_json(read_whole(folder / META_FILE)), folder)
        for index, state, checksum in read_records(folder / CHUNKS_FILE, entry.meta.chunks):
            entry.table.put(index, checksum, is_cached=state == PRESENT)
        with suppress(OSError):
            entry.trace_blocks = blocks_of((folder / ORDER_FILE).stat().st_size)
        return entry

    @property
    def folder(self) -> Path | None:
        """The folder with the entry's files, or None if the entry is temporary, removed or handed over."""
        return None if self._folder is None else Path(self._folder)

    def move(self, folder: Path) -> None:
        """Rename the entry's folder, if it has one. Raises OSError."""
        if self.folder is not None:
            folder.parent.mkdir(parents=True, exist_ok=True)
            self._folder = str(self.folder.rename(folder))

    @property
    def present(self) -> int:
        """The number of cached chunks."""
        return self.table.cached_count

    @property
    def bits(self) -> int:
        """An integer in which bit i is set if chunk i is cached."""
        return self.table.bits()

    @property
    def held_bytes(self) -> int:
        """The size of all cached chunks."""
        meta = self.meta
        shortfall = -meta.size % meta.chunk_size if self.has(meta.chunks - 1) else 0
        return self.present * meta.chunk_size - shortfall

    @property
    def lost_bytes(self) -> int:
        """The total of all bytes that were received, but that the cache could not hold."""
        return self.dropped_bytes - self.skipped_bytes

    @property
    def begun_bytes(self) -> int:
        """The disk space, in bytes, of the chunks that were only partly fetched (`begun`).

        Each incomplete chunk counts with its full size, because a fetch allocates the whole chunk at once.
        """
        return sum(len(self.span(index)) for index in self.begun)

    @property
    def access_trace(self) -> AccessTrace:
        """The order in which clients have read the blob's fragments, including reads before the last restart."""
        if self._access_trace is None:
            self._access_trace = AccessTrace.load(self.folder, self.meta.size)
        return self._access_trace

    @property
    def whole(self) -> bool:
        """Whether every chunk is cached."""
        return self.present == self.meta.chunks

    @property
    def is_in_use(self) -> bool:
        """Whether a client is reading the entry, or any of its chunks is pinned, as during a fetch."""
        return bool(self.readers or self._pins)

    @property
    def is_begun(self) -> bool:
        """Whether the entry has any bytes, or is in use. Otherwise it may be left from a request that has failed."""
        return bool(self.present or self.fragments or self.is_in_use)

    @property
    def is_known(self) -> bool:
        """Whether the checksums of all chunks are known, as they are after digest verification."""
        return self.table.known_count == self.meta.chunks

    @property
    def verified(self) -> bool:
        """Whether all of the content was hashed and matched its digest."""
        return self.meta.verified

    def hash_of_checksums(self) -> str:
        """Return a hash over the checksums of all chunks, for `meta.json` of a verified entry."""
        return hash_of_checksums(b"".join(self.checksums()))

    def checksums(self) -> list[bytes]:
        """Return the checksums of all chunks, with zeros for unknown ones."""
        return [self.checksum(index) or bytes(CHECKSUM_SIZE) for index in range(self.meta.chunks)]

    def span(self, index: int) -> ByteRange:
        """Return the byte range of chunk `index`."""
        return chunk_range(index, self.meta.size, self.meta.chunk_size)

    def has(self, index: int) -> bool:
        """Return whether chunk `index` is cached. The chunk may not have been checked since the process started."""
        return self.table.has(index)

    def checksum(self, index: int) -> bytes | None:
        """Return the expected checksum of chunk `index`, or None if it is unknown."""
        return self.table.checksum(index)

    async def prepare(self, *, has_mismatch: bool = False) -> None:
        """Do nothing. This is a hook for subclasses that compute their checksums lazily.

        The cache calls it before and after it hashes a chunk. `has_mismatch` says that the chunk differed from its
        expected checksum. A subclass raises SourceError if its data is wrong.
        """

    @property
    def _is_open(self) -> bool:
        return self._file is not None and self._file() is not None

    def is_deleted(self) -> bool:
        """Return whether the data file is lost: it was deleted from disk, and this process does not have it open."""
        if not self._is_open and (self.present or self.begun) and self._folder is not None:
            try:
                os.stat(f"{self._folder}/{DATA_FILE}")  # noqa: PTH116 -- a Path takes longer than the system call
            except OSError as error:
                return isinstance(error, FileNotFoundError | NotADirectoryError)
        return False

    def file(self) -> OpenFile:
        """Return the open data file. Raises OSError.

        Some chunks may be in other files, so use `file_of` to read chunks.
        """
        opened = self._file() if self._file is not None else None
        if opened is None:
            if self._folder is not None:
                # If the entry has chunks but its file is missing, an empty file must not be created in its place.
                opened = DataFile.open(f"{self._folder}/{DATA_FILE}", may_create=not (self.present or self.begun))
            elif self.scratch_in is not None:
                opened = nameless(self.scratch_in)
            else:
                opened = MemoryFile("content")
            self._hold(opened)
            if self._folder is None:
                self._retained_file = opened
        return opened

    def file_of(self, index: int) -> Storage:
        """Return the open file or the memory that has chunk `index`. The bytes stay valid while the chunk is pinned.

        Raises OSError if the file cannot be opened.
        """
        return self.elsewhere.get(index) or self.file()

    def slices(self, span: ByteRange) -> list[Slice]:
        """Return the cached bytes of `span` in as few slices as possible. Raises OSError, as `file_of` does."""
        slices = []
        for file, indexes in groupby(span.chunks(self.meta.chunk_size), self.file_of):
            chunks = list(indexes)
            start = max(span.start, self.span(chunks[0]).start)
            stop = min(span.stop, self.span(chunks[-1]).stop)
            slices.append(Slice(file, start, stop - start, SourceKind.CACHE))
        return slices

    def is_foreign(self, index: int) -> bool:
        """Return whether chunk `index` is outside the data file, and has not been checked there.

        containerd may have written other bytes, even private ones. They must not leave the node before a `check`.
        """
        return index in self.elsewhere and not self.table.checked_at(index)

    def _hold(self, file: OpenFile) -> None:
        """Remember an open file by a weak reference, so that it is reused while in use and closed afterwards."""
        self._file = weakref.ref(file)

    def abandon(self) -> bool:
        """Mark all chunks as missing without touching the disk, for a caller that is about to delete the entry.

        Returns False, and changes nothing, if the data file is open or the entry is in use. Otherwise returns True.
        """
        if self._is_open or self.is_in_use:
            return False
        self.dropped_bytes += self.held_bytes
        self._lose_all()
        return True

    def detach(self) -> Path | None:
        """Make the entry independent of its folder, and return that folder (or None), which the caller may then delete.

        Clients that read this entry can finish, because the data file stays open. If the file cannot be opened, the
        chunks are fetched again.
        """
        folder = self.folder
        if folder is not None and (self.present or self.begun or self._is_open):
            try:
                self._retained_file = self.file()
            except OSError as error:
                log.warning("%s is fetched again for clients that read it: %s", self.meta.key, error)
                self._lose_all()
        self._folder = None
        return folder

    def drop_leftovers(self) -> None:
        """At startup, drop the bytes that missing chunks have left in the data file. Raises OSError.

        If the file is shared, the bytes stay and are not overwritten, because the former process may have sent them.
        """
        if self.whole or not os.access(f"{self._folder}/{DATA_FILE}", os.F_OK):
            return
        file = self.file()
        size = self.meta.chunk_size
        index = -1
        while (written := file.next_data((index + 1) * size)) is not None and written < self.meta.size:
            index = written // size
            if not self.has(index):
                self._note_sent(index)
                self.drop(range(index, index + 1))

    def hand_over(self, *, is_needed: bool) -> None:
        """Stop writing to the entry's folder, because another process owns it now.

        If the data file is open or `is_needed` is true, the file is held open, and its chunks stay readable until
        `close`. Otherwise the chunks are forgotten, because an open file would prevent the new owner from freeing the
        disk space. Chunks that are fetched from now on are held only in memory.
        """
        if self._is_open or (is_needed and self.present):
            self.detach()
        else:
            self._lose_all()
        self._folder = None
        self.is_shared = True
        self._is_handed_over = True
        if self._retained_file is not None:
            self._retained_file.make_read_only()

    def close(self) -> None:
        """Close the file that `hand_over` or `detach` left open. The entry must not be read afterwards."""
        self._retained_file = None

    def _lose_all(self) -> None:
        self.table.lose_all()
        self._was_sent.clear()
        self.begun.clear()

    def commit(self, index: int, checksum: bytes, now: float) -> None:
        """Record that chunk `index` has been written completely, and that its bytes hash to `checksum`."""
        self.begun.pop(index, None)
        self._compare(index, checksum)
        self._set(index, PRESENT, checksum)
        self.table.set_used_at(index, now)
        self.table.set_checked_at(index, now)

    def record_checksum(self, index: int, checksum: bytes) -> None:
        """Record the checksum of chunk `index`, which was received but not cached."""
        self._compare(index, checksum)
        if not self.has(index):
            self._set(index, GONE, checksum)

    def _compare(self, index: int, checksum: bytes) -> None:
        known = self.checksum(index)
        if known is not None and known != checksum:
            self.disagreements += 1

    def drop(self, chunks: range) -> None:
        """Remove these chunks from the cache, and free as much of their disk space as possible now."""
        needs_hole = any(index not in self.elsewhere for index in chunks)
        for index in self.table.cached(chunks):
            self.dropped_bytes += len(self.span(index))
            self._set(index, GONE, self.checksum(index) or bytes(CHECKSUM_SIZE))
            self.sources.pop(index, None)
            self._vacate(index)
        for index in [index for index in self.begun if index in chunks]:
            del self.begun[index]
            self._vacate(index)
        if needs_hole and not self.is_any_pinned(chunks):
            self._free_space(chunks)

    def _vacate(self, index: int) -> None:
        """Forbid overwriting the old bytes of the dropped chunk `index`, because clients may still be receiving them.

        This is unnecessary, and skipped, for an unpinned chunk that was stored outside the data file. In any case, the
        chunk is removed from `elsewhere`.
        """
        if self.elsewhere.pop(index, None) is None or self.is_pinned(index):
            self._note_sent(index)

    def _note_sent(self, index: int) -> None:
        self._was_sent = self._was_sent or {}
        self._was_sent[index] = None

    def _free_space(self, chunks: range) -> None:
        """Punch a hole over these dropped chunks, which makes them writable again, unless the file is shared."""
        if self.is_shared:
            return
        # Only whole pages are freed, and a chunk may share a page with its neighbour. So the hole includes each
        # neighbour that is not needed.
        first = chunks.start if chunks.start == 0 or self._is_needed(chunks.start - 1) else chunks.start - 1
        stop = chunks.stop if self._is_needed(chunks.stop) else chunks.stop + 1
        size = self.meta.chunk_size
        try:
            was_freed = self.file().punch(first * size, (stop - first) * size)
        except OSError as error:
            log.warning("the disk space of %s was not freed: %s", self.meta.key, error)
            return
        if was_freed:
            self._was_sent = {index: None for index in self._was_sent if index not in chunks}
        else:
            self.may_grow = False  # The space of dropped chunks is freed with the whole file.

    def _is_needed(self, index: int) -> bool:
        return self.has(index) or index in self.begun or self.is_pinned(index)

    def is_writable(self, index: int) -> bool:
        """Return whether chunk `index` is missing and may be written to the data file.

        Writing is not allowed after `hand_over`, while `may_grow` is false, or over bytes that clients may still be
        reading.
        """
        return not (self.has(index) or self._is_handed_over) and self.has_free_place(index)

    def has_free_place(self, index: int) -> bool:
        """Return whether the position of chunk `index` in the data file may be written.

        This can be true even for a cached chunk, because a chunk that is stored in another file may need to be copied
        to the data file.
        """
        return self.may_grow and index not in self._was_sent

    def move_to_data_file(self, index: int) -> None:
        """Record that chunk `index` was copied from another file (`elsewhere`) to the data file."""
        del self.elsewhere[index]
        self._set(index, PRESENT, self.checksum(index) or bytes(CHECKSUM_SIZE))

    def allow_overwriting(self, index: int) -> None:
        """Allow chunk `index` to be written over its old bytes, unless the chunk is pinned or the file is shared."""
        if not self.is_shared and not self.is_pinned(index):
            self._was_sent.pop(index, None)

    def leave(self, index: int, position: int, so_far: ChunkHash | None, now: float) -> None:
        """Record that a fetch ended in the middle of chunk `index`, at the blob offset `position`.

        Clients may have been sent the chunk's bytes before `position`. `so_far` is the running hash of those bytes,
        which lets the next fetch resume after them. If `so_far` is None, the bytes are discarded.
        """
        if so_far is None:
            self.begun.pop(index, None)
            self._vacate(index)
        else:
            before = self.begun.get(index)
            self.begun = self.begun or {}
            self.begun[index] = Begun(position, so_far, before.since if before else now)

    def _set(self, index: int, state: int, checksum: bytes) -> None:
        """Change the state of a chunk in memory and on disk.

        If the disk refuses the write, peerd loads the old state after a restart. That is safe, because each chunk is
        then hashed before its first use.

        A chunk outside the data file (`elsewhere`) is recorded as GONE on disk, because it cannot be found after a
        restart.
        """
        self.table.put(index, checksum, is_cached=state == PRESENT)
        if self._folder is None:
            return
        try:
            records = self._records()  # The variable keeps the file open.
            os.pwrite(
                records.fileno(), record(GONE if index in self.elsewhere else state, checksum), index * RECORD_SIZE
            )
        except OSError as error:
            log.warning(
                "the record of chunk %d of %s could not be written, so it is fetched again after a restart: %s",
                index,
                self.meta.key,
                error,
            )

    def _records(self) -> OpenFile:
        """Return the open file of chunk records. The caller must hold the reference while it writes. Raises OSError.

        While chunks are missing, the file stays open as long as the data file does, so that it is not reopened for each
        chunk.
        """
        data = self._file() if self._file is not None else None
        if not isinstance(data, DataFile):
            return self._open_records()
        records = data.records or self._open_records()
        data.records = None if self.whole else records
        return records

    def _open_records(self) -> OpenFile:
        return OpenFile(os.open(f"{self._folder}/{CHUNKS_FILE}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644))

    def came_from(self, index: int, kind: SourceKind) -> None:
        """Remember where chunk `index` came from, to report that source when a client first reads the chunk."""
        self.sources = self.sources or {}
        self.sources[index] = kind

    def origin(self, index: int) -> SourceKind:
        """Return where chunk `index` was fetched from, or `SourceKind.CACHE` after its first read or a restart."""
        return self.sources.get(index, SourceKind.CACHE)

    def replace_meta(self, meta: Meta) -> None:
        """Replace `meta.json`; the data stays the same."""
        if self.folder is not None:
            write_whole(self.folder / META_FILE, meta.to_json())
        self.meta = meta

    def pinned(self, first: int, stop: int) -> _Pinned:
        """Return a context manager that pins the chunks from `first` up to, but excluding, `stop`.

        If the block raises an exception, the chunks are hashed again before their next use (`distrust`).
        """
        return _Pinned(self, first, stop)

    def pin(self, first: int, stop: int) -> None:
        """Protect the chunks in `range(first, stop)` from eviction. Each call must be undone by one call of `unpin`.

        A pinned chunk also does not move to containerd's file, so a check of the chunk stays valid.
        """
        self._pins = self._pins or {}
        for index in range(first, stop):
            self._pins[index] = self._pins.get(index, 0) + 1

    def unpin(self, first: int, stop: int) -> None:
        """Undo one `pin` of the same chunks."""
        for index in range(first, stop):
            if (left := self._pins[index] - 1) > 0:
                self._pins[index] = left
            else:
                del self._pins[index]
        if not self._pins:
            self._pins = _UNUSED

    def is_pinned(self, index: int) -> bool:
        """Return whether chunk `index` is pinned."""
        return index in self._pins

    def is_any_pinned(self, chunks: range) -> bool:
        """Return whether any of `chunks` is pinned."""
        if len(chunks) > len(self._pins):
            return any(index in chunks for index in self._pins)
        return any(map(self.is_pinned, chunks))

    def distrust(self, first: int, stop: int) -> None:
        """Require that these chunks are hashed again before their next use, because a read of them may have failed."""
        for index in range(first, stop):
            self.table.set_checked_at(index, 0.0)

    def touch(self, first: int, stop: int, now: float) -> None:
        """Record that a client has read these chunks."""
        for index in range(first, stop):
            self.table.set_used_at(index, now)
            if self.sources.pop(index, None) is not None and not self.sources:
                self.sources = _UNUSED
        self.last_read = now
        self.last_read_wall = time.time()


class _Pinned:
    """The context manager that `Entry.pinned` returns.

    One is created for each chunk that is sent, so it is a class, which is faster than `contextmanager`.
    """

    __slots__ = ("_entry", "_first", "_stop")

    def __init__(self, entry: Entry, first: int, stop: int) -> None:
        self._entry = entry
        self._first = first
        self._stop = stop

    def __enter__(self) -> None:
        self._entry.pin(self._first, self._stop)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._entry.unpin(self._first, self._stop)
        if kind not in (None, GeneratorExit):  # Clients often read only a part of a response, and then close it.
            self._entry.distrust(self._first, self._stop)
