"""Finds out whether this process is *starved*: ready to run, while the kernel gives it little CPU time.

The kernel counts how long each thread has been ready to run without running (`schedstat`). That includes the time in
which a CPU limit throttles the thread, with both versions of cgroups. Only the event loop's thread is read, because
every request needs that thread, and because a node may have hundreds of other threads.

Waits alone do not show starvation. During a fast pull on an otherwise idle node, peerd's threads wait for each other
and for containerd, but they also get much CPU time. So the waits count only if they are much longer than the CPU time
that the whole process has received meanwhile.
"""

import math
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from app.concurrency.cgroups import cgroup_folders

STARVED_TIMES = 2.0
"""The process is starved if its event loop waits for at least this many times the CPU time that the process gets. One
thread cannot wait for longer than the time that passes, so a process that gets half a core is never starved."""


class CpuReading(NamedTuple):
    """Two counters, in seconds: the CPU time that the process has used, and one thread's waits for CPU time."""

    used_seconds: float
    waited_seconds: float

    def starved_seconds_since(self, earlier: CpuReading) -> float:
        """Return for how long the process was starved between the two readings, which must be of the same thread."""
        used = self.used_seconds - earlier.used_seconds
        waited = self.waited_seconds - earlier.waited_seconds
        return waited if waited >= STARVED_TIMES * used else 0.0


def read_cpu(schedstat: Path = Path("/proc/thread-self/schedstat")) -> CpuReading | None:
    """Return the counters of this process and the calling thread, or None if the kernel does not count waits."""
    try:
        _ran, waited_nanoseconds, *_ = schedstat.read_bytes().split()
        return CpuReading(time.process_time(), int(waited_nanoseconds) / 1e9)
    except OSError, ValueError:
        return None


def limit_cores(root: Path = Path("/")) -> float:
    """Return the lowest cgroup CPU limit of this process, in cores, or infinity if there is none.

    `root` is the folder that contains `proc` and `sys`.
    """
    limits = [math.inf]
    for folder in cgroup_folders("cpu", root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            # Without a limit, the quota is "max" in version 2, and -1 in version 1.
            with suppress(OSError, ValueError):
                quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
                if quota > 0:
                    limits.append(quota / period)
    return min(limits)
