"""Runs `peerd`, and adds up the CPU time that its threads use while they hold the lock for receiving."""

import os
import shlex
import struct
import sys
import threading
import time
from pathlib import Path
from unittest.mock import patch

import peerd

_SECONDS = struct.Struct("d")


def launcher(folder: Path) -> Path:
    """Write a program that behaves like `peerd`, and keeps its sum in `folder`."""
    script = folder / "peerd"
    script.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-P", __file__, str(folder)])} "$@"\n')
    script.chmod(0o755)
    return script


def locked_seconds(folder: Path, pid: int) -> float:
    """Return the sum of a node that this program has started."""
    data = _file(folder, pid).read_bytes()
    return _SECONDS.unpack(data)[0] if data else 0.0


def _file(folder: Path, pid: int) -> Path:
    return folder / f"locked-{pid}"


class _TimedLock:
    """A lock that writes the sum to an open file before each release."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._lock = threading.Lock()
        self._taken_at = 0.0
        self._seconds = 0.0

    def __enter__(self) -> None:
        self._lock.acquire()
        self._taken_at = time.thread_time()

    def __exit__(self, *_: object) -> None:
        self._seconds += time.thread_time() - self._taken_at
        os.pwrite(self._fd, _SECONDS.pack(self._seconds), 0)
        self._lock.release()


def _run() -> None:
    with (
        _file(Path(sys.argv.pop(1)), os.getpid()).open("wb") as file,
        patch("app.http1.response._RECEIVING", _TimedLock(file.fileno())),
    ):
        peerd.main()


if __name__ == "__main__":
    _run()
