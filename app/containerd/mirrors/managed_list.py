"""The list of registries whose mirror files a running node keeps: `<hosts-dir>/.kept-by-peerd`.

If a mirror is missing, either another program rewrote its file, or an administrator ran `peerd hosts restore`. Both
leave the same files. `restore` therefore removes the registry from this list first. The node reads the list through an
open descriptor, so that it does not mistake the deletion of the whole folder for a `restore`.

Both sides hold the lock of `HostsDir` meanwhile. The list exists only while a node runs, or after one was killed.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from app.containerd.formats import MANAGED_LIST, NEW_MANAGED_LIST
from app.containerd.mirrors.lookup import RegistryName

_BYTES_MAX = 1 << 20


class ManagedList:
    """A node's own list, from its creation to `close`."""

    def __init__(self, folder: Path, registries: Iterable[RegistryName]) -> None:
        self._file = folder / MANAGED_LIST
        temporary = folder / NEW_MANAGED_LIST
        temporary.write_text(_encoded(registries))
        self._descriptor = os.open(temporary, os.O_RDONLY | os.O_CLOEXEC)
        temporary.rename(self._file)

    def registries(self) -> set[RegistryName]:
        """The registries that `peerd hosts restore` has not removed."""
        return set(_decoded(os.pread(self._descriptor, _BYTES_MAX, 0)))

    @property
    def is_replaced(self) -> bool:
        """Whether a node that started later has replaced the list."""
        return self._is_ours() is False

    @property
    def is_deleted(self) -> bool:
        """Whether the list was deleted together with its folder."""
        return self._is_ours() is None

    def close(self) -> None:
        """Remove the list."""
        if self._is_ours():
            self._file.unlink(missing_ok=True)
        os.close(self._descriptor)

    def _is_ours(self) -> bool | None:
        """Whether the file is this list; None if there is no file. Other programs may delete it at any time."""
        try:
            return os.path.samestat(self._file.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:
            return None


def registries(folder: Path) -> list[RegistryName]:
    """The registries that a node keeps in `folder`."""
    file = folder / MANAGED_LIST
    return _decoded(file.read_bytes()) if file.exists() else []


def release(folder: Path, names: Iterable[str]) -> None:
    """Remove the registries of these folders from the list, so that the node no longer keeps them."""
    before = registries(folder)
    remaining = [registry for registry in before if not set(registry.folders) & set(names)]
    if remaining == before:
        return
    with (folder / MANAGED_LIST).open("r+b") as file:  # In place, because the node has this file open.
        file.truncate()
        file.write(_encoded(remaining).encode())
    if not remaining:
        (folder / MANAGED_LIST).unlink()


def _encoded(registries: Iterable[RegistryName]) -> str:
    return "".join(f"{registry.text}\n" for registry in registries)


def _decoded(text: bytes) -> list[RegistryName]:
    return [RegistryName(line) for line in text.decode().split()]
