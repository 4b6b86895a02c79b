"""Decides which chunks to evict. It does no I/O.

1. Entries without readers are evicted first, beginning with the least recently read. Each loses its chunks from its
   end, so that its beginning can still be served while the rest is fetched again. One entry is emptied before the next
   is touched, which leaves fewer incomplete entries.
2. Entries that are being read come last, and lose their least recently used chunks. This is how a file larger than the
   cache passes through it.

Kept entries (`ChunkCache.keep`) are never evicted.

An entry that another process reads too (`Entry.is_shared`) is evicted as a whole or not at all. A hole would change the
bytes that the other process reads, but deleting the file does not.
"""

from collections.abc import Iterable, Iterator
from operator import attrgetter

from app.cache.entry import Entry


def victims(entries: Iterable[Entry]) -> Iterator[tuple[Entry, range]]:
    """Yield the chunks that may be evicted, each with its entry, in the order of eviction.

    Each range is a single chunk, or all chunks of an entry that can only be evicted as a whole. Ranges with a pinned
    chunk are skipped. An entry that has neither readers nor chunks is yielded with an empty range, so that the caller
    can delete the entry.
    """
    in_use: list[Entry] = []
    for entry in sorted(entries, key=attrgetter("last_read")):
        if entry.readers:
            if not entry.is_shared:
                in_use.append(entry)
            continue
        if not entry.present:
            yield entry, range(0)
        can_punch_holes = entry.may_grow and not entry.is_shared
        for chunks in _single_chunks(entry) if can_punch_holes else [range(entry.meta.chunks)]:
            if entry.table.has_any(chunks) and not entry.is_any_pinned(chunks):
                yield entry, chunks
    used = sorted(
        (entry.table.used_at(index), position, index)
        for position, entry in enumerate(in_use)
        for index in entry.table.cached(range(entry.meta.chunks))
        if not entry.is_pinned(index)
    )
    for _, position, index in used:
        yield in_use[position], range(index, index + 1)


def _single_chunks(entry: Entry) -> Iterator[range]:
    """Yield a range for each cached chunk, from the last to the first.

    Only cached chunks are visited, because a file can have a million chunks, most of them missing.
    """
    for index in entry.table.cached(range(entry.meta.chunks)):
        yield range(index, index + 1)


def excess_of_removed(entry: Entry, quota: int) -> Iterator[range]:
    """Yield the chunks to drop from an entry that was removed from the cache while clients still read it.

    Such an entry no longer counts towards the quota, so it has a limit of its own: above `quota / 2` bytes, it is
    reduced to `quota / 4`.
    """
    if entry.held_bytes <= quota // 2:
        return
    for _, chunks in victims([entry]):
        if entry.held_bytes <= quota // 4:  # Half of what is allowed, so that the next chunk does not exceed it again.
            return
        yield chunks
