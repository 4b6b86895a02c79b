"""Simulates a machine with other configuration files: one thread has its own /etc, /run and /var/lib.

Paths are the real ones, so the tested code needs no options to find files. The host and other threads do not see the
changes.
"""

import ctypes
import subprocess
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.needs import need_root

_CLONE_NEWNS = 0x00020000
_FOLDERS = ("/etc", "/run", "/var/lib")
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Machine:
    """Calls functions on the simulated machine."""

    _thread: Executor

    def run[Result](self, function: Callable[[], Result]) -> Result:
        """Call `function` on this machine. Returns its result."""
        return self._thread.submit(function).result()


@contextmanager
def machine(files: Mapping[str, str]) -> Iterator[Machine]:
    """Simulate a machine with these files within this block. `files` has their texts by absolute path."""
    need_root()
    with ThreadPoolExecutor(1, initializer=_enter) as thread:
        here = Machine(thread)
        here.run(lambda: _write(files))
        yield here


def _enter() -> None:
    if _libc.unshare(_CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for folder in _FOLDERS:
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", folder], check=True)


def _write(files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
