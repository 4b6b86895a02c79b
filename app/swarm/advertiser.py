"""Tells gossip which content this node has, so that peers find it in this node's Bloom filter."""

from collections.abc import Callable, Iterable

from peerd_gossip import Gossip, key_hash


class Advertiser:
    """Combines the keys of several stores (cache, names, containerd) into this node's advertisements.

    A key is advertised when the first store gains it, and withdrawn when the last store loses it.
    """

    def __init__(self) -> None:
        self.gossip: Gossip | None = None
        self.stores: list[set[int]] = []

    def store_keys(self) -> StoreKeys:
        """Register a new store, and return the object through which it adds and removes its keys."""
        self.stores.append(set())
        return StoreKeys(self, self.stores[-1])

    def connect(self, gossip: Gossip) -> None:
        """Start to advertise changes to gossip, beginning with all current keys."""
        self.gossip = gossip
        gossip.advertise(set().union(*self.stores))


class StoreKeys:
    """The keys that one store advertises. As in a set, adding or removing a key twice has no further effect."""

    def __init__(self, advertiser: Advertiser, keys: set[int]) -> None:
        self._advertiser = advertiser
        self._keys = keys
        self._on_change: Callable[[Iterable[str]], None] = lambda _keys: None

    def follow(self, on_change: Callable[[Iterable[str]], None]) -> None:
        """Call `on_change` with the keys that this store gains or loses from now on."""
        self._on_change = on_change

    def advertise(self, keys: Iterable[str]) -> None:
        """Add `keys` to this store, and advertise those that no store had before."""
        hashes = {hashed: key for key in keys if (hashed := key_hash(key)) not in self._keys}
        if not hashes:  # True for most chunks, because all chunks in a range of 64 MiB have the same key.
            return
        new = set(hashes).difference(*self._advertiser.stores)
        self._keys.update(hashes)
        self._on_change(hashes.values())
        if new and self._advertiser.gossip is not None:
            self._advertiser.gossip.advertise(new)

    def withdraw(self, keys: Iterable[str]) -> None:
        """Remove `keys` from this store, and withdraw those that no other store has."""
        hashes = {hashed: key for key in keys if (hashed := key_hash(key)) in self._keys}
        self._keys.difference_update(hashes)
        self._on_change(hashes.values())
        lost = set(hashes).difference(*self._advertiser.stores)
        if lost and self._advertiser.gossip is not None:
            self._advertiser.gossip.withdraw(lost)
