"""The version vector: the stamp of each member's filter, with checksums that show where two vectors differ.

Members are divided into 64 buckets by the low bits of their id. The checksum of a bucket is the XOR of the hashes of
its stamps, updated with each change. Equal vectors have equal checksums, and otherwise only the buckets that differ are
listed. Two members with the same data thus confirm it with 512 bytes, whatever the size of the cluster.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from peerd_gossip.member import MemberId
from peerd_gossip.replication.messages import BUCKETS, Stamp

_WORD = (1 << 64) - 1


def stamp_hash(stamp: Stamp) -> int:
    """Hash member, epoch and version to 64 bits, with the finaliser of SplitMix64 (Steele, Lea and Flood, 2014)."""
    x = (stamp.member ^ (stamp.epoch << 32 | stamp.version) * 0x9E3779B97F4A7C15) & _WORD
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _WORD
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _WORD
    return x ^ (x >> 31)


@dataclass(slots=True)
class VersionVector:
    """Stamps by member."""

    _stamps: dict[MemberId, Stamp] = field(default_factory=dict)
    _sums: list[int] = field(default_factory=lambda: [0] * BUCKETS)

    def __len__(self) -> int:
        return len(self._stamps)

    def __iter__(self) -> Iterator[Stamp]:
        return iter(self._stamps.values())

    def get(self, member: MemberId) -> Stamp | None:
        """Return the stamp of the member's filter, or None if there is none."""
        return self._stamps.get(member)

    def set(self, stamp: Stamp) -> None:
        """Set the current stamp of a member's filter."""
        before = self._stamps.get(stamp.member)
        change = stamp_hash(stamp) if before is None else stamp_hash(stamp) ^ stamp_hash(before)
        self._sums[stamp.member % BUCKETS] ^= change
        self._stamps[stamp.member] = stamp

    def remove(self, member: MemberId) -> Stamp | None:
        """Remove the member's stamp and return it."""
        before = self._stamps.pop(member, None)
        if before is not None:
            self._sums[member % BUCKETS] ^= stamp_hash(before)
        return before

    def sums(self) -> tuple[int, ...]:
        """Return the checksum of each bucket."""
        return tuple(self._sums)

    def differing(self, sums: Iterable[int]) -> int:
        """Compare with the checksums of another vector; returns a bit mask of the buckets that differ."""
        return sum(
            1 << place for place, (mine, theirs) in enumerate(zip(self._sums, sums, strict=True)) if mine != theirs
        )

    def within(self, buckets: int) -> list[Stamp]:
        """Return all stamps in these buckets."""
        return [stamp for stamp in self._stamps.values() if buckets >> stamp.member % BUCKETS & 1]
