"""Counts what the cache's entries take on disk, and which of them may be evicted. It does no I/O."""

from collections import OrderedDict

from app.cache.capacity import overhead_of
from app.cache.entry import Entry


class Usage:
    """The totals of all entries whose data belongs to the cache. Files of other programs do not count.

    Attributes:
        kept: the `Meta.content_id` of content that is never evicted.
        used_bytes: the size of all cached chunks.
        kept_bytes: the size of the chunks that are never evicted.
        deleted_bytes: the disk space of layer files that containerd has deleted but peerd still has open. The cached
            chunks in these files are left out, because they are counted in `used_bytes`.
        document_blocks: the disk blocks of stored names, facts about access and access traces. They reduce the quota
            that is left for `disk_bytes` (see `capacity`).
        evictable: the entries that are not kept.
        empty: the evictable entries without a cached chunk, oldest first.
    """

    def __init__(self, kept: frozenset[str]) -> None:
        self.kept = kept
        self.used_bytes = 0
        self.kept_bytes = 0
        self.deleted_bytes = 0
        self.document_blocks = 0
        self.evictable: dict[Entry, None] = {}
        self.empty: OrderedDict[Entry, None] = OrderedDict()
        self._entry_count = 0
        self._begun: dict[Entry, int] = {}
        self._begun_bytes = 0

    @property
    def disk_bytes(self) -> int:
        """The disk space of all entries, including incomplete chunks, `deleted_bytes`, folders and metadata files."""
        return self.used_bytes + self._begun_bytes + self.deleted_bytes + overhead_of(self._entry_count)

    @property
    def kept_disk_bytes(self) -> int:
        """The part of `disk_bytes` that is never evicted."""
        return self.kept_bytes + overhead_of(self._entry_count - len(self.evictable))

    def is_kept(self, entry: Entry) -> bool:
        """Return whether an entry is kept content, which is never evicted."""
        return bool(self.kept) and entry.meta.content_id in self.kept

    def add(self, entry: Entry) -> None:
        """Count a new entry of the cache."""
        if entry.owned:
            self._entry_count += 1
            self.document_blocks += entry.trace_blocks
            self.count(entry, entry.held_bytes)

    def remove(self, entry: Entry) -> None:
        """Stop counting an entry."""
        if entry.owned:
            self._entry_count -= 1
            self.document_blocks -= entry.trace_blocks
            self.count(entry, -entry.held_bytes)
            self._begun_bytes -= self._begun.pop(entry, 0)
            self.evictable.pop(entry, None)
            self.empty.pop(entry, None)

    def reclassify(self, entry: Entry) -> None:
        """Update the totals after an entry was added to or removed from `kept`, the content that is never evicted."""
        self.kept_bytes += entry.held_bytes if self.is_kept(entry) else -entry.held_bytes
        self.count(entry, 0)

    def count(self, entry: Entry, more: int) -> None:
        """Update the totals after the size of an entry's cached chunks has changed by `more` bytes.

        `more` may be zero or negative. The space of the entry's partly fetched chunks is updated too.
        """
        if not entry.owned:
            return
        self.used_bytes += more
        self._begun_bytes -= self._begun.pop(entry, 0)
        if entry.begun:
            self._begun[entry] = entry.begun_bytes
            self._begun_bytes += self._begun[entry]
        if is_kept := self.is_kept(entry):
            self.kept_bytes += more
            # Kept content needs no holes, because it is not evicted. An incomplete entry that may not grow would be
            # deleted.
            entry.may_grow = True
            self.evictable.pop(entry, None)
        else:
            self.evictable[entry] = None
        if is_kept or entry.present:
            self.empty.pop(entry, None)
        else:
            self.empty[entry] = None
