"""Knows what this node has supplied to containerd, and so which bytes of a pull it has not. Pure."""

from typing import NamedTuple

from cachetools import LRUCache

from app.containerd.store.pulls import Pull, PulledLayer
from app.content.digest import Digest

LAYERS_MAX = 10_000
"""Far more than the pulls of one machine have in progress."""

LINGER_SECONDS = 5.0
"""A discarded layer stays until containerd collects garbage. A pull that begins meanwhile need not download it."""


class Balance(NamedTuple):
    """The bytes of the layers that a pull has stored."""

    supplied: int
    bypassed: int


class Supplies:
    """Each supplied byte pays for one pull: after an image is removed, its layers must be supplied again."""

    def __init__(self) -> None:
        self._unsettled: LRUCache[Digest, int] = LRUCache(LAYERS_MAX)
        self._settled_at: LRUCache[Digest, float] = LRUCache(LAYERS_MAX)

    def add(self, digest: Digest, count: int) -> None:
        """Record bytes of a blob that containerd got from this node."""
        self._unsettled[digest] = self._unsettled.get(digest, 0) + count

    def settle(self, pull: Pull, now: float) -> Balance:
        """Compare a completed pull with what was supplied. `now` is in seconds since the epoch."""
        supplied = bypassed = 0
        for layer in pull.layers:
            count = min(layer.size, self._unsettled.pop(layer.digest, 0))
            if layer.is_stored and not self._is_settled(layer, pull):
                supplied += count
                bypassed += layer.size - count
            if layer.is_stored or count:
                self._settled_at[layer.digest] = now
        return Balance(supplied, bypassed)

    def _is_settled(self, layer: PulledLayer, pull: Pull) -> bool:
        """Pulls that overlap download a common layer once, and the first to end accounts for it."""
        since = pull.began_at - LINGER_SECONDS if layer.is_discarded else pull.began_at
        return layer.digest in self._settled_at and self._settled_at[layer.digest] >= since
