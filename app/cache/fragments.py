"""Holds fragments (32 KiB each) of chunks that are not cached yet, and records the order in which clients read them.

`app.download.random_reads` fetches fragments to answer small reads before the whole chunk arrives. The fragments are in
memory. They are never changed or freed individually, so a slice of them stays valid. Only the event loop uses this
module.
"""

import asyncio
import json
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from cachetools import FIFOCache

from app.cache.layout import FRAGMENT_BYTES, ORDER_FILE, read_whole, write_whole
from app.cache.open_file import MemoryFile, Slice
from app.content.byte_range import ByteRange
from app.content.json_text import parsed
from app.content.source import Demand, SourceKind

FRAGMENTS_MAX = 2048
"""The maximum number of fragments in an `AccessTrace`, so that traces stay small on disk and between nodes.

This many fragments cover 64 MiB of a blob. For comparison, Python reads 11 MiB to start.
"""

RANDOM_READ_BYTES_MAX = 2 << 20
"""The size in bytes above which a single read counts as sequential, and is not recorded in the `AccessTrace`."""

STREAK_BYTES_MAX = 512 << 10
"""The number of consecutive bytes above which adjacent reads count as sequential, and are no longer recorded."""

STREAKS_MAX = 16
"""How many runs of adjacent reads are tracked for each blob, to recognize sequential reading.

Above this number, the least recent run is forgotten, so that random reads do not take ever more memory.
"""


class Fragments:
    """The fragments of one blob that this node has in memory or is fetching.

    `demands` says, for each running fetch, who needs the bytes and how urgently. The constructor raises OSError if no
    file can be opened.
    """

    def __init__(self) -> None:
        self.demands: set[Demand] = set()
        self._file = MemoryFile("parts")
        self._sources: dict[int, SourceKind] = {}
        self._coming: dict[int, asyncio.Future[None]] = {}
        self._superseded: set[int] = set()
        self._from_disks: set[int] = set()
        self._added = 0

    def __len__(self) -> int:
        """Return how many fragments take memory or are being fetched."""
        return self._added + len(self._coming)

    @property
    def received_bytes(self) -> int:
        """The total size of all fragments that have arrived."""
        return self._added * FRAGMENT_BYTES

    def __contains__(self, fragment: int) -> bool:
        return fragment in self._sources or fragment in self._coming

    def expect(self, fragments: Iterable[int], fetch: asyncio.Future[None]) -> None:
        """Record that `fetch` will deliver `fragments`. Fragments already in memory or being fetched are skipped."""
        missing = [fragment for fragment in fragments if fragment not in self]
        self._coming.update(dict.fromkeys(missing, fetch))

        def forget(_: object) -> None:
            for fragment in missing:
                self._coming.pop(fragment, None)

        fetch.add_done_callback(forget)

    def add(self, fragment: int, data: bytes | memoryview, source: SourceKind, *, is_from_disk: bool) -> None:
        """Store a fragment that has matched its checksum. Raises OSError.

        Nothing is done if the fragment, or the whole chunk that contains it, has arrived before.

        `is_from_disk` says whether the sender may have read the fragment from a node's disk. Such a fragment may be
        corrupt despite its checksum, because the checksum was computed from the bytes that the disk returned.
        """
        if fragment not in self._sources and fragment not in self._superseded:
            self._file.write(data, fragment * FRAGMENT_BYTES)
            self._sources[fragment] = source
            self._added += 1
            if is_from_disk:
                self._from_disks.add(fragment)

    def is_from_disk(self, span: ByteRange) -> bool:
        """Return whether any fragment of `span` may come from a node's disk, and so be corrupt despite its checksum."""
        return not self._from_disks.isdisjoint(span.chunks(FRAGMENT_BYTES))

    def supersede(self, chunk: Slice, span: ByteRange) -> bool:
        """Stop using the fragments of `span`, because the whole `chunk` has arrived.

        Returns whether the fragments had the same bytes as the chunk. Raises OSError.
        """
        present = list(self.within(span))
        for fragment in span.chunks(FRAGMENT_BYTES):
            self._sources.pop(fragment, None)
            self._superseded.add(fragment)
        shift = chunk.offset - span.start
        return all(one.read() == replace(one, file=chunk.file, offset=one.offset + shift).read() for one in present)

    def is_coming(self, span: ByteRange) -> bool:
        """Return whether every fragment of `span` is in memory or being fetched."""
        return all(fragment in self for fragment in span.chunks(FRAGMENT_BYTES))

    async def arrival(self, span: ByteRange, seconds: float | None = None) -> None:
        """Wait until the running fetches of fragments of `span` have ended, but for at most `seconds`."""
        fragments = (fragment for fragment in span.chunks(FRAGMENT_BYTES) if fragment not in self._sources)
        if fetches := {self._coming[fragment] for fragment in fragments if fragment in self._coming}:
            await asyncio.wait(fetches, timeout=seconds)

    def slice(self, span: ByteRange) -> Slice | None:
        """Return the bytes of `span`, or None if any is missing."""
        fragments = span.chunks(FRAGMENT_BYTES)
        if any(fragment not in self._sources for fragment in fragments):
            return None
        return Slice(self._file, span.start, len(span), self._sources[fragments.start])

    def read(self, span: ByteRange) -> Slice | None:
        """Return the bytes of `span` for a client, or None if any are missing.

        The slice's `kind` is the real source of the bytes at the first read, and `SourceKind.CACHE` at later reads.
        """
        found = self.slice(span)
        if found is not None:
            self._sources.update(dict.fromkeys(span.chunks(FRAGMENT_BYTES), SourceKind.CACHE))
        return found

    def within(self, span: ByteRange, *, from_disks: bool = True) -> Iterator[Slice]:
        """Yield a slice for each fragment of `span` that is in memory, in order.

        If `from_disks` is false, fragments that a node may have read from its disk are skipped.
        """
        for fragment in span.chunks(FRAGMENT_BYTES):
            inside = ByteRange(
                max(span.start, fragment * FRAGMENT_BYTES), min(span.stop, (fragment + 1) * FRAGMENT_BYTES)
            )
            if (from_disks or fragment not in self._from_disks) and (found := self.slice(inside)) is not None:
                yield found


