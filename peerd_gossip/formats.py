"""The names and hashes on which all members must agree, apart from the messages in `_pb/gossip.proto`.

During a rolling upgrade, members of two releases form one cluster. So these names and hashes, and the numbers and types
of the messages' fields, must work with the last release (docs/development/design.md, Formats).
"""

from hashlib import blake2b
from typing import NewType

PROTOCOL = 1
"""The version of the protocol. Members refuse each other's messages if their versions differ."""

SERVICE = "peerd.gossip.v1.Gossip"
EXCHANGE = f"/{SERVICE}/Exchange"
GREET = f"/{SERVICE}/Greet"

SERF_TAGS = {"pn": "name", "pl": "life", "pp": "peer_addr", "pg": "gossip_addr", "pz": "zone", "pv": "version"}
"""The names of Serf's tags, each with the `Member` field that it contains. The names are short, because Serf allows
only 512 bytes for all tags together."""

BUCKETS = 64
"""The number of groups (buckets) into which filters are divided, by `member id % BUCKETS`. Two members can then compare
their versions of all filters cheaply, with one checksum per bucket."""

PROBES = 7
"""The number of bit positions that each key sets in a Bloom filter."""

MemberId = NewType("MemberId", int)
"""A 64-bit number that identifies one run of a member's process (an incarnation), in messages and in the index."""

_LOW = 0xFFFFFFFF
_WORD = (1 << 64) - 1


def tls_name(name: str) -> str:
    """Return the DNS name that the certificate of the member with this name must contain."""
    return f"{name}.peerd"


def member_id(name: str, life: int) -> MemberId:
    """Return the id of one run of a member's process (an incarnation). `life` is the incarnation's number.

    The id is an 8-byte BLAKE2b hash, read as little-endian. Its input is the name, a zero byte, and `life` in decimal.
    """
    digest = blake2b(f"{name}\0{life}".encode(), digest_size=8).digest()
    return MemberId(int.from_bytes(digest, "little"))


def key_hash(text: str) -> int:
    """Return the 64-bit key under which `text` is advertised and looked up.

    The key is the 8-byte BLAKE2b hash of the text in UTF-8, read as little-endian.
    """
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")


def probes(key: int) -> tuple[int, int, int, int, int, int, int]:
    """Return seven numbers that select the key's bits in a Bloom filter of any size.

    In a filter of 2^s bits, the low s bits of each number are one position of the key.
    """
    a = key & _LOW
    b = key >> 32
    return (a, a + b, a + 2 * b + 1, a + 3 * b + 4, a + 4 * b + 10, a + 5 * b + 20, a + 6 * b + 35)


def stamp_hash(member: MemberId, epoch: int, version: int) -> int:
    """Return a 64-bit hash of a stamp: the member, epoch and version that together identify a state of a filter.

    The hash is the finaliser of SplitMix64 (Steele, Lea and Flood, 2014).
    """
    x = (member ^ (epoch << 32 | version) * 0x9E3779B97F4A7C15) & _WORD
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _WORD
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _WORD
    return x ^ (x >> 31)
