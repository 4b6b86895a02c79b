"""Decides how many chunks one range request has, and how far prefetching may be ahead of a client.

Nodes that fetch the same blob exchange it in *shards* of consecutive chunks. The shards follow from the size of the
blob, so all nodes agree on them without communication.
"""

SHARDS, SHARD_BYTES_MAX = 64, 16 << 20
"""Nodes exchange a blob in shards, which are groups of consecutive chunks. SHARDS is the minimum number of shards in a
blob that has enough chunks: with fewer, nodes would have too little to exchange. SHARD_BYTES_MAX is the maximum size of
a shard."""

FETCHES, RANGE_CHUNKS_MIN, RANGE_BYTES_MAX = 16, 4, 32 << 20
"""How a blob is divided into range requests if no other node fetches it.

FETCHES is the approximate number of requests: enough to use all connections, and few enough for a registry's rate
limit. RANGE_CHUNKS_MIN is the minimum length of a range in chunks, and RANGE_BYTES_MAX the maximum in bytes. Longer
ranges would slow down a client that reads in order, because each range arrives at the speed of one connection.
"""

SMALL_CHUNKS = 8
"""A blob of up to this many chunks is fetched with one request, if no other node fetches it. Most layers are that
small, and clients already use several connections by fetching several layers at once."""

PULLED_RANGE_BYTES_MAX = 16 << 20
"""The longest range request for a layer that containerd is pulling. Chunks wait in a memory buffer until containerd has
stored them (`app.cache.transit`), and the ranges of all connections together should fit into that buffer."""

NEARBY_CHUNKS = 8
"""The minimum length of a range in chunks, if a peer in this zone has the whole blob and no other node fetches it.
Unlike a registry, a peer does not limit each connection, so shorter ranges would only cost CPU time on both nodes."""

STORED_BYTES_PER_S = 256 << 20
"""A high estimate of how fast containerd stores one layer."""

LEAD_SHARE, LEAD_CHUNKS_MIN = 0.25, 16
"""Limits for the chunks that are prefetched but not read yet. Together they may take `LEAD_SHARE * node memory`, but
each file may always have LEAD_CHUNKS_MIN such chunks. With more, the kernel would drop some from the page cache,
and they would have to be read back from a disk that is busy writing."""

SIGNED_FETCHES = 8
"""The approximate number of range requests for a file at a signed URL. The number is small so that all requests can
begin at once, before the signature expires. It applies only if no other node fetches the file and no bandwidth limit is
set."""

CHOICE_BYTES_MIN = 64 << 20
"""The minimum size in bytes of the region from which a node chooses the next chunk of a layer to prefetch. The region
must be large, so that nodes that pull the same layer choose different chunks and can exchange them."""


def shard_of(chunk: int, size: int, chunk_size: int) -> range:
    """Return the chunks of the shard that contains `chunk`, in a blob of `size` bytes.

    A shard is a group of consecutive chunks for which one node decides who downloads them from upstream.
    """
    length = 1 << (max(1, min(size // SHARDS, SHARD_BYTES_MAX) // chunk_size).bit_length() - 1)
    first = chunk - chunk % length
    return range(first, first + length)


def prefetch_choices(size: int, chunk_size: int, *, others: int, postponed: int) -> int:
    """Return the number of chunks in the region from which a node chooses the next chunk of a layer to prefetch.

    The region applies while containerd stores the layer. It begins at the next missing chunk of the latest read.
    A small region suits containerd, which takes the chunks in order: later chunks must wait in memory or be written to
    disk twice. A large region lets nodes choose different chunks, which they can then exchange.

    Args:
        size: the size of the layer in bytes.
        chunk_size: the size of a chunk in bytes.
        others: how many other nodes fetch the layer. The region grows with this number.
        postponed: how many fetches in a row were postponed because peers were busy. Each doubles the region.
    """
    shards = 2 * (others + 1) ** 2
    return max(shards * len(shard_of(0, size, chunk_size)), CHOICE_BYTES_MIN // chunk_size) << min(postponed, 10)


def lead(memory_chunks: int, share: float) -> int:
    """Return how many chunks prefetching may be ahead of a client.

    `memory_chunks` is the node's memory, measured in chunks. Files that are prefetched at the same time divide that
    memory in proportion to their sizes, and `share` is this file's fraction, from 0 to 1.
    """
    return max(LEAD_CHUNKS_MIN, int(LEAD_SHARE * memory_chunks * share))


def nearby_lead(fetch_seconds: float, chunk_size: int) -> int:
    """Return how many chunks prefetching may be ahead of containerd, if a peer in this zone has the whole layer.

    The lead lasts for as long as a range fetch takes, so that containerd need not wait. A longer lead would only fill
    more memory, and new memory costs much CPU time.
    """
    return max(NEARBY_CHUNKS, int(fetch_seconds * STORED_BYTES_PER_S) // chunk_size)


def within_lead(memory_chunks: int) -> int:
    """Return the maximum number of chunks that one range request may have, given the node's memory in chunks.

    Several requests for a file run in parallel. The limit keeps them from together prefetching too far ahead of the
    client.
    """
    return max(SMALL_CHUNKS, lead(memory_chunks, 1.0) // FETCHES)


def length_if_alone(size: int, chunk_size: int, *, may_expire: bool) -> int:
    """Return the number of chunks in a range fetch, if no other node fetches the blob."""
    if may_expire:
        return max(RANGE_CHUNKS_MIN, -(-size // (SIGNED_FETCHES * chunk_size)))
    shortest = SMALL_CHUNKS if size <= SMALL_CHUNKS * chunk_size else RANGE_CHUNKS_MIN
    return max(1, min(max(shortest, -(-size // (FETCHES * chunk_size))), RANGE_BYTES_MAX // chunk_size))
