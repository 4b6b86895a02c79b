"""The protocol between nodes on the peer listener: paths, headers and documents.

Nodes share chunks during a rolling upgrade, so the requests for chunks must also work with the last release
(docs/development/design.md, Formats).

    GET  /contents/<key>         With `Range: bytes=a-b`: a chunk that the node has, or a block of a chunk.
    POST /contents/<key>/lease   The same request to the chunk's owner, which may grant a lease instead. In the JSON
                                 body, `without` lists the nodes that have failed for the asking node. If the range is
                                 only a block, `chunk` is the offset of its chunk. `until` also asks for the leases of
                                 the following chunks, up to that offset.
    GET  /contents/<key>/stat    JSON: the size in bytes, and the media type.
    GET  /contents/<key>/order   JSON: the blob's fragments in the order in which clients read them (`access_traces`).
    POST /contents/<key>/parts   For a JSON list of fragments: one checksum for all of them, and then their bytes.
    GET  /names/<identity>       JSON: the remembered resolution of a tag or URL.

A request for the key `<digest>@<host>` is also served from the verified copy of that digest. With the query `unproven`,
that happens only if the copy came from that host, or is public, because any host can claim any digest.

A blob's failover lease (`policy.failover`) is the lease for the first byte of the key `detour:<its common name>`.
`app.peer_rpc` has the requests that are not about chunks.

A response with a chunk has status 206. These headers apply:

    X-MS-Peerd-Checksum     The chunk's checksum (`app.cache.hashing`) in hexadecimal. For several chunks, it lists all
                            of their checksums, separated by commas.
    X-MS-Peerd-Run          In a request: an offset after the chunk, up to which the node may add further chunks.
    X-MS-Peerd-Wait         In a request: a client waits, and the node may hold the request for this many milliseconds
                            while it receives the chunk. In a response: for how many milliseconds it did so.
    X-MS-Peerd-FromMemory   `true` if a block has not been on any disk since upstream sent it. The asking node may then
                            complete a chunk with the block.

The other responses are:

    404   The node does not have the chunk.
    503   The node has the chunk but is busy. `X-MS-Peerd-Alternates` names nodes that have recently received it. The
          node hashes a blob of containerd once before it sends the first chunk. Meanwhile, `X-MS-Peerd-Received` is
          the number of hashed bytes.
    202   The node is fetching the chunk; ask again. `X-MS-Peerd-Received` shows its progress. The number grows with
          the bytes of the blob that the node receives, and also while the node waits for a bandwidth limit.
    409   From an owner: the asking node has the lease for the next step, which is the next owner or upstream. An
          alternate, if given, has a lease in another zone and must be asked before upstream. `X-MS-Peerd-Run` is the
          offset up to which the asking node has the following leases too.
    423   From an owner: another node has the lease. That node is named as the alternate.

If the node has any chunks of the blob, these responses normally list them in `X-MS-Peerd-Chunks` (see `write_bits`). A
request for a whole chunk normally has that header too, so that the first node that pulls a blob learns of the others.

A request for a chunk never makes a node ask another node. Clients of this listener have presented a certificate of the
cluster, or else all listeners are on loopback (`--insecure-peers`).
"""

import base64
import zlib
from collections.abc import AsyncIterator
from functools import lru_cache
from urllib.parse import quote

from pydantic import BaseModel, ConfigDict, NonNegativeInt

from app.cache.layout import CHECKSUM_SIZE, CHUNKS_MAX
from app.content.key import ContentKey
from app.content.names import Name

CONTENTS_PREFIX = "/contents/"
NAME_ROUTE = "/names/{identity}"
LEASE, STAT, ORDER, FRAGMENTS = "lease", "stat", "order", "parts"
"""The last segments of the paths `/contents/<key>/…`. They request a chunk's lease, a blob's size and media type, the
order in which a blob was read, and fragments (small ranges) of a blob."""

UNPROVEN = "unproven"

CERTIFICATE_SUFFIX = ".peerd"
"""The suffix after a node's name in its certificate."""

FROM_PEER_HEADER = "X-MS-Peerd-RequestFromPeer"
NODE_HEADER = "X-MS-Peerd-Node"
CHUNKS_HEADER = "X-MS-Peerd-Chunks"
ALTERNATES_HEADER = "X-MS-Peerd-Alternates"
RECEIVED_HEADER = "X-MS-Peerd-Received"
CHECKSUM_HEADER = "X-MS-Peerd-Checksum"
RUN_HEADER = "X-MS-Peerd-Run"
WAIT_HEADER = "X-MS-Peerd-Wait"
FROM_MEMORY_HEADER = "X-MS-Peerd-FromMemory"

LIMITED_BYTES_PER_S = 40 << 10
"""While a node waits for a bandwidth limit, it increases the count in RECEIVED_HEADER at this rate, although no bytes
arrive. Otherwise peers would consider it stalled, and would hand the download to another node, which would have to wait
for the same limit."""

WAIT_SECONDS_MAX = 1.0
"""A node that is still receiving a requested chunk delays its response by at most this many seconds. After a longer
silence, the asking node would consider it frozen."""

