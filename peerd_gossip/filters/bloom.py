"""A member's Bloom filter, which tells which keys the member may hold.

A key is a 64-bit hash. It sets seven bits, which are selected by seven numbers, its *probes*. The probes are computed
from the key's two halves by enhanced double hashing (Dillinger and Manolios, "Bloom filters in probabilistic
verification", 2004, section 5.2). The low bits of a probe are its position in a filter of any size, so a key is hashed
only once, however many filter sizes are searched.

The number of probes is fixed, so that the index needs only one table per filter size, and messages need not state the
number. Seven is optimal for a false-positive rate of 1 %, and costs at most 20 % extra bits for rates from 0.01 % to 10
%.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from peerd_gossip.formats import PROBES, probes

SIZE_LOG2_MIN = 10
SIZE_LOG2_MAX = 20
FILL_MAX = 0.80
"""A filter is refused if more than this fraction of its bits are set, because it would match too many keys. Valid
filters stay below it: at the highest allowed false-positive rate, 10 %, a filter has 0.72 of its bits set."""
FP_RATE_MAX = 0.1


def capacity(size_log2: int, fp_rate: float) -> int:
    """Return how many keys fit in a filter of 2^size_log2 bits before its false-positive rate exceeds `fp_rate`.

    The formula is `p = (1 - e^(-7n/m))^7`, solved for the number of keys n. p is the rate, and m the number of bits.
    """
    return int(-math.log1p(-(fp_rate ** (1 / PROBES))) * (1 << size_log2) / PROBES)


def size_log2_for(keys: int, fp_rate: float) -> int:
    """Return the log2 of the smallest filter size that fits this many keys, or SIZE_LOG2_MAX if none fits them."""
    for size_log2 in range(SIZE_LOG2_MIN, SIZE_LOG2_MAX):
        if capacity(size_log2, fp_rate) >= keys:
            return size_log2
    return SIZE_LOG2_MAX


@dataclass(slots=True)
class Bloom:
    """The Bloom filter of the keys that one member holds. Only `apply` changes it.

    `keys` is the number of keys that the member says it holds. `tombstones` are the keys that the member has withdrawn
    since it last built a whole new filter. A Bloom filter cannot clear the bits of a key, so the index checks the
    tombstones separately.
    """

    size_log2: int
    bits: bytearray
    keys: int = 0
    tombstones: set[int] = field(default_factory=set)
    bits_set: int = field(init=False)

    def __post_init__(self) -> None:
        if not SIZE_LOG2_MIN <= self.size_log2 <= SIZE_LOG2_MAX or len(self.bits) != 1 << (self.size_log2 - 3):
            raise ValueError(f"invalid filter: 2^{self.size_log2} bits in {len(self.bits)} bytes")
        self.bits_set = int.from_bytes(self.bits, "little").bit_count()

    @classmethod
    def of(cls, keys: Iterable[int], size_log2: int) -> Bloom:
        """Return a new filter of 2^size_log2 bits that contains these keys."""
        bloom = cls(size_log2, bytearray(1 << (size_log2 - 3)))
        bloom.apply(keys, ())
        return bloom

    def apply(self, added: Iterable[int], withdrawn: Iterable[int]) -> list[int]:
        """Withdraw and then add keys, and return the positions of the bits that were not set before."""
        for key in withdrawn:
            self.tombstones.add(key)
            self.keys -= 1
        mask = (1 << self.size_log2) - 1
        bits = self.bits
        tombstones = self.tombstones
        new: list[int] = []
        for key in added:
            self.keys += 1
            if tombstones:
                tombstones.discard(key)
            for probe in probes(key):
                position = probe & mask
                byte = bits[position >> 3]
                bit = 1 << (position & 7)
                if not byte & bit:
                    bits[position >> 3] = byte | bit
                    new.append(position)
        self.bits_set += len(new)
        self.keys = max(self.keys, 0)
        return new

    @property
    def claims_everything(self) -> bool:
        """Whether the filter is too full to be useful, or has more bits set than its number of keys can explain."""
        fill = self.bits_set / (1 << self.size_log2)
        return fill > FILL_MAX or self.bits_set > PROBES * (self.keys + len(self.tombstones))
