"""Bloom filters, and the index that finds the members that may hold a key."""

from peerd_gossip.filters.bloom import (
    FP_RATE_MAX,
    SIZE_LOG2_MAX,
    SIZE_LOG2_MIN,
    Bloom,
    capacity,
    key_hash,
    size_log2_for,
)
from peerd_gossip.filters.index import Index

__all__ = ["FP_RATE_MAX", "SIZE_LOG2_MAX", "SIZE_LOG2_MIN", "Bloom", "Index", "capacity", "key_hash", "size_log2_for"]