CHUNK_SIZE_MAX = 64 << 20
"""Maximum size of a requested range in bytes."""

DOCUMENT_SIZE_MAX = 64 << 10

FIELD_CHUNKS_MAX = 32_768
"""The maximum number of chunks in a transmitted bit field, which keeps its header small. For a larger blob, the bit
field covers only the chunks around the requested chunk."""

PLAIN_BYTES_MAX = 256
"""Bit fields of up to this many bytes are sent uncompressed, because setting up zlib takes a hundred times as long as
encoding such a bit field in base64."""

_DEFLATED = "zlib:"


class Document(BaseModel):
    """JSON from another node. Unknown fields are ignored, and errors quote no values, which may be signed URLs."""

    model_config = ConfigDict(strict=True, hide_input_in_errors=True)

    def to_json(self) -> bytes:
        """Return the document as the JSON body of a request or response."""
        return self.model_dump_json().encode()


class BlobStat(Document):
    """The size in bytes and the media type of a blob, as a peer reports them."""

    size: NonNegativeInt
    media_type: str | None = None


class LeaseRequest(Document):
    """The body of a request that asks a chunk's owner for the chunk or for its lease.

    Attributes:
        without: the names of nodes that have failed, to which the owner must not refer the asking node.
        chunk: if only a block (a small part of a chunk) is requested, the byte offset of its chunk.
        until: if set, the leases of the following chunks are requested too, up to this byte offset.
    """

    without: list[str]
    chunk: int | None = None
    until: int | None = None


async def read_body(pieces: AsyncIterator[bytes], size_max: int = DOCUMENT_SIZE_MAX) -> bytes:
    """Return the body of a request. Raises ValueError if it is longer than `size_max` bytes."""
    body = bytearray()
    async for data in pieces:
        body += data
        if len(body) > size_max:
            raise ValueError(f"the request body exceeds {size_max} bytes")
    return bytes(body)


def hold_seconds(response_seconds: float) -> float:
    """Return how long a peer that is still receiving a chunk may delay its response, given the response timeout."""
    return min(response_seconds / 2, WAIT_SECONDS_MAX)


@lru_cache(maxsize=64)  # Each request for a chunk needs it.
def content_path(key: ContentKey, what: str = "", *, is_unproven: bool = False) -> str:
    """Return the request target for a blob's chunks, or for the path that has `what` after the blob's key."""
    path = f"{CONTENTS_PREFIX}{quote(key.text, safe=':@')}{what and '/'}{what}"
    return f"{path}?{UNPROVEN}" if is_unproven else path


def content_route(what: str) -> str:
    """Return the router's pattern for the path that has `what` after a blob's key."""
    return f"{CONTENTS_PREFIX}{{key}}/{what}"


def name_path(name: Name) -> str:
    """Return the path for the resolution of a name."""
    return NAME_ROUTE.format(identity=name.identity)


def parse_checksums(header: str | None) -> list[bytes]:
    """Decode the checksums in `CHECKSUM_HEADER`. Returns an empty list if it is missing or any checksum is invalid."""
    try:
        checksums = [bytes.fromhex(text) for text in (header or "").split(",")]
    except ValueError:
        return []
    return checksums if all(len(checksum) == CHECKSUM_SIZE for checksum in checksums) else []


def parse_count(header: str | None) -> int | None:
    """Decode a header with a number; returns None if it is missing or invalid."""
    return int(header) if header is not None and header.isdecimal() and len(header) < 20 else None


def write_bits(bits: int, count: int, position: int) -> str:
    """Encode the bit field of a blob with `count` chunks for a header.

    The format is `<first chunk>:<base64 of little-endian bytes>`, or `<first chunk>:zlib:<base64>` if the field is
    long. If the blob has more than FIELD_CHUNKS_MAX chunks, only the chunks around the chunk number `position` are
    included.
    """
    first = 0 if count <= FIELD_CHUNKS_MAX else max(0, min(position - FIELD_CHUNKS_MAX // 2, count - FIELD_CHUNKS_MAX))
    length = min(count - first, FIELD_CHUNKS_MAX)
    raw = (bits >> first & ((1 << length) - 1)).to_bytes(-(-length // 8), "little")
    if len(raw) <= PLAIN_BYTES_MAX:
        return f"{first}:{base64.b64encode(raw).decode()}"
    return f"{first}:{_DEFLATED}{base64.b64encode(zlib.compress(raw, 1)).decode()}"


def read_bits(text: str) -> int:
    """Decode a bit field; raises ValueError if it is invalid or has too many chunks."""
    first_text, colon, encoded = text.partition(":")
    if not colon or not first_text.isdecimal() or len(first_text) > 9 or int(first_text) >= CHUNKS_MAX:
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
    """Decompress a bit field. The output stops one byte beyond the size limit, so the caller can detect an excess.

    Raises ValueError if the data is truncated, and zlib.error if it is corrupt.
    """
    unpacker = zlib.decompressobj()
    raw = unpacker.decompress(packed, FIELD_CHUNKS_MAX // 8 + 1)
    if len(raw) <= FIELD_CHUNKS_MAX // 8 and not unpacker.eof:
        raise ValueError("a truncated bit field")
    return raw
