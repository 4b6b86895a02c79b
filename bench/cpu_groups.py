"""Cgroups that divide and limit CPU time, as those of a kubelet do. Only the benchmark's own processes enter them."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.needs import Missing

SHARES_PER_CORE = 1024
"""The weight of a cgroup that requests one core. It is also the default weight, which is 100 with cgroup v2."""

_ROOT = Path("/sys/fs/cgroup")
_SHARES_MIN = 2
_PERIOD_MICROSECONDS = 100_000


@dataclass(frozen=True)
class CpuGroup:
    """One cgroup, of version 1 or 2."""

    folder: Path
    is_v2: bool

    def request(self, cores: float) -> None:
        """Set the weight that a CPU request gives. It matters only while other cgroups want the CPU too."""
        if self.is_v2:
            (self.folder / "cpu.weight").write_text(str(max(1, round(cores * 100))))
        else:
            (self.folder / "cpu.shares").write_text(str(max(_SHARES_MIN, round(cores * SHARES_PER_CORE))))

    def limit(self, cores: float) -> None:
        """Set the quota that a CPU limit gives, for all processes of this cgroup together."""
        quota = round(cores * _PERIOD_MICROSECONDS)
        (self.folder / ("cpu.max" if self.is_v2 else "cpu.cfs_quota_us")).write_text(str(quota))

    def add(self, pid: int) -> None:
        """Move a process and its descendants into this cgroup."""
        with suppress(ProcessLookupError, FileNotFoundError):  # It has just ended.
            (self.folder / "cgroup.procs").write_text(str(pid))
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                for child in children.read_text().split():
                    self.add(int(child))


@contextmanager
def cpu_group(parent: CpuGroup | None = None) -> Iterator[CpuGroup]:
    """Create a cgroup for this block. Afterwards, its processes return to the cgroup of this process.

    Raises Missing if this machine cannot create one.
    """
    own = _own_group()
    try:
        folder = Path(tempfile.mkdtemp(prefix="peerd-bench-", dir=_folder_for_children(parent, own)))
    except OSError as error:
        raise Missing(f"dividing CPU time needs root and writable cgroups: {error}") from error
    try:
        if not (folder / ("cpu.weight" if own.is_v2 else "cpu.shares")).exists():
            raise Missing(f"dividing CPU time needs the cpu controller, which is not enabled in {folder.parent}")
        yield CpuGroup(folder, own.is_v2)
    finally:
        for pid in (folder / "cgroup.procs").read_text().split():
            own.add(int(pid))
        folder.rmdir()


def core_count() -> int:
    """Return the number of cores on which this process may run."""
    return len(os.sched_getaffinity(0))


def _folder_for_children(parent: CpuGroup | None, own: CpuGroup) -> Path:
    """Return the folder in which to create a cgroup. With v2, a cgroup has either processes or children."""
    if parent is None:
        return own.folder.parent if own.is_v2 and own.folder != _ROOT else own.folder
    if parent.is_v2:
        (parent.folder / "cgroup.subtree_control").write_text("+cpu")
    return parent.folder


def _own_group() -> CpuGroup:
    """Return the cgroup of this process (cgroups(7), /proc/pid/cgroup)."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = {name: path.lstrip("/") for _, controllers, path in lines for name in controllers.split(",")}
    if "cpu" in paths:
        return CpuGroup(_ROOT / "cpu" / paths["cpu"], is_v2=False)
    if "" in paths:
        return CpuGroup(_ROOT / paths[""], is_v2=True)
    raise Missing("dividing CPU time needs the cpu controller of cgroups")
