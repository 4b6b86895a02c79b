"""Remembers which chunks of a blob other nodes have, with one bit per chunk.

Every response of a node contains its bit field for the blob. A node keeps the latest ones, and prefers to request chunks that one of these
nodes has. With this, thousands of nodes that start the same image take no longer than a hundred; without it, nodes would have to ask at
random (docs/swarm.md has the simulation).

Bit fields are integers: bit i is chunk i.
"""

import base64
import random
import zlib

from cachetools import FIFOCache

from app.cache import layout

MEMBERS_MAX = 16
"""How many bit fields are kept for each blob; more made no difference in the simulation."""

CONTENTS_MAX = 64
PICKS = 6
"""How many nodes' bit fields are considered when choosing the next chunk."""

ANY_SHARE = 0.4
"""Share of chunks that are chosen regardless of which nodes have them."""

FIELD_CHUNKS_MAX = 32_768
"""Maximum number of chunks in a bit field on the wire; for larger blobs, it is a window around the requested chunk."""

PLAIN_BYTES_MAX = 256
"""Bit fields up to this size are not compressed: the setup of zlib takes a hundred times as long as their base64 encoding."""

_DEFLATED = "zlib:"


class Knowledge:
    """Bit fields by blob and node; the oldest are removed."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        # The inner dictionaries are plain ones, because they are iterated for each chunk.
        self._contents: FIFOCache[str, dict[str, int]] = FIFOCache(CONTENTS_MAX)

    def _of(self, content: str) -> dict[str, int]:
        return self._contents.get(content) or {}

    def learn(self, content: str, member: str, bits: int) -> None:
        """Store the bit field that a node has sent."""
        known = self._contents[content] = self._of(content)
        known.pop(member, None)
        known[member] = bits
        if len(known) > MEMBERS_MAX:
            del known[next(iter(known))]

    def forget(self, content: str, member: str) -> None:
        """Remove a node's bit field: it failed, or sent false data."""
        self._of(content).pop(member, None)

    def forget_all(self, member: str) -> None:
        """Remove all bit fields of a node that has left, or has restarted and may have lost its cache."""
        for content in self._contents:
            self.forget(content, member)

    def has(self, content: str, member: str, chunk: int) -> bool | None:
        """Whether the node reported to have the chunk; None if there is no bit field."""
        bits = self._of(content).get(member)
        return None if bits is None else bool(bits >> chunk & 1)

    def holders(self, content: str, chunk: int) -> list[str]:
        """Return the nodes that reported to have the chunk."""
        return [member for member, bits in self._of(content).items() if bits >> chunk & 1]

    def fetching(self, content: str, every: int) -> int:
        """Return how many nodes lack any of the chunks in `every`, which means that they are probably downloading them."""
        return sum(bits & every != every for bits in self._of(content).values())

    def choose(self, content: str, wanted: int) -> int:
        """Choose the next chunk to fetch from `wanted` (not 0): usually one that a known node has, sometimes any.

        The choice is random, so that nodes download different chunks and can exchange them. Sometimes any chunk is chosen, so that chunks
        that no node has yet arrive early: the last chunk to arrive is the one for which all nodes wait in the end.
        """
        if self._rng.random() >= ANY_SHARE:
            members = list(self._of(content).values())
            for bits in self._rng.sample(members, min(PICKS, len(members))):
                if can := bits & wanted:
                    return random_bit(can, self._rng)
        return random_bit(wanted, self._rng)


def random_bit(bits: int, rng: random.Random) -> int:
    """Return one of the set bits: the first at or after a random position, otherwise the lowest. This is random enough and fast."""
    place = rng.randrange(bits.bit_length())
    if rest := bits >> place:
        return place + (rest & -rest).bit_length() - 1
    return (bits & -bits).bit_length() - 1


def write_bits(bits: int, count: int, position: int) -> str:
    """Encode a bit field of `count` chunks for a header.

    The format is `<first chunk>:<base64 of little-endian bytes>`, or `<first chunk>:zlib:<base64>` if it is long.
    """
    first = 0 if count <= FIELD_CHUNKS_MAX else max(0, min(position - FIELD_CHUNKS_MAX // 2, count - FIELD_CHUNKS_MAX))
    window = min(count - first, FIELD_CHUNKS_MAX)
    raw = (bits >> first & ((1 << window) - 1)).to_bytes(-(-window // 8), "little")
    if len(raw) <= PLAIN_BYTES_MAX:
        return f"{first}:{base64.b64encode(raw).decode()}"
    return f"{first}:{_DEFLATED}{base64.b64encode(zlib.compress(raw, 1)).decode()}"


def read_bits(text: str) -> int:
    """Decode a bit field; raises ValueError if it is invalid or has too many chunks."""
    first_text, colon, encoded = text.partition(":")
    if not colon or not first_text.isdecimal() or len(first_text) > 9 or int(first_text) >= layout.CHUNKS_MAX:
        raise ValueError("invalid bit field")
    try:
        raw = base64.b64decode(encoded.removeprefix(_DEFLATED), validate=True)
        if encoded.startswith(_DEFLATED):
            raw = _inflated(raw)
    except (zlib.error, ValueError) as error:
        raise ValueError("invalid bit field") from error
    if not raw:
        raise ValueError("a bit field without chunks")
    if len(raw) > FIELD_CHUNKS_MAX // 8:
        raise ValueError("a bit field with too many chunks")
    return int.from_bytes(raw, "little") << int(first_text)


def _inflated(packed: bytes) -> bytes:
    """Decompress at most one byte more than allowed. Raises ValueError if the data is truncated, and zlib.error."""
    unpacker = zlib.decompressobj()
    raw = unpacker.decompress(packed, FIELD_CHUNKS_MAX // 8 + 1)
    if len(raw) <= FIELD_CHUNKS_MAX // 8 and not unpacker.eof:
        raise ValueError("a truncated bit field")
    return raw
