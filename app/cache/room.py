"""Decides how much of its file system the cache may use. It does no I/O.

The cache leaves `--cache-min-free` free. If other programs leave it less than that, it still needs some room, because
nodes pass chunks to each other through their caches. So it borrows a little from the reserve while it is in use.
"""

from dataclasses import dataclass

from app.settings.values import Reserve

NO_RESERVE = Reserve()

LOAN_BYTES_MAX = 256 << 20
"""How much is borrowed at most: a few seconds of a download, for nodes that start it a little later."""

KUBELET_THRESHOLDS = (0.15, 0.10)
"""Free shares below which the kubelet deletes images and evicts pods, by default. A loan crosses neither."""

CHUNKS_MIN = 16
"""Room that is assumed on any disk, even a full one, where root may still write. Otherwise, chunks would be evicted
unhashed."""

INODES_PER_ENTRY = 4
"""Its folder and three files."""

ENTRIES_KEPT = 256
"""How many entries stay however few inodes are free, unless they would take more than a hundredth of all inodes."""


@dataclass(frozen=True, slots=True)
class Disk:
    """Size and free space of a file system, counted as the kubelet does: without what only root may use.

    `inodes` is 0 if their number is not limited.
    """

    capacity: int
    free: int
    inodes: int = 0
    free_inodes: int = 0


@dataclass(frozen=True, slots=True)
class Room:
    """The room for a cache on a disk, in bytes, whatever its quota.

    Attributes:
        min_free: the reserve.
        spare: what the cache can have without touching the reserve; negative if other programs have touched it.
        in_use: what it may have while it is in use, including the loan.
    """

    min_free: int
    spare: int
    in_use: int


def room_on(disk: Disk, reserve: Reserve, *, used: int, chunk_size: int) -> Room:
    """The room for a cache that has `used` bytes on this disk now."""
    min_free, left = reserve.bytes_of(disk.capacity), disk.free + used
    thresholds = (int(share * disk.capacity) for share in KUBELET_THRESHOLDS)
    next_threshold = max((threshold for threshold in thresholds if threshold <= left), default=0)
    loan = min(LOAN_BYTES_MAX, (left - next_threshold) // 2)
    return Room(min_free, left - min_free, max(left - min_free, loan, CHUNKS_MIN * chunk_size))


def surplus_entries(disk: Disk, reserve: Reserve, entries: int) -> int:
    """How many of the cache's entries must go to free inodes.

    The share of inodes that stays free is half that of the bytes, because the kubelet's threshold for them is 5 %.
    """
    missing = disk.inodes * reserve.bytes_of(disk.capacity) // (2 * disk.capacity) - disk.free_inodes
    kept = min(ENTRIES_KEPT, disk.inodes // (100 * INODES_PER_ENTRY))
    return max(0, min(-(-missing // INODES_PER_ENTRY), entries - kept))
