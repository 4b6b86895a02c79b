"""Parts of chunks that are not cached yet, in memory. `app.fetching.scattered` fetches them.

They are never changed or removed one by one, so a slice of them stays valid. Only the event loop uses this class.
"""

import asyncio
from collections.abc import Iterable, Iterator

from app.cache.open_file import MemoryFile, Slice
from app.content.byte_range import ByteRange
from app.content.source import SourceKind

PART_BYTES = 32 << 10
"""Part i of a blob begins at byte i * PART_BYTES. Nodes exchange these numbers, and store them (`read_order`)."""


class Parts:
    """The parts of one blob that this node has or is fetching. Creating it raises OSError if no file can be opened."""

    def __init__(self) -> None:
        self._file = MemoryFile("parts")
        self._sources: dict[int, SourceKind] = {}
        self._coming: dict[int, asyncio.Future[None]] = {}

    def __len__(self) -> int:
        return len(self._sources) + len(self._coming)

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
        """Keep a part that was checked, unless it is here already. Raises OSError."""
        if part not in self._sources:
            self._file.write(data, part * PART_BYTES)
            self._sources[part] = source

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
        """`slice` for a client. As with chunks, the source counts for the first reader, and the cache for later ones."""
        found = self.slice(span)
        if found is not None:
            self._sources.update(dict.fromkeys(span.chunks(PART_BYTES), SourceKind.CACHE))
        return found

    def within(self, span: ByteRange) -> Iterator[Slice]:
        """What is here of `span`, in order."""
        for part in span.chunks(PART_BYTES):
            inside = ByteRange(max(span.start, part * PART_BYTES), min(span.stop, (part + 1) * PART_BYTES))
            if (found := self.slice(inside)) is not None:
                yield found
