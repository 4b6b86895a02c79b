"""A search in a single filter, with which the tests compare the index."""

from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.formats import probes


def may_hold(bloom: Bloom, key: int) -> bool:
    """False: the member does not hold the key. True: it holds the key, or this is a false positive."""
    mask = (1 << bloom.size_log2) - 1
    return key not in bloom.tombstones and all(
        bloom.bits[(probe & mask) >> 3] & (1 << (probe & 7)) for probe in probes(key)
    )
