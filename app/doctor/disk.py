"""Checks whether the cache's disk is usable.

`peerd doctor` calls `check_disk`, whose finding includes the free and the used space. A running node calls
`read_only_fault`, `space_fault` and `size_fault`, whose findings have no such figures.
"""

import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from app.api.models import Cache
from app.doctor.finding import Finding, Severity, failed, ok, size_text, warning
from app.doctor.mirroring import nearest_existing
from app.settings import Settings

# With less free space, a disk that other programs also write to is practically full.
_FREE_BYTES_MIN = 1 << 30

_OTHER_FOLDER = "set --cache-dir to a directory on a local disk that peerd can write to"
_MORE_ROOM = "give the cache more disk space, or set a smaller --cache-size"
_FULL = failed("disk", "the cache disk is full", "free some space, or set a smaller --cache-size")
_NO_ROOM = warning(
    "disk",
    "other programs leave no room for the cache",
    "free some space, or lower --cache-min-free: the cache keeps only what is being transferred",
)
REFUSES_CHUNKS = failed(
    "disk",
    "writes to the cache disk fail, so peers get no new chunks from this node",
    "repair the error that the log shows",
)


def check_disk(settings: Settings, cache: Cache | None) -> Finding:
    """Check that the cache's disk is writable and has enough free space.

    `cache` is the status from the running node, or None if no node responds. Values from `cache` take precedence over
    `settings`, because the node may have other options and mounts than this command.
    """
    if cache is not None:
        folder = Path(cache.dir)
        return read_only_fault(folder) or _check_space(
            folder, cache.free_bytes, cache.used_bytes, cache.quota_bytes, cache.min_free_bytes
        )
    existing = nearest_existing(settings.cache_dir)
    if not os.access(existing, os.W_OK):
        return failed("disk", f"{existing} cannot be written to by this user", _OTHER_FOLDER)
    disk = shutil.disk_usage(existing)
    min_free = settings.cache_min_free.bytes_of(disk.total)
    return _check_space(settings.cache_dir, disk.free, 0, settings.cache_size, min_free)


def read_only_fault(folder: Path) -> Finding | None:
    """Return a finding if `folder` is on a read-only file system, and otherwise None.

    Permissions are not checked, because the node may run as another user. This blocks if the disk hangs.
    """
    with suppress(OSError):
        if os.statvfs(folder).f_flag & os.ST_RDONLY:
            return failed("disk", f"{folder} is on a read-only disk", _OTHER_FOLDER)
    return None


def space_fault(free_bytes: int, capacity_bytes: int, quota_bytes: int) -> Finding | None:
    """Return a finding if the disk is full or has no capacity left for the cache, and otherwise None.

    `capacity_bytes` is how large the cache could be before the disk's free space falls below `--cache-min-free`, and
    `quota_bytes` is `--cache-size`. The disk counts as full if its free space is below both 1 GiB and the quota.

    The finding has no figures, so that it is equal on all nodes and the cluster's report lists it once.
    """
    if free_bytes < min(_FREE_BYTES_MIN, quota_bytes):
        return _FULL
    return _NO_ROOM if capacity_bytes <= 0 else None


def size_fault(disk_bytes: int, min_free_bytes: int, quota_bytes: int) -> Finding | None:
    """Return a finding if `--cache-size` would not fit even on the empty disk, and otherwise None.

    Space that other programs use does not count, because it comes and goes, and the cache adapts to it.
    """
    if quota_bytes <= disk_bytes - min_free_bytes:
        return None
    return warning("disk", f"the disk is too small for a cache of {size_text(quota_bytes)}", _MORE_ROOM)


def _check_space(folder: Path, free_bytes: int, used_bytes: int, quota_bytes: int, min_free_bytes: int) -> Finding:
    """Check that the disk has enough space for the cache to grow to `quota_bytes` (`--cache-size`)."""
    used = f"{size_text(used_bytes)} of {size_text(quota_bytes)}"
    summary = f"{folder} has {size_text(free_bytes)} free on its disk; the cache uses {used}"
    capacity = free_bytes + used_bytes - min_free_bytes
    fault = space_fault(free_bytes, capacity, quota_bytes)
    if fault and fault.verdict is Severity.FAILED:
        return replace(fault, seen=summary)
    if capacity >= quota_bytes:
        return ok("disk", summary)
    if min_free_bytes:
        summary += f" and leaves {size_text(min_free_bytes)} free"
    if fault:
        return replace(fault, seen=summary)
    return warning("disk", f"{summary}, so it cannot grow beyond {size_text(capacity)}", _MORE_ROOM)
