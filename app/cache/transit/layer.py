"""One layer or file in transit: its open files, and which chunks are in each file."""

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from typing import NamedTuple

from app.cache.entry import Entry
from app.cache.memory_chunk import MemoryChunk
from app.cache.open_file import OpenFile, Storage
from app.cache.transit.states import StoreAttempt, WriteBehind

STEP_CHUNKS = 8
"""How many chunks a thread copies in one call, and how many skipped chunks are fetched again at once.

The number has a second use: if this many fetched chunks are waiting to be stored by containerd, containerd counts as
slower than the network.
"""


class WriteFailure(NamedTuple):
    """Why copying a kept layer (listed in `peerd.keep`) to the cache's own file failed, and when to try again."""

    reason: str
    retry_at: float


class Skippable(NamedTuple):
    """The permission to leave chunks of a file unwritten, because a peer can send them again.

    Attributes:
        stop: the chunks before this index were sent to the file's only client, and were hashed for the file's digest.
        fetch: fetches the first of the given chunks from peers, and perhaps the others. It raises nothing.
    """

    stop: int
    fetch: Callable[[range], Awaitable[None]]


class TransitLayer:
    """The open files of one layer that containerd is pulling. The constructor raises OSError.

    A file that is written behind its client is treated as a layer for which containerd has no file.

    Attributes:
        data: the entry's data file. It stays open so that `Entry.is_deleted` does not report the entry as deleted.
        file: containerd's latest file for the layer, or None if there is none or containerd has deleted it.
        attempt: containerd's progress in that file.
        opened: containerd's current and earlier files for the layer that peerd still has open.
        deleted_bytes: this layer's share of `Usage.deleted_bytes`; see `deleted_files`.
        behind: the progress of a file that is written behind its client. It is None for a layer of containerd.
        refetch: the `Skippable.fetch` of that file, once a chunk was skipped.
        dropped_bytes: `Entry.dropped_bytes` at the last check. A change shows that chunks were dropped.
    """

    def __init__(self, entry: Entry, now: float) -> None:
        self.entry = entry
        self.data = entry.file()
        self.dropped_bytes = entry.dropped_bytes
        self.deleted_bytes = 0
        self.refusal: WriteFailure | None = None
        self.opened: set[OpenFile] = set()
        self.file: OpenFile | None = None
        self.attempt = StoreAttempt(chunks=entry.meta.chunks, grew_at=now)
        self.behind: WriteBehind | None = None
        self.refetch: Callable[[range], Awaitable[None]] | None = None

    def follow(self, file: OpenFile, now: float) -> None:
        """Start following a new file to which containerd writes the layer."""
        self.file = file
        self.behind = None
        self.opened.add(file)
        self.attempt = StoreAttempt(chunks=self.entry.meta.chunks, grew_at=now)

    def chunks_in_window(self) -> list[int]:
        """Return the complete chunks that are only in memory, and not yet in containerd's file or the data file."""
        entry = self.entry
        stored = () if self.file is None else self.attempt.unmoved
        in_memory = (index for index, file in entry.elsewhere.items() if isinstance(file, MemoryChunk))
        return [index for index in in_memory if entry.has(index) and index not in stored]

    @property
    def skipped(self) -> int:
        """The bit set of the chunks that were left unwritten, and are still missing."""
        return self.behind.skipped & ~self.entry.bits if self.behind and self.behind.skipped else 0

    def chunks_of(self, size: int) -> int:
        """Return how many complete chunks a file of this size has."""
        meta = self.entry.meta
        return meta.chunks if size >= meta.size else size // meta.chunk_size

    def chunks_in(self, places: Container[Storage]) -> list[int]:
        """Return the complete chunks that are stored in any of the files in `places`."""
        return [index for index, file in self.entry.elsewhere.items() if file in places and self.entry.has(index)]

    def deleted_files(self) -> tuple[list[OpenFile], int]:
        """Find the files that containerd has deleted, but from which the cache still serves chunks.

        Returns these files, and how many bytes they take on disk in addition to the cached chunks. The extra bytes
        exist because a deleted file keeps its full size while it is open, even if only a few of its chunks are cached.
        """
        sizes = {file: status.st_size for file in self.opened if not (status := os.fstat(file.fileno())).st_nlink}
        if not sizes:  # This is the usual case during a pull, and must not iterate over all chunks.
            return [], 0
        counts = Counter(file for file in self.entry.elsewhere.values() if isinstance(file, OpenFile))
        sizes = {file: size for file, size in sizes.items() if file in counts}
        return list(sizes), max(0, sum(sizes.values()) - counts.total() * self.entry.meta.chunk_size)

    def take_unused(self) -> set[OpenFile]:
        """Return containerd's earlier files that no longer hold any chunk, and remove them from `opened`."""
        if former := self.opened - {self.file}:
            former.difference_update(self.entry.elsewhere.values())
            self.opened -= former
        return former

    def may_move(self, index: int) -> bool:
        """Return whether a chunk that containerd has stored should be served from containerd's file.

        This is true for two kinds of chunk:

        - a cached chunk that is not in the cache's own data file;
        - a missing chunk whose checksum is known, and whose fetch has not begun.
        """
        entry = self.entry
        if entry.has(index):
            return index in entry.elsewhere
        return entry.checksum(index) is not None and index not in entry.begun