class AccessTrace:
    """The order in which clients first read the fragments of a blob.

    Nodes that run the same program later use the trace to fetch these fragments in advance. Only random reads are
    recorded, because sequential reads are easy to predict. The trace is stored as a JSON list of fragment numbers, in
    the file `order` of the entry's folder. `is_saved` is false if `fragments` has grown since the last `save`.
    """

    def __init__(self, fragments: list[int]) -> None:
        self.fragments = dict.fromkeys(fragments)
        self.is_saved = True
        self._streaks: FIFOCache[int, int] = FIFOCache(STREAKS_MAX)

    @classmethod
    def load(cls, folder: Path | None, size: int) -> AccessTrace:
        """Return the stored trace of a blob of `size` bytes, or an empty trace if the file is missing or damaged."""
        try:
            return cls([] if folder is None else parse_fragments(read_whole(folder / ORDER_FILE).encode(), size))
        except OSError, ValueError:
            return cls([])

    def save(self, folder: Path) -> int:
        """Store the trace in `folder`, and return the size of its file in bytes. Raises OSError."""
        self.is_saved = True
        return write_whole(folder / ORDER_FILE, self.to_json())

    def to_json(self) -> str:
        """Return the trace as the JSON list that `parse_fragments` reads."""
        return json.dumps(list(self.fragments), separators=(",", ":"))

    def note(self, start: int, stop: int) -> int:
        """Record a read of the bytes from `start` to `stop`, and add its fragments to the trace if it is a random read.

        Returns 0 if the read is random. If it is sequential, returns how many consecutive bytes have been read so far.
        """
        before = self._streaks.pop(start, 0)
        streak = self._streaks[stop] = before + stop - start
        if streak > (STREAK_BYTES_MAX if before else RANDOM_READ_BYTES_MAX):
            return streak
        for fragment in range(start // FRAGMENT_BYTES, (stop - 1) // FRAGMENT_BYTES + 1):
            if fragment not in self.fragments and len(self.fragments) < FRAGMENTS_MAX:
                self.fragments[fragment] = None
                self.is_saved = False
        return 0


def parse_fragments(document: bytes, size: int) -> list[int]:
    """Decode a JSON list of fragment numbers for a blob of `size` bytes. Raises ValueError if invalid or too long."""
    fragments = parsed(document)
    if not isinstance(fragments, list) or len(fragments) > FRAGMENTS_MAX:
        raise ValueError("not a list of parts, or too long")
    if any(type(fragment) is not int or not 0 <= fragment * FRAGMENT_BYTES < size for fragment in fragments):
        raise ValueError("a part lies outside the blob")
    return list(dict.fromkeys(fragments))
