"""Finds the memory limit of this process. The page cache of the files that it writes counts towards this limit."""

import os
from contextlib import suppress
from pathlib import Path

from app.concurrency.cgroups import cgroup_folders


def host_bytes() -> int:
    """Return the size of the host's physical memory."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def limit_bytes(root: Path = Path("/")) -> int:
    """Return the lowest cgroup memory limit of this process, or the host's memory if that is less.

    `root` is the folder that contains `proc` and `sys`. Blocks.
    """
    return min([host_bytes(), *_memory_limits(root)])


def _memory_limits(root: Path) -> list[int]:
    """Return the memory limits, in bytes, of the process's cgroup and its ancestors."""
    limits = []
    for folder in cgroup_folders("memory", root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # A cgroup without a limit has the text "max".
                limits.append(int((folder / name).read_text()))
    return limits
