"""Replicates the members' filters. No I/O: the simulations run this code. `messages` has the wire format."""

from peerd_gossip.replication.replicator import Departed, FilterLearned, FilterRefused, Replica
from peerd_gossip.replication.store import FilterStore

__all__ = ["Departed", "FilterLearned", "FilterRefused", "FilterStore", "Replica"]
