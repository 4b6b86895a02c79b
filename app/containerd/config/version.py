"""Finds out which release of containerd runs, because releases read their configuration differently."""

import re
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import grpc
from google.protobuf.empty_pb2 import Empty

from app.containerd._pb import version_pb2
from app.containerd.rpc import CHANNEL_OPTIONS, reason_of, stub
from app.errors import PeerdError

_TIMEOUT_SECONDS = 5.0


class VersionUnknown(PeerdError):
    """containerd does not answer at the socket. The message says why."""


class Release(NamedTuple):
    """The numbers of a version: `1.6.20~ds1` is (1, 6, 20)."""

    major: int
    minor: int
    patch: int = 0

    @classmethod
    def parse(cls, version: str | None) -> "Release | None":
        """Parse a version. Returns None if it is unknown or has no numbers, like that of a build from source."""
        match = re.search(r"(\d+)\.(\d+)(?:\.(\d+))?", version or "")
        return cls(int(match[1]), int(match[2]), int(match[3] or 0)) if match else None


def version_at(socket: Path) -> str:
    """The version of the containerd at `socket`, e.g. `1.6.20~ds1`. Blocks for seconds. Raises VersionUnknown."""
    try:
        status = socket.stat()
    except OSError as error:
        raise VersionUnknown("no such socket") from error
    return _version_of(socket, status.st_ino, status.st_mtime_ns)


@lru_cache(4)
def _version_of(socket: Path, _inode: int, _created_at: int) -> str:
    """Ask each containerd only once. It creates a new socket when it starts."""
    with grpc.insecure_channel(f"unix://{socket.absolute()}", options=CHANNEL_OPTIONS) as channel:
        try:
            return str(stub(channel, version_pb2, "Version", "Version")(Empty(), timeout=_TIMEOUT_SECONDS).version)
        except grpc.RpcError as error:
            raise VersionUnknown(reason_of(error)) from error


def release_at(socket: Path) -> Release | None:
    """The release of the containerd at `socket`; None if it does not answer. Blocks for seconds."""
    try:
        return Release.parse(version_at(socket))
    except VersionUnknown:
        return None
