"""Bloom filters, and the index that finds the members that may hold a key."""

from peerd_gossip.filters.bloom import Bloom, key_hash
from peerd_gossip.filters.index import Index

__all__ = ["Bloom", "Index", "key_hash"]
