"""*Advertisements*: what nodes say about themselves, such as "I keep this image".

Gossip spreads them, so looking one up needs no request. An advertisement is stored as several keys in the node's Bloom
filter, and counts only if all of these keys match. At the filters' default rate of false positives, a match is wrong
once in 10^12 lookups, and at the highest rate once in a million.
"""

from collections.abc import Iterable
from functools import lru_cache

from app.cache.advertised import KeyListener
from peerd_gossip import Gossip, MemberState, key_hash

KEYS_PER_ADVERTISEMENT = 6
"""How many Bloom filter keys represent one advertisement. Nodes find each other's advertisements only if they use the
same number and the same `filter_keys`."""

HASHED_ADVERTISEMENTS_MAX = 4096
"""The size of the cache of advertisements' hashes. The cache saves CPU time, because the same advertisements are looked
up again and again."""

WATCHED_KEYS_MAX = 60_000
"""How many keys of looked-up advertisements a node watches for changes. That is enough for the longest keep list.

Clients can cause any number of lookups. At the limit, the node assumes a change, and so starts to watch afresh.
"""

SETTLE_SECONDS = 2.0
"""How long after its start a node waits at least, before it assumes that it knows all peers (`is_settled`)."""

ALONE_SECONDS = 15.0
"""How long after its start a node that has found no other node keeps waiting for peers and their advertisements.

This is longer than SETTLE_SECONDS, to give the node more time to join the cluster.
"""

FILTERS_SECONDS_MAX = 60.0
"""The longest time after its start that a node waits for the Bloom filters of its peers (`is_settled`).

Without a limit, one peer whose filter never arrives would keep the node waiting forever.
"""


def filter_keys(text: str) -> list[str]:
    """Return the keys that represent the advertisement `text` in a Bloom filter."""
    return [f"fact:{number}:{text}" for number in range(KEYS_PER_ADVERTISEMENT)]


class Advertisements:
    """The advertisements of all live nodes. `me` is this node's name, and `gossip` is None if it runs alone.

    Attributes:
        revision: a counter that grows when an earlier result of `nodes` may be outdated. While it stays the same, a
            caller need not repeat its lookups. Changes of other keys, such as those of the blobs that peers download,
            do not count.
    """

    def __init__(self, me: str, gossip: Gossip | None, listener: KeyListener) -> None:
        self.me = me
        self.revision = 0
        self._gossip = gossip
        self._listener = listener
        self._own: dict[str, frozenset[str]] = {}
        self._watched: set[int] = set()  # The keys that were looked up at this revision.
        if gossip is not None:
            gossip.follow_holders(self._note_change)

    def publish(self, topic: str, texts: Iterable[str]) -> None:
        """Replace this node's advertisements about `topic` with `texts`.

        An old advertisement is not withdrawn if another topic still has it.
        """
        new = frozenset(texts)
        before = self._own.pop(topic, frozenset())
        if new:
            self._own[topic] = new
        if new == before:
            return
        withdrawn = [key for text in before.difference(*self._own.values()) for key in filter_keys(text)]
        added = [key for text in new - before for key in filter_keys(text)]
        self._listener.withdraw(withdrawn)
        self._listener.advertise(added)
        self._note_change(map(key_hash, withdrawn + added))

    def nodes(self, text: str) -> frozenset[str]:
        """Return the names of the live nodes that advertise `text`, including this node if it does."""
        if len(self._watched) >= WATCHED_KEYS_MAX:
            self._note_change(None)
        keys = _hashes(text)
        self._watched.update(keys)
        own = frozenset([self.me] if any(text in texts for texts in self._own.values()) else [])
        if (gossip := self._gossip) is None:
            return own
        holders = ({member.name for member in gossip.holders(one)} for one in keys)
        first = next(holders)
        return own.union(first and first.intersection(*holders))

    def _note_change(self, keys: Iterable[int] | None) -> None:
        """Begin a new revision if any of the changed `keys` was looked up. None means that any key may have changed."""
        if keys is None or not self._watched.isdisjoint(keys):
            self._watched.clear()
            self.revision += 1

    def is_settled(self, running_seconds: float) -> bool:
        """Return whether this node knows the advertisements of its peers, or has waited long enough for them."""
        if self._gossip is None or running_seconds >= FILTERS_SECONDS_MAX:
            return True
        seen = self._gossip.statistics()
        is_alone = seen.members[MemberState.ALIVE] <= 1
        return not seen.missing and running_seconds >= (ALONE_SECONDS if is_alone else SETTLE_SECONDS)


@lru_cache(HASHED_ADVERTISEMENTS_MAX)
def _hashes(text: str) -> tuple[int, ...]:
    return tuple(map(key_hash, filter_keys(text)))
