"""Two machines that differ only in containerd's entry for pipelined pulls, and what their containerds have stored."""

import json
import os
import re
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from app.content.digest import Digest
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import Fleet, Machine, running_fleet
from tests.containerd.holding_proxy import HoldingProxy, holding_proxy
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import Programs
from tests.support.nodes import PATIENT
from tests.support.oci import hash_of
from tests.support.registry import PASSWORD, USER

MIB = 1 << 20
DISK_BYTES = 1024 * MIB
_PROXY_PORT = 5001


@dataclass(frozen=True)
class Twins:
    """`pipelined` has the entry, and `ordinary` has not. Both reach the private registry through `proxy`."""

    fleet: Fleet
    proxy: HoldingProxy
    pipelined: Machine
    ordinary: Machine


@contextmanager
def running_twins(folder: Path, programs: Callable[[], Programs], images: str = "") -> Iterator[Twins]:
    """Run the machines within this block. Each containerd has its own disk in memory, and the settings `images`."""
    with ExitStack() as stack:

        def containerd(host: Host, mirrors: Path) -> Containerd:
            disk = mirrors.with_name("disk")
            disk.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", disk], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
            new = Containerd(host, mirrors, programs=programs(), images=images)
            (new.folder / "root").symlink_to(disk)
            return new

        fleet = stack.enter_context(
            running_fleet(
                folder, 2, *PATIENT, with_password=True, pipelined="a", containerd=containerd, registry_port=_PROXY_PORT
            )
        )
        yield Twins(fleet, stack.enter_context(holding_proxy(fleet.registry, _PROXY_PORT)), *fleet.machines)


def pulls(machine: Machine, name: str) -> bool:
    """Pull an image like a kubelet, and return whether that succeeds."""
    try:
        pull_image(machine.containerd.socket, name, USER, PASSWORD)
    except grpc.RpcError as error:
        assert error.code() != grpc.StatusCode.DEADLINE_EXCEEDED, machine.node.program.tail()  # noqa: PT017
        return False
    return True


def record_of(machine: Machine, digest: Digest) -> dict[str, Any]:
    """Wait for the record of the complete pull of an image."""

    def complete() -> list[dict[str, Any]]:
        listed = json.loads(machine.node.ask("/api/v1/pulls").body)["pulls"]
        return [one for one in listed if (one["digest"], one["state"]) == (str(digest), "complete")]

    record: dict[str, Any] = machine.node.program.wait_until(complete, "with the pull's record")[0]
    return record


def pipelined_bytes(machine: Machine, layer: Digest) -> int:
    """How many bytes of an unfinished layer peerd has written to containerd; -1 if it is not writing the layer."""
    for ref in (machine.containerd.content_dir / "ingest").glob("*/ref"):
        with suppress(OSError):
            if re.search(f"/peerd-.*{layer}$", ref.read_text()):
                return ref.with_name("data").stat().st_size
    return -1


def processors(machine: Machine) -> list[str]:
    """The IDs of containerd's child processes."""
    found = []
    for thread in Path(f"/proc/{machine.containerd.pid}/task").iterdir():
        with suppress(OSError):
            found += (thread / "children").read_text().split()
    return found


def own_leases(machine: Machine) -> list[str]:
    return [one for one in machine.containerd.ctr("leases", "ls", "-q").stdout.split() if one.startswith("peerd-")]


@contextmanager
def with_free_space(machine: Machine, free_bytes: int) -> Iterator[None]:
    """Resize containerd's disk within this block, so that it begins with `free_bytes`."""
    disk = (machine.containerd.folder / "root").resolve()

    def resize(size: int) -> bool:
        return subprocess.run(["mount", "-o", f"remount,size={size}", disk], check=False).returncode == 0

    machine.node.program.wait_until(lambda: resize(shutil.disk_usage(disk).used + free_bytes), "with a resized disk")
    try:
        yield
    finally:
        assert resize(DISK_BYTES)


def stored_by(machine: Machine) -> dict[str, object]:
    """All that containerd keeps without leases: blobs with their labels, unfinished blobs, and snapshots with files."""
    ctr = machine.containerd.ctr
    ctr("leases", "create")
    ctr("leases", "rm", "--sync", *ctr("leases", "ls", "-q").stdout.split())
    assert not machine.containerd.rotten_blobs()
    blobs = (line.split() for line in ctr("content", "ls").stdout.splitlines()[1:])
    snapshots = sorted(line.split() for line in ctr("snapshots", "ls").stdout.splitlines()[1:])
    tops = {name for name, *_ in snapshots} - {parent for _, parent, *_ in snapshots}
    return {
        "blobs": {digest: sorted(labels.split(",")) for digest, *_, labels in blobs},
        "unfinished": ctr("content", "active").stdout.splitlines()[1:],
        "snapshots": snapshots,
        "files": {top: _layers_below(machine.containerd, top) for top in tops},
    }


def _layers_below(containerd: Containerd, snapshot: str) -> list[dict[str, object]]:
    mounts = containerd.ctr("snapshots", "view", "--target", "/", "compared", snapshot).stdout
    containerd.ctr("snapshots", "rm", "compared", check=False)  # Without a lease, it may be collected first.
    folders = re.findall(r"/[^\s:,=]+/snapshots/\d+/fs", mounts)
    assert folders, mounts
    return [{str(path.relative_to(one)): _described(path) for path in Path(one).rglob("*")} for one in folders]


def _described(path: Path) -> object:
    status = path.lstat()
    attributes = {
        name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
    }
    content = hash_of(path) if stat.S_ISREG(status.st_mode) else path.is_symlink() and path.readlink()
    modified = None if stat.S_ISCHR(status.st_mode) else status.st_mtime_ns  # A whiteout has the time of the pull.
    return status.st_mode, status.st_uid, status.st_gid, status.st_nlink, modified, attributes, content
