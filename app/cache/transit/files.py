"""Blocking operations on the files of a layer in transit. Call them in a thread.

They take file objects instead of descriptors, so that the descriptors stay valid while a thread uses them.
"""

import os
from collections.abc import Sequence
from contextlib import suppress

from app.cache.capacity import WRITE_RATE, min_free_for_containerd
from app.cache.hashing import read_buffers
from app.cache.layout import disk_of
from app.cache.open_file import OpenFile, Storage
from app.content.byte_range import ByteRange
from app.settings.values import Reserve

BURST_BYTES = WRITE_RATE
"""How much containerd can write in the second that peerd needs to notice a full disk, and to close deleted files.

On a small disk, the reserve is less than that. A pull could then use it up, and fail, between two measurements.
"""


def is_other_disk_short(file: OpenFile, data: OpenFile, cache_reserve: Reserve) -> bool:
    """Return whether `file` is on another file system than the cache's `data`, and that file system is too full.

    It is too full if its free space is below `cache_reserve` or `BURST_BYTES`, or so low that the kubelet may soon
    evict pods. Raises OSError.
    """
    if os.fstat(file.fileno()).st_dev == os.fstat(data.fileno()).st_dev:
        return False
    disk = disk_of(file.fileno())
    return disk.free < max(min_free_for_containerd(disk, cache_reserve), BURST_BYTES)


def sync(targets: Sequence[OpenFile]) -> None:
    """Wait until the disk has stored all that was written to `targets`.

    Errors are ignored, because a chunk that the disk has lost fails its next check.
    """
    for target in targets:
        with suppress(OSError):
            os.fdatasync(target.fileno())


def copy(sources: Sequence[tuple[Storage, ByteRange]], target: OpenFile, *, waits_for_disk: bool) -> None:
    """Copy spans of files or of memory to the same offsets in `target`, and sync `target` if `waits_for_disk` is true.

    If that fails, the spans are removed from `target` again, and OSError is raised.
    """
    try:
        for source, span in sources:
            _copy_span(source, span, target)
        if waits_for_disk:
            os.fdatasync(target.fileno())
    except (OSError, EOFError) as error:
        with suppress(OSError):
            for _, span in sources:
                target.punch(span.start, len(span))
        raise OSError(str(error)) from error


def _copy_span(source: Storage, span: ByteRange, target: OpenFile) -> None:
    target.reserve(span.start, len(span))
    position = span.start
    for data in read_buffers(source, span):
        target.write(data, position)
        position += len(data)
