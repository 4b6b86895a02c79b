"""Finds the live members that may hold a key, by their Bloom filters and the keys that they have withdrawn.

A lookup uses only this index in memory, and takes microseconds. Filters come from other nodes, so they are checked on
arrival. A filter is refused if it would match almost every key, or if it does not fit in the memory limit.
"""

from collections.abc import Callable, Iterable

from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.filters.rows import RowTable
from peerd_gossip.formats import MemberId, probes

OnChange = Callable[[Iterable[int] | None], None]
"""A callback that receives the keys whose holders may have changed, or None if that may be so for any key."""


class FilterIndex:
    """The filters of the other live members, searched together. `on_change` is called for each change of a filter."""

    def __init__(self, *, bytes_max: int = 512 << 20) -> None:
        """Create an empty index. `bytes_max` is the approximate memory limit for the filters and their tables."""
        self.on_change: OnChange = lambda _keys: None
        self._bytes_max = bytes_max
        self._blooms: dict[MemberId, Bloom] = {}
        self._filter_bytes = 0
        self._tables: dict[int, RowTable] = {}
        self._masked: dict[int, set[MemberId]] = {}  # withdrawn key -> members whose filter still has its bits

    def __len__(self) -> int:
        return len(self._blooms)

    def __contains__(self, member: MemberId) -> bool:
        return member in self._blooms

    @property
    def keys(self) -> int:
        """The total number of keys in all filters, as their members report it."""
        return sum(bloom.keys for bloom in self._blooms.values())

    @property
    def bytes_used(self) -> int:
        """The approximate memory in bytes that the filters and their lookup tables take."""
        return self._filter_bytes + sum(table.bytes_used for table in self._tables.values())

    def holders(self, key: int) -> list[MemberId]:
        """Return the members whose filter matches the key, except those that have withdrawn the key."""
        positions = probes(key)
        found: list[MemberId] = []
        for table in self._tables.values():
            found += table.find(positions)
        if found and key in self._masked:
            masked = self._masked[key]
            return [member for member in found if member not in masked]
        return found

    def bloom(self, member: MemberId) -> Bloom | None:
        """Return the member's filter, or None if the index does not have it. Callers must not change the filter."""
        return self._blooms.get(member)

    def put(self, filters: Iterable[tuple[MemberId, Bloom]]) -> dict[MemberId, str]:
        """Add or replace whole filters. One call with many filters costs less than a call for each.

        Return the members whose filter was refused, each with the reason: `claims_everything` or `index_full`. The
        earlier filter of such a member is removed too.
        """
        refused: dict[MemberId, str] = {}
        by_size: dict[int, list[tuple[MemberId, Bloom]]] = {}
        for member, bloom in filters:
            self.drop(member)
            if bloom.claims_everything:
                refused[member] = "claims_everything"
                continue
            if self.bytes_used + len(bloom.bits) > self._bytes_max:
                refused[member] = "index_full"
                continue
            self._blooms[member] = bloom
            self._filter_bytes += len(bloom.bits)
            for key in bloom.tombstones:
                self._masked.setdefault(key, set()).add(member)
            by_size.setdefault(bloom.size_log2, []).append((member, bloom))
        for size_log2, group in by_size.items():
            self._tables.setdefault(size_log2, RowTable(size_log2)).put(group)
            self.on_change(None)
        return refused

    def apply(self, member: MemberId, added: tuple[int, ...], withdrawn: tuple[int, ...]) -> str | None:
        """Add and withdraw keys in the filter of a member that is in the index.

        Return None normally. If the change makes the filter invalid, remove the filter and return the reason.
        """
        bloom = self._blooms[member]
        positions = bloom.apply(added, withdrawn)
        if bloom.claims_everything:
            self.drop(member)
            return "claims_everything"
        for key in withdrawn:
            self._masked.setdefault(key, set()).add(member)
        if self._masked:
            for key in added:
                self._unmask(key, member)
        self._tables[bloom.size_log2].add(member, positions)
        self.on_change(added + withdrawn)
        return None

    def drop(self, member: MemberId) -> None:
        """Remove the member's filter, if there is one."""
        bloom = self._blooms.pop(member, None)
        if bloom is None:
            return
        self._filter_bytes -= len(bloom.bits)
        for key in bloom.tombstones:
            self._unmask(key, member)
        table = self._tables[bloom.size_log2]
        table.drop(member)
        if not len(table):
            del self._tables[bloom.size_log2]
        self.on_change(None)

    def _unmask(self, key: int, member: MemberId) -> None:
        masked = self._masked.get(key)
        if masked is not None:
            masked.discard(member)
            if not masked:
                del self._masked[key]
