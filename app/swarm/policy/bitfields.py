"""Remembers which chunks of a blob other nodes have, in *bit fields*: integers whose bit i stands for chunk i.

Requests and responses carry their sender's bit field for the blob. A node remembers the latest bit fields, and prefers
to request chunks that a peer is thus known to have. Without bit fields, nodes would have to ask at random, and would
need more requests for each chunk (docs/development/swarm.md has the simulation).
"""

import random
from collections.abc import Callable, Hashable, MutableMapping

from cachetools import FIFOCache

MEMBERS_MAX = 16
"""How many peers' bit fields are remembered for each blob, to limit memory. Remembering more did not improve the
results of the simulation."""

CONTENTS_MAX, CROWD_SECONDS = 64, 5.0
PICKS = 3
"""`choose` draws this many random chunks from those that a peer has, and picks the chunk that the fewest peers have."""

ANY_SHARE = 0.4
"""The probability that `choose` picks any wanted chunk, regardless of which nodes have it."""


class Bitfields:
    """The latest bit fields of peers, by blob and node. The oldest are dropped to limit memory."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._contents: FIFOCache[str, FIFOCache[str, int]] = FIFOCache(CONTENTS_MAX)
        self._crowds: FIFOCache[Hashable, tuple[int, float]] = FIFOCache(CONTENTS_MAX)

    def _of(self, content: str) -> MutableMapping[str, int]:
        return self._contents.get(content) or {}

    def learn(self, content: str, member: str, bits: int) -> None:
        """Store the bit field that a node has sent."""
        known = self._contents[content] = self._contents.get(content) or FIFOCache(MEMBERS_MAX)
        known.pop(member, None)  # Iteration then yields the nodes in the order of their latest bit fields.
        known[member] = bits

    def forget(self, content: str, member: str) -> None:
        """Remove a node's bit field for one blob, because the node has failed or sent false data."""
        self._of(content).pop(member, None)

    def forget_all(self, member: str) -> None:
        """Remove all bit fields of a node that has left, or has restarted and may have lost its cache."""
        for content in self._contents:
            self.forget(content, member)

    def holders(self, content: str, chunk: int) -> list[str]:
        """Return the nodes whose bit fields show that they have the chunk."""
        return [member for member, bits in self._of(content).items() if bits >> chunk & 1]

    def whole_holders(self, content: str, every: int) -> set[str]:
        """Return the nodes whose bit fields show that they have all chunks. `every` has a bit set for each chunk."""
        return {member for member, bits in self._of(content).items() if bits & every == every}

    def lacking(self, content: str, chunk: int) -> set[str]:
        """Return the nodes whose bit fields show that they lack the chunk."""
        return {member for member, bits in self._of(content).items() if not bits >> chunk & 1}

    def crowd(self, content: str, every: int, image: Hashable, now: float) -> int:
        """Return how many peers are probably downloading the blob, because they lack some of its chunks.

        `every` has a bit set for each chunk of the blob.

        If no peer has sent a bit field for this blob yet, the result is the latest count for any blob of the same
        `image`, or 0 if that count is older than CROWD_SECONDS. Without this estimate, the first node to begin a layer
        would believe that it is alone, and claim the download of the whole layer. All other nodes would then wait for
        that one node.
        """
        if not (known := self._of(content)):
            count, seen_at = self._crowds.get(image, (0, now))
            return count if now - seen_at < CROWD_SECONDS else 0
        if count := sum(1 for bits in known.values() if bits & every != every):
            self._crowds[image] = count, now
        return count

    def choose(self, content: str, wanted: int, is_occupied: Callable[[str], bool] = lambda _member: False) -> int:
        """Return the next chunk to fetch from the bit field `wanted`, which must not be 0.

        The choice is random, so that nodes download different chunks and can exchange them. There are two ways to
        choose:

        - Usually, the chunk is one that a peer is known to have. Peers for which `is_occupied` is true are ignored.
        - With the probability ANY_SHARE, any wanted chunk may be chosen. Without this case, the chunks that no node has
          yet would be fetched last, and all nodes would wait for those chunks.
        """
        if self._rng.random() >= ANY_SHARE:
            members = [bits for member, bits in self._of(content).items() if bits & wanted and not is_occupied(member)]
            if members:
                offered = self._rng.choice(members) & wanted
                picks = (random_bit(offered, self._rng) for _ in range(PICKS))
                return min(picks, key=lambda chunk: len(self.holders(content, chunk)))
        return random_bit(wanted, self._rng)


def random_bit(bits: int, rng: random.Random) -> int:
    """Return the index of a random set bit: the first set bit at or after a random position.

    The choice is not uniform, but it is fast, and random enough.
    """
    position = rng.randrange(bits.bit_length())
    if rest := bits >> position:
        return position + (rest & -rest).bit_length() - 1
    return (bits & -bits).bit_length() - 1
