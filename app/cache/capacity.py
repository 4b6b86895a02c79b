"""Decides how much of its file system the cache may use. It does no I/O.

The cache may use all free space above `--cache-min-free`, and evicts content when other programs need that space. The
option's default is the kubelet's threshold for evicting pods, 15 %, plus a margin for what other programs write between
two measurements.

The quota (`--cache-size`) covers the whole folder, so content may use only the part that documents do not use.
Documents are small files: the stored resolutions of tags and URLs, the facts about access and the access traces.
"""

from dataclasses import dataclass

from app.settings.values import Reserve

NO_RESERVE = Reserve()

CONTAINERD_RESERVE_MIN = Reserve(percent=16)
"""The least free space to leave on containerd's disk: the kubelet's default eviction threshold plus a margin.

This minimum applies even if `--cache-min-free` is lower, which is reasonable when the cache has a separate disk.
"""

CHUNKS_MIN = 16
"""How many chunks the cache may hold for running transfers even if the disk cannot spare the space.

Without this minimum, chunks would be evicted before they are hashed, and before other nodes have fetched them. If peerd
runs as root, these chunks can use the file system's reserved blocks even on a full disk.
"""

MARGIN = 0.01
"""The share of the disk by which `--cache-min-free` should exceed the free space at which the kubelet evicts pods."""

WRITE_RATE = 1 << 30
"""The assumed top speed of other programs' writes, in bytes per second. It decides how often the disk is measured."""

WATCH_SECONDS_MIN, WATCH_SECONDS_MAX = 0.05, 1.0

INODES_PER_ENTRY = 4
"""The usual number of inodes of an entry: one each for its folder, `meta.json`, `chunks` and `data`.

The optional file `order` is not counted.
"""

DISK_BLOCK_BYTES = 4 << 10

ENTRY_BYTES = 4 * DISK_BLOCK_BYTES
"""The disk space that an entry takes besides its chunks.

The entry's folder and its files `meta.json` and `chunks` take one block each. The inodes and the unused end of the last
data block take about one more block. The optional file `order` is counted separately (`Entry.trace_blocks`).
"""

ENTRIES_UNCOUNTED = 64
"""The number of cache entries whose overhead (`ENTRY_BYTES` each) is not charged to the quota.

Without this exemption, the overhead would use up a small quota.
"""

ENTRIES_MAX = 100_000
"""Above this many evictable entries, the least recently read are deleted, even if the quota has room.

Without this limit, very many small entries could exhaust the node's memory and make its start slow.
"""

ENTRIES_RETAINED = 256
"""The number of cache entries that are left in place when entries are evicted to free inodes.

On a disk with few inodes, fewer entries are left: only as many as fit into 1 % of the inodes.
"""

HEADROOM_BYTES = 16 << 20
"""The bytes of the quota that are set aside for files that are not counted individually.

These are the cache's own folders, the empty files that record denied credentials, `labels.json`, `totals.json`,
`pulls.json`, `pulls.log`, the overhead of `ENTRIES_UNCOUNTED` entries, and evicted entries that are not deleted yet.
"""

CONTENT_BYTES_MIN = 64 << 20
"""The minimum number of bytes of the quota that content may use, however much space metadata and headroom take.

Without this minimum, a small cache could have no room for content. If the quota is smaller, content may use all of it.
"""

TABLE_SHARE = 0.05
"""The share of the cache quota that each kind of metadata file, such as stored tags or facts about access, may take.

Above that share, the oldest files of the kind are deleted, so that they do not crowd out content. The five kinds
together may take 25 % of the quota, so the content listed in `peerd.keep` is limited to 75 %.
"""


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The size and free space of a file system, in bytes and in inodes.

    `free` excludes the space that only root may use, as the kubelet does. `inodes` is 0 if the file system has no limit
    on inodes.
    """

    size: int
    free: int
    inodes: int = 0
    free_inodes: int = 0


@dataclass(frozen=True, slots=True)
class DiskCapacity:
    """How much of a `disk` the cache may use, regardless of its quota.

    Attributes:
        min_free: the bytes that the cache leaves free.
        spare: the bytes that the cache may take in total. Negative if other programs alone leave less than `min_free`.
    """

    disk: DiskSpace
    min_free: int
    spare: int

    @property
    def is_above_threshold(self) -> bool:
        """Whether, with an empty cache, the disk would have enough free space that the kubelet evicts no pods.

        The kubelet is assumed to evict pods when fewer than `min_free - MARGIN * disk.size` bytes are free.
        """
        return self.spare > -MARGIN * self.disk.size

    @property
    def watch_seconds(self) -> float:
        """The seconds until the disk should be measured again. The less space is free, the shorter the time.

        The aim is to measure before other programs, writing at `WRITE_RATE`, can fill the disk to the kubelet's
        threshold for evicting pods.
        """
        headroom = max(0, self.disk.free - self.min_free) + MARGIN * self.disk.size
        return min(WATCH_SECONDS_MAX, max(WATCH_SECONDS_MIN, headroom / WRITE_RATE))


def capacity_on(disk: DiskSpace, reserve: Reserve, *, used: int) -> DiskCapacity:
    """Return how much of `disk` a cache may use, given that it takes `used` bytes there now.

    The cache may grow, or must shrink, until the disk has just `reserve` free. The result errs on the low side while
    the disk holds bytes that `used` does not include: those of running fetches, and evicted bytes that are not freed
    yet.
    """
    min_free = reserve.bytes_of(disk.size)
    return DiskCapacity(disk, min_free, disk.free + used - min_free)


def min_free_for_containerd(disk: DiskSpace, cache_reserve: Reserve) -> int:
    """Return how many bytes peerd must leave free on containerd's disk.

    This applies when peerd uses space on that disk which the kubelet cannot reclaim by removing images.
    """
    return max(cache_reserve.bytes_of(disk.size), CONTAINERD_RESERVE_MIN.bytes_of(disk.size))


def blocks_of(size: int) -> int:
    """Return how many disk blocks of the quota a document of `size` bytes takes."""
    return max(1, -(-size // DISK_BLOCK_BYTES))


def content_quota(quota: int, document_blocks: int) -> int:
    """Return the bytes of the quota that are left for entries, after the documents and the headroom."""
    return max(min(quota, CONTENT_BYTES_MIN), quota - HEADROOM_BYTES - document_blocks * DISK_BLOCK_BYTES)


def table_blocks(quota: int) -> int:
    """Return how many disk blocks each kind of metadata, such as stored tags or facts about access, may take."""
    return int(max(quota, CONTENT_BYTES_MIN) * TABLE_SHARE) // DISK_BLOCK_BYTES


def overhead_of(entries: int) -> int:
    """Return the bytes of the quota that this many entries take besides their chunks."""
    return max(0, entries - ENTRIES_UNCOUNTED) * ENTRY_BYTES


def surplus_entries(disk: DiskSpace, reserve: Reserve, entries: int) -> int:
    """Return how many of the cache's entries must be evicted to free inodes.

    The share of inodes to leave free is half the share of bytes that `reserve` leaves free: 8 % for a reserve of 16 %.
    Half is enough, because the kubelet's eviction threshold for inodes is only 5 %.
    """
    missing = disk.inodes * reserve.bytes_of(disk.size) // (2 * disk.size) - disk.free_inodes
    retained = min(ENTRIES_RETAINED, disk.inodes // (100 * INODES_PER_ENTRY))
    return max(0, min(-(-missing // INODES_PER_ENTRY), entries - retained))
