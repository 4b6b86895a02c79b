"""The memory for chunks that containerd has not stored yet.

A file on disk would not do: XFS, and ext4 in most kernels, write the dirty pages of a range before they punch a hole.
"""

import os
from contextlib import suppress
from pathlib import Path

WINDOW_BYTES_MAX = 256 << 20
"""Enough for one run on each of a node's connections to a registry."""

LIMIT_SHARE, MACHINE_SHARE = 0.25, 0.05
"""The window's share of the node's memory limit, and of the machine's memory. The kernel cannot reclaim it."""


def window_bytes(root: Path = Path("/")) -> int:
    """The size of the window for this process. `root` has the folders `proc` and `sys`. Blocks."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = [LIMIT_SHARE * limit for limit in _memory_limits(root)]
    return int(min(WINDOW_BYTES_MAX, MACHINE_SHARE * machine, *limits))


def _memory_limits(root: Path) -> list[int]:
    """Those of the process's cgroup and its ancestors (cgroups(7)). A container may see only its own, at the top."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    limits = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            with suppress(OSError, ValueError):  # No limit is "max".
                limits.append(int((root / "sys/fs/cgroup" / controllers / folder / name).read_text()))
    return limits
