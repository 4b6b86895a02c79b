"""Parts of chunks that are not cached yet, in memory. `app.fetching.scattered` fetches them.

Their bytes are never changed or freed one by one, so a slice of them stays valid. Only the event loop uses this class.
"""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import replace

from app.cache.open_file import MemoryFile, Slice
from app.content.byte_range import ByteRange
from app.content.source import SourceKind, Want

PART_BYTES = 32 << 10
"""Part i of a blob begins at byte i * PART_BYTES. Nodes exchange these numbers, and store them (`read_order`)."""


class Parts:
    """The parts of one blob that this node has or is fetching. Creating it raises OSError if no file can be opened.

    `wants` are those of the fetches in flight.
    """

    def __init__(self) -> None:
        self.wants: set[Want] = set()
        self._file = MemoryFile("parts")
        self._sources: dict[int, SourceKind] = {}
        self._coming: dict[int, asyncio.Future[None]] = {}
        self._superseded: set[int] = set()
        self._from_peers: set[int] = set()
        self._added = 0

    def __len__(self) -> int:
        """How many parts take memory, or are about to."""
        return self._added + len(self._coming)

    def progress(self) -> int:
        """A number that grows whenever a part arrives, or a fetch waits for a limit."""
        return self._added * PART_BYTES + sum(want.waited for want in self.wants)

    def __contains__(self, part: int) -> bool:
        return part in self._sources or part in self._coming

    def expect(self, parts: Iterable[int], fetch: "asyncio.Future[None]") -> None:
        """Note that `fetch` brings those of these parts that are missing."""
        missing = [part for part in parts if part not in self]
        self._coming.update(dict.fromkeys(missing, fetch))

        def forget(_: object) -> None:
            for part in missing:
                self._coming.pop(part, None)

        fetch.add_done_callback(forget)

    def add(self, part: int, data: bytes | memoryview, source: SourceKind) -> None:
        """Keep a part that was checked, unless it or its chunk is here already. Raises OSError."""
        if part not in self._sources and part not in self._superseded:
            self._file.write(data, part * PART_BYTES)
            self._sources[part] = source
            self._added += 1
            if source is SourceKind.PEER:
                self._from_peers.add(part)

    def supersede(self, chunk: Slice, span: ByteRange) -> bool:
        """Stop using the parts of `span`, whose `chunk` has arrived. Returns whether they had the same bytes.

        Raises OSError.
        """
        held = list(self.within(span))
        for part in span.chunks(PART_BYTES):
            self._sources.pop(part, None)
            self._superseded.add(part)
        shift = chunk.offset - span.start
        return all(one.read() == replace(one, file=chunk.file, offset=one.offset + shift).read() for one in held)

    def is_coming(self, span: ByteRange) -> bool:
        """Whether each part of `span` is here or being fetched."""
        return all(part in self for part in span.chunks(PART_BYTES))

    async def arrival(self, span: ByteRange, seconds: float | None = None) -> None:
        """Wait for the fetches of `span` to end, or for this time."""
        parts = (part for part in span.chunks(PART_BYTES) if part not in self._sources)
        if fetches := {self._coming[part] for part in parts if part in self._coming}:
            await asyncio.wait(fetches, timeout=seconds)

    def slice(self, span: ByteRange) -> Slice | None:
        """The bytes of `span`, or None if any is missing."""
        parts = span.chunks(PART_BYTES)
        if any(part not in self._sources for part in parts):
            return None
        return Slice(self._file, span.start, len(span), self._sources[parts.start])

    def read(self, span: ByteRange) -> Slice | None:
        """`slice` for a client.

        As with chunks, the source counts for the first reader, and the cache for later ones.
        """
        found = self.slice(span)
        if found is not None:
            self._sources.update(dict.fromkeys(span.chunks(PART_BYTES), SourceKind.CACHE))
        return found

    def within(self, span: ByteRange, *, from_peers: bool = True) -> Iterator[Slice]:
        """What is here of `span`, in order; without `from_peers`, only what upstream has sent."""
        for part in span.chunks(PART_BYTES):
            inside = ByteRange(max(span.start, part * PART_BYTES), min(span.stop, (part + 1) * PART_BYTES))
            if (from_peers or part not in self._from_peers) and (found := self.slice(inside)) is not None:
                yield found
