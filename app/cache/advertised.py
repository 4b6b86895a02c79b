"""The keys that a node advertises to tell its peers what it can serve. They are texts, which `peerd_gossip` hashes.

Single chunks are not advertised, because the updates would flood gossip when a thousand nodes each receive 512 chunks
in ten seconds. There is one key for a complete blob, and one key for each 64 MiB range of which at least one chunk is
cached. If a peer requests another chunk of that range, the node reports that the chunk is missing, and the peer tries
its next source.

Nodes find each other's chunks by these keys, so a rolling upgrade depends on them and on the size of the range
(docs/development/design.md, Formats).
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

from app.cache.entry import Entry
from app.content.byte_range import ByteRange
from app.content.key import ContentKey, common_name

KEY_RANGE_BYTES = 64 << 20
"""How many bytes of a blob one `partial` key covers.

A node advertises the key as soon as it has one chunk of the range. With larger ranges, peers would more often request
chunks that the node lacks. With smaller ranges, there would be more keys: a blob of 10 GiB now has 160.
"""


class KeyListener(Protocol):
    """A listener that the cache notifies whenever it gains or loses content that peers can request."""

    def advertise(self, keys: Iterable[str]) -> None:
        """Announce that this node can serve these keys from now on."""

    def withdraw(self, keys: Iterable[str]) -> None:
        """Announce that this node can no longer serve these keys."""


class _NoListener:
    """Ignores all changes."""

    def advertise(self, keys: Iterable[str]) -> None:
        """Do nothing."""

    def withdraw(self, keys: Iterable[str]) -> None:
        """Do nothing."""


NO_LISTENER = _NoListener()


def whole(key: ContentKey) -> str:
    """Return the key that advertises a complete blob."""
    return key.text


def partial(key: ContentKey, offset: int) -> str:
    """Return the gossip key which says that this node has some chunks of the 64 MiB range that contains `offset`."""
    return f"{key.text}#{offset // KEY_RANGE_BYTES}"


def name(identity: str) -> str:
    """Return the gossip key which says that this node can resolve a tag or URL, or has content of a repository."""
    return f"name:{identity}"


def kept(text: str) -> str:
    """Return the gossip key which says that this node stores a blob or name permanently, for `peerd.keep`.

    `text` is the ordinary gossip key (from `whole` or `name`), which says only that the content is cached. A peer that
    looks for kept copies requires both keys, which also rules out nearly all false matches of Bloom filters. Verifying
    the blob's digest does not change the result.
    """
    return f"kept:{common_name(text)}"


def key_range_chunks(offset: int, size: int, chunk_size: int) -> range:
    """Return the indexes of the chunks that begin in one 64 MiB range of a blob: the range that contains `offset`."""
    start = offset // KEY_RANGE_BYTES * KEY_RANGE_BYTES
    number = -(-start // chunk_size)
    stop = min(start + KEY_RANGE_BYTES, size)
    return range(number, ByteRange(start, stop).chunks(chunk_size).stop)


def emptied(entry: Entry, offsets: Iterable[int]) -> Iterator[str]:
    """Yield the gossip keys to withdraw after the chunks at `offsets` were dropped from an entry.

    These are the keys of the 64 MiB ranges that have no cached chunk left.
    """
    for number in {offset // KEY_RANGE_BYTES for offset in offsets}:
        offset = number * KEY_RANGE_BYTES
        if not entry.table.has_any(key_range_chunks(offset, entry.meta.size, entry.meta.chunk_size)):
            yield partial(entry.meta.key, offset)


def is_whole(entry: Entry) -> bool:
    """Return whether to advertise an entry as complete: it has all chunks, and has matched its digest, if any."""
    return entry.whole and (entry.verified or entry.meta.digest is None)


def of(entry: Entry) -> Iterator[str]:
    """Yield the keys that advertise what this node can now serve of one entry."""
    size = entry.meta.size
    if entry.present == 0 and size:
        return
    if is_whole(entry):
        yield whole(entry.meta.key)
    starts = (index * entry.meta.chunk_size for index in entry.table.cached(range(entry.meta.chunks)))
    for number in sorted({start // KEY_RANGE_BYTES for start in starts}):
        yield partial(entry.meta.key, number * KEY_RANGE_BYTES)
