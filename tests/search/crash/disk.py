"""Simulates a disk that loses unsynced writes in a power failure.

It records the states of a real folder: Python's audit events (PEP 578) announce each creation, renaming or deletion,
and the recorder then saves what has changed. From this history it creates folders as a power failure could have left
them:

- Names (creations, renames, deletions) are those after one of the steps, as on a journaling file system.
- Each sector of a file has any of the contents that it had since it was last synced, including zeros. Sectors are
  independent.
- So is the file's length. Bytes beyond the known sectors are zeros.

Data may therefore be older or newer than the names, and a write may be torn at any multiple of 512 bytes. Only the
order of names is kept. This loses more than real file systems do; ext4, for example, writes new blocks before the names
that refer to them.
"""

import os
import random
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

SECTOR_BYTES = 512
_ZEROS = bytes(SECTOR_BYTES)
_CHANGES = frozenset({"open", "os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.link", "os.truncate"})

Tree = dict[str, "_File | None"]
"""The entries of a folder by path; None for subfolders."""


class _File:
    """The states of a file since its last sync. The open descriptor prevents reuse of its inode number."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.sizes = [0]
        self.sectors: dict[int, list[bytes]] = {}
        self._data = b""

    def record(self) -> None:
        data = os.pread(self.fd, os.fstat(self.fd).st_size, 0)
        if data == self._data and self.sizes[-1] == len(data):
            return
        for index in range(-(-max(len(data), len(self._data)) // SECTOR_BYTES)):
            sector = data[index * SECTOR_BYTES : (index + 1) * SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")
            versions = self.sectors.setdefault(index, [_ZEROS])
            if versions[-1] != sector:
                versions.append(sector)
        self.sizes.append(len(data))
        self._data = data

    def sync(self) -> None:
        self.sizes = self.sizes[-1:]
        self.sectors = {index: versions[-1:] for index, versions in self.sectors.items()}

    def after_power_loss(self, rng: random.Random) -> bytes:
        """The file after a power failure: the new state, the old one, or a mixture."""
        outcome = rng.choice(("new", "old", "mixed", "mixed"))

        def pick(versions: list[Any]) -> Any:
            return versions[-1] if outcome == "new" else versions[0] if outcome == "old" else rng.choice(versions)

        data = b"".join(pick(self.sectors.get(index, [_ZEROS])) for index in range(-(-max(self.sizes) // SECTOR_BYTES)))
        size = pick(self.sizes)
        return data[:size].ljust(size, b"\0")


class Disk:
    """Records a folder from now until `close`. Existing files count as synced."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._files: dict[int, _File] = {}
        self._trees: list[Tree] = []
        self._lock = threading.Lock()
        self.sync()
        _disks[str(root)] = self
        _install_hook()

    def close(self) -> None:
        """Stop recording."""
        del _disks[str(self.root)]
        with self._lock:
            for file in self._files.values():
                os.close(file.fd)

    def sync(self) -> None:
        """Sync everything, as the kernel does after a while."""
        with self._lock, _without_events():
            self._record()
            del self._trees[:-1]
            named_files = {file for file in self._trees[-1].values() if file is not None}
            for number, file in list(self._files.items()):
                if file in named_files:
                    file.sync()
                else:  # It was deleted.
                    os.close(self._files.pop(number).fd)

    def lose_power(self, into: Path, rng: random.Random) -> None:
        """Create a copy of the folder as a power failure at this moment could leave it."""
        with self._lock, _without_events():
            self._record()
            tree = self._trees[-1] if rng.random() < 0.4 else rng.choice(self._trees)
            into.mkdir()
            for path, file in tree.items():
                if file is None:
                    (into / path).mkdir()
                else:
                    (into / path).write_bytes(file.after_power_loss(rng))

    def record(self) -> None:
        """Record the current state. Called before each change of names."""
        with self._lock, _without_events():
            self._record()

    def _record(self) -> None:
        tree = dict(self._walk(self.root, ""))
        if not self._trees or tree != self._trees[-1]:
            self._trees.append(tree)
        for file in self._files.values():
            file.record()

    def _walk(self, folder: Path, prefix: str) -> Iterator[tuple[str, _File | None]]:
        """Yield all entries, folders before their contents. Skips files that another thread deletes meanwhile."""
        with suppress(FileNotFoundError), os.scandir(folder) as entries:
            for entry in sorted(entries, key=lambda entry: entry.name):
                if entry.is_dir(follow_symlinks=False):
                    yield f"{prefix}{entry.name}", None
                    yield from self._walk(folder / entry.name, f"{prefix}{entry.name}/")
                else:
                    with suppress(FileNotFoundError):
                        yield f"{prefix}{entry.name}", self._file(entry)

    def _file(self, entry: os.DirEntry[str]) -> _File:
        number = entry.inode()
        if number not in self._files:
            self._files[number] = _File(os.open(entry.path, os.O_RDONLY | os.O_CLOEXEC))
        return self._files[number]


_disks: dict[str, Disk] = {}
_recorder = threading.local()


@contextmanager
def _without_events() -> Iterator[None]:
    """Ignore the audit events of this thread within this block, because the recorder causes them itself."""
    before = getattr(_recorder, "now", False)
    _recorder.now = True
    try:
        yield
    finally:
        _recorder.now = before


def _install_hook() -> None:
    """Install the audit hook once per process. It cannot be removed."""
    global _is_installed  # noqa: PLW0603
    if not _is_installed:
        _is_installed = True
        sys.addaudithook(_on_event)


_is_installed = False


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _CHANGES or not _disks or getattr(_recorder, "now", False):
        return
    path = arguments[0]
    if isinstance(path, int):
        return
    text = os.fsdecode(path)
    for root, disk in list(_disks.items()):
        # shutil.rmtree uses paths relative to a folder's descriptor.
        if text.startswith(f"{root}/") or not os.path.isabs(text):
            disk.record()
