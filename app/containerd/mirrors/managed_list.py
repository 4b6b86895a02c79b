"""The list of registries whose `hosts.toml` files a running node maintains: `<hosts-dir>/.kept-by-peerd`.

If peerd is missing from a file, either another program rewrote the file, or an administrator ran `peerd hosts restore`.
Both leave the same files, but the node should add itself again only in the first case. `restore` therefore removes the
registry from this list first. The node holds the list's file open, so it can still read the list after another program
has deleted the whole folder.

`restore` and the node both hold the lock of `HostsDir` while they use the list to change a file. The list exists only
while a node runs, or after a node was killed.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from app.containerd.formats import MANAGED_LIST, NEW_MANAGED_LIST
from app.containerd.mirrors.lookup import RegistryName
from app.paths import exists

_BYTES_MAX = 1 << 20


class ManagedList:
    """The list file of the running node. The constructor writes the file, and `close` removes it."""

    def __init__(self, folder: Path, registries: Iterable[RegistryName]) -> None:
        self._file = folder / MANAGED_LIST
        temporary = folder / NEW_MANAGED_LIST
        temporary.write_text(_encoded(registries))
        temporary.chmod(0o644)  # Like the other files, whatever the umask.
        self._descriptor = os.open(temporary, os.O_RDONLY | os.O_CLOEXEC)
        temporary.rename(self._file)

    def registries(self) -> set[RegistryName]:
        """Return the registries that `peerd hosts restore` has not removed."""
        return set(_decoded(os.pread(self._descriptor, _BYTES_MAX, 0)))

    @property
    def is_replaced(self) -> bool:
        """Whether another peerd process, which started later, has replaced the list's file."""
        return self._is_ours() is False

    @property
    def is_deleted(self) -> bool:
        """Whether the list's file no longer exists, for example because its folder was deleted."""
        return self._is_ours() is None

    def close(self) -> None:
        """Close the list, and delete its file unless another node has replaced it."""
        if self._is_ours():
            self._file.unlink(missing_ok=True)
        os.close(self._descriptor)

    def _is_ours(self) -> bool | None:
        """Return whether the file on disk is still this list, or None if there is no file.

        Other programs may delete the file at any time.
        """
        try:
            return os.path.samestat(self._file.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:
            return None


def registries(folder: Path) -> list[RegistryName]:
    """Return the registries whose files a node maintains in `folder`. Empty if the folder has no list."""
    file = folder / MANAGED_LIST
    return _decoded(file.read_bytes()) if exists(file) else []


def release(folder: Path, names: Iterable[str]) -> None:
    """Remove the registries with these folder `names` from the list, so that the node no longer maintains them."""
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
