"""Machines as in a cloud: a slow disk for containerd, pods and the cache, and a node with a memory limit.

Some machines free page cache although no memory is short. Results for which that happened count as *disturbed*: their
content was written earlier, and read more often, than the limit explains.
"""

import shlex
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench.throttled_disk import Disk, Traffic, throttled_disk
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.containerd.network import Host
from tests.containerd.releases import containerd_2
from tests.support.memory_limit import MemoryGroup, memory_group, proactively_reclaimed_pages

MIB = 1 << 20
SAMPLE_SECONDS = 0.1
HUB_PORT = 8080
HUB_URL = f"http://198.18.0.100:{HUB_PORT}"
"""A hub may run on the registry's host."""


class Result(NamedTuple):
    """Simultaneous downloads. `seconds` and `working_set` are the highest, and the bytes those of one disk."""

    seconds: float
    written_by_then: float
    written: float
    read: float
    working_set: float
    was_disturbed: bool


class Hardware(NamedTuple):
    """What each machine has, in bytes."""

    disk_size: int
    disk_bytes_per_second: int
    memory_limit: int


@dataclass(frozen=True)
class World:
    """A fleet whose first machines have these disks and cgroups. A further one has no limits."""

    fleet: Fleet
    disks: Sequence[Disk]
    groups: Sequence[MemoryGroup]

    @property
    def machines(self) -> Sequence[Machine]:
        """Those with limits."""
        return self.fleet.machines[: len(self.disks)]

    def start_over(self) -> None:
        """Remove all content from the machines with limits."""
        for machine, disk in zip(self.machines, self.disks, strict=True):
            machine.forget()
            disk.trim()
        self.fleet.wait_until_advertised()

    def measure(
        self, download: Callable[[Machine], object], settle: Callable[[Machine], object] = lambda _: None
    ) -> Result:
        """Run `download` on all machines at once, then `settle`, and wait until the disks have all that they left."""
        reclaimed = proactively_reclaimed_pages()
        before = self._traffic()
        began = time.monotonic()
        working_set = 0
        with ThreadPoolExecutor(len(self.machines)) as threads:
            running = [threads.submit(download, machine) for machine in self.machines]
            while wait(running, SAMPLE_SECONDS).not_done:
                working_set = max(working_set, *(group.working_set() for group in self.groups))
        seconds = time.monotonic() - began
        by_then = self._traffic()
        was_disturbed = proactively_reclaimed_pages() > reclaimed
        for one, machine, disk in zip(running, self.machines, self.disks, strict=True):
            one.result()
            settle(machine)
            disk.flush()
        return Result(
            seconds,
            written_by_then=by_then.written - before.written,
            written=self._traffic().written - before.written,
            read=by_then.read - before.read,
            working_set=max(working_set, *(group.working_set() for group in self.groups)),
            was_disturbed=was_disturbed,
        )

    def _traffic(self) -> Traffic:
        """The mean of the disks."""
        each = [disk.traffic() for disk in self.disks]
        return Traffic(*(sum(counts) // len(each) for counts in zip(*each, strict=True)))


@contextmanager
def new_world(
    program: str | Path, hardware: Hardware, *, count: int = 1, has_peer: bool = False, discards: bool = False
) -> Iterator[World]:
    """Run `count` machines with this hardware, and one more without limits if `has_peer`. Raises Missing.

    `discards`: whether the containerd of the former deletes a layer when it has unpacked it.
    """
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        disks: dict[str, Disk] = {}
        groups: dict[str, MemoryGroup] = {}
        for name in "abcdefg"[:count]:
            (folder / name).mkdir()
            groups[name] = stack.enter_context(memory_group())
            groups[name].limit(hardware.memory_limit)
            disk = throttled_disk(folder / name, hardware.disk_size, hardware.disk_bytes_per_second)
            disks[name] = stack.enter_context(disk)

        def containerd(host: Host, mirrors: Path) -> Containerd:
            disk = disks.get(mirrors.parent.name)
            images = "discard_unpacked_layers = true" if disk and discards else ""
            return Containerd(host, mirrors, programs=containerd_2(), images=images, parent=disk.root if disk else None)

        options = ("--cache-size", str(hardware.disk_size // 2), "--hub", f"hf={HUB_URL}")
        own = {name: ("--cache-dir", str(disk.root / "cache")) for name, disk in disks.items()}
        peerd = _launcher(folder, str(program), groups)
        fleet = running_fleet(folder, count + int(has_peer), *options, own=own, containerd=containerd, peerd=peerd)
        yield World(stack.enter_context(fleet), list(disks.values()), list(groups.values()))


def _launcher(folder: Path, program: str, groups: Mapping[str, MemoryGroup]) -> Path:
    """Write a script that runs `program` in the cgroup of its node, if that has one."""
    lines = ["#!/bin/sh", 'case " $* " in']
    for name, group in groups.items():
        in_group = shlex.quote(str(group.launcher(folder / name / "peerd", program)))
        lines.append(f'*" --node-name {name} "*) exec {in_group} "$@" ;;')
    script = folder / "peerd"
    script.write_text("\n".join([*lines, "esac", f'exec {shlex.quote(program)} "$@"\n']))
    script.chmod(0o755)
    return script
