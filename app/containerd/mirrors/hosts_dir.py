"""containerd's folder of mirror files: adds peerd to the files, and restores the originals.

    <hosts-dir>/                            the first folder of `config_path`
        ghcr.io/
            hosts.toml                      what containerd reads
            hosts.toml.before-peerd         the original file, renamed
        docker.io/
            hosts.toml
            hosts.toml.none-before-peerd    there was no such file in this folder
        registry.example_5000_/
            hosts.toml
            hosts.toml.no-folder-before-peerd     there was no such folder
    <hosts-dir>:/etc/docker/certs.d         a link to <hosts-dir>, if `config_path` has several folders (`joined_path`)

The records `none-before-peerd` and `no-folder-before-peerd` hold the settings that containerd used for this registry
from `_default` or from a later folder of `config_path`, usually none. It does not look there once the registry has a
folder here (`lookup`).

Every step is one atomic rename, link or unlink (`originals`). After a crash at any point, containerd finds a complete
file, and the next `install` or `restore` continues from there.
"""

import contextlib
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from app.containerd.mirrors import hosts_toml, joined_path, managed_list
from app.containerd.mirrors.atomic_write import TEMPORARY, read, restore_original, sync, write
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, Mirror
from app.containerd.mirrors.lookup import FILE, HostSettings, entries, entry_of, settings_in
from app.containerd.mirrors.originals import Outcome, Record, install_file, is_edited, is_made_by_peerd, record_of
from app.containerd.mirrors.registry_name import DEFAULT, RegistryName
from app.errors import PeerdError

_NEW_FOLDER = ".peerd-new"
_OLD_FOLDER = ".peerd-old"
_MADE_BY_PEERD = ".made-by-peerd"

_FOLDER_MODE = 0o755


class HostsDirRefused(PeerdError):
    """A mirror file cannot be written, read or restored. The message says which one, and why."""


@dataclass(frozen=True, slots=True)
class MirrorFile:
    """One registry's file as it is now.

    Attributes:
        folder: its name, e.g. `docker.io` or `registry.example_5000_`.
        text: what containerd reads.
        installed: whether peerd's block is in it.
    """

    folder: str
    text: str
    installed: bool


class HostsDir:
    """Changes `<hosts-dir>`. Calls from several processes wait for each other.

    Args:
        path: the folder.
        later: the folders that containerd searches after it.
    """

    def __init__(self, path: Path, later: Sequence[Path] = ()) -> None:
        self.path = path
        self.later = tuple(later)

    def install(
        self,
        registry: RegistryName,
        mirror_url: str,
        *,
        server: str | None = None,
        only: Callable[[RegistryName], bool] | None = None,
    ) -> Outcome:
        """Make peerd at `mirror_url` the first host of `registry`.

        Args:
            registry: the registry of the file.
            mirror_url: URL at which containerd reaches this node.
            server: URL of the registry itself; None for the usual one.
            only: returns whether to install; called while no other process changes the folder. None: always.

        Raises:
            HostsDirRefused: nothing was changed for this registry.
        """
        with self._reporting(registry.text):
            self._create_root()
            with self._locked():
                if only is not None and not only(registry):
                    return Outcome.NOT_INSTALLED
                name = None if registry.text == DEFAULT else registry.text
                mirror = Mirror(mirror_url, server or registry.server, registry=name)
                outcome = self._install(registry, mirror)
                with contextlib.suppress(OSError):  # It may be on a read-only disk. `peerd doctor` looks for it.
                    joined_path.link(self.path, self.later)
                return outcome

    def restore(self, registry: RegistryName) -> Outcome:
        """Restore the original state, byte for byte. Raises HostsDirRefused."""
        return self._restore_first(registry.folders)

    def restore_folder(self, name: str) -> Outcome:
        """The same for a folder that `files` names. Raises HostsDirRefused."""
        return self._restore_first((name,))

    def files(self) -> list[MirrorFile]:
        """All mirror files, with and without peerd, by folder. Raises HostsDirRefused."""
        found = []
        with self._reporting("all registries"):
            for folder in self._folders():
                if (folder / FILE).is_file():
                    text = _lossy_text(folder / FILE)
                    found.append(MirrorFile(folder.name, text, hosts_toml.is_installed(text)))
        return found

    def installed_folders(self) -> list[str]:
        """Folders in which there is something to restore. Raises HostsDirRefused."""
        with self._reporting("all registries"):
            installed_folders = {
                path.name for path in self._folders() if record_of(path) is not None or _has_block(path / FILE)
            }
            # Another program may have rewritten a file that a node is about to put back.
            return sorted(
                installed_folders
                | {
                    one.new_folder
                    for one in managed_list.registries(self.path)
                    if not installed_folders & set(one.folders)
                }
            )

    def registries_only_in_later_folders(self) -> list[RegistryName]:
        """Registries with an entry in a later folder, and none or only peerd's in this one. Raises HostsDirRefused."""
        with self._reporting("all registries"):
            found = dict.fromkeys(registry for root in self.later for registry in entries(root))
            here = {registry: self.folder(registry) for registry in found if registry.text != DEFAULT}
            return [one for one, folder in here.items() if folder is None or record_of(folder) is Record.NO_FOLDER]

    def folder(self, registry: RegistryName) -> Path | None:
        """The registry's own folder, as containerd would find it."""
        return self._existing_folder(registry.folders)

    def _install(self, registry: RegistryName, mirror: Mirror) -> Outcome:
        folder = self.folder(registry)
        self._remove_leftovers(folder)
        if folder is None:
            return self._install_folder(registry, mirror)
        if self._is_shared(folder):
            mirror = Mirror(mirror.url, server=None)
        if record_of(folder) is not Record.NO_FOLDER:
            return install_file(folder, mirror, None)
        # If links make this the folder of several registries, the one that peerd made it for decides.
        owner = RegistryName.of_folder(folder.resolve().name) or registry
        return install_file(folder, mirror, self._hidden_settings(owner))

    def _install_folder(self, registry: RegistryName, mirror: Mirror) -> Outcome:
        """Create a folder and its files in one step, because an empty one would hide `_default` from containerd."""
        hidden = self._hidden_settings(registry)
        new = self.path / _NEW_FOLDER
        new.mkdir(_FOLDER_MODE)
        write(new / Record.NO_FOLDER, hidden.text)
        write(new / FILE, hosts_toml.install(hidden.text, replace(mirror, ca=hidden.ca, client=hidden.client)))
        sync(new)
        new.rename(self.path / registry.new_folder)
        sync(self.path)
        return Outcome.INSTALLED

    def _hidden_settings(self, registry: RegistryName) -> HostSettings:
        """The settings that containerd would use for a registry if peerd had made no folder for it."""
        default = self.path / DEFAULT
        if registry.text != DEFAULT and default.is_dir() and not is_made_by_peerd(default):
            return settings_in(default, f"../{DEFAULT}/")
        entry = entry_of(registry, self.later)
        return settings_in(entry, f"{entry}/") if entry is not None else HostSettings()

    def _is_shared(self, folder: Path) -> bool:
        """Whether a symbolic link makes this the folder of several registries. Its file then names none of them."""
        return sum(entry.exists() and entry.samefile(folder) for entry in self.path.iterdir()) > 1

    def _folders(self) -> list[Path]:
        """The folders of all registries. Raises OSError if there is something else at `path`, or if it cannot be opened."""
        if not self.path.exists():
            return []
        return sorted(path for path in self.path.iterdir() if path.is_dir() and not path.name.startswith("."))

    def _existing_folder(self, names: tuple[str, ...]) -> Path | None:
        return next((path for name in names if (path := self.path / name).exists()), None)

    def _restore_first(self, names: tuple[str, ...]) -> Outcome:
        if not self.path.exists():
            return Outcome.NOT_INSTALLED
        with self._reporting(names[0]), self._locked():
            managed_list.release(self.path, names)
            folder = self._existing_folder(names)
            self._remove_leftovers(folder)
            outcome = self._restore(folder) if folder is not None else Outcome.NOT_INSTALLED
            if not self.installed_folders():
                joined_path.unlink(self.path)
            self._remove_root()
            return outcome

    def _restore(self, folder: Path) -> Outcome:
        file = folder / FILE
        record = record_of(folder)
        if record is None:
            if not file.is_file() or not hosts_toml.is_installed(text := read(file)):
                return Outcome.NOT_INSTALLED
            write(file, hosts_toml.remove(text), like=file)
            return Outcome.BLOCK_REMOVED
        before = folder / record
        if file.exists() and is_edited(file, before):
            is_marked = hosts_toml.is_installed(text := read(file))
            if is_marked:
                write(file, hosts_toml.remove(text), like=file)
            before.unlink()
            sync(folder)
            return Outcome.BLOCK_REMOVED if is_marked else Outcome.LEFT
        match record:
            case Record.FILE:
                restore_original(before, file)
            case Record.NO_FILE:
                file.unlink(missing_ok=True)
                before.unlink()
            case Record.NO_FOLDER if {entry.name for entry in folder.iterdir()} <= {FILE, record}:
                # The folder itself, not an administrator's link to it.
                folder.resolve().rename(self.path / _OLD_FOLDER)
                sync(self.path)
                self._remove_leftovers(None)
                return Outcome.RESTORED
            case Record.NO_FOLDER:
                # An administrator has added files to the folder.
                file.unlink(missing_ok=True)
                before.unlink()
        sync(folder)
        return Outcome.RESTORED

    def _create_root(self) -> None:
        if not self.path.exists():
            self.path.mkdir(_FOLDER_MODE, parents=True)
            write(self.path / _MADE_BY_PEERD, "")

    def _remove_root(self) -> None:
        """Remove the whole folder if it was made here and nothing is left in it."""
        if [entry.name for entry in self.path.iterdir()] == [_MADE_BY_PEERD]:
            (self.path / _MADE_BY_PEERD).unlink()
            self.path.rmdir()

    def _remove_leftovers(self, folder: Path | None) -> None:
        """Remove temporary files that a crash left behind. containerd never reads them."""
        if folder is not None and (folder / TEMPORARY).exists():  # On a read-only disk, unlink(2) fails for any name.
            (folder / TEMPORARY).unlink()
        for name in (_NEW_FOLDER, _OLD_FOLDER):
            if (self.path / name).exists():
                shutil.rmtree(self.path / name)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the folder against other peerd processes. This needs no lock file, so none is left behind."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def _reporting(self, what: str) -> Iterator[None]:
        """Add the name of the registry to error messages."""
        try:
            yield
        except HostsTomlRefused as error:
            raise HostsDirRefused(f"{self.path}, {what}: {FILE} is left as it is: {error}") from error
        except UnicodeDecodeError as error:
            raise HostsDirRefused(
                f"{self.path}, {what}: {FILE} is not saved as UTF-8; save it with this encoding"
            ) from error
        except OSError as error:
            place = "" if error.filename is None else f"{error.filename}: "
            raise HostsDirRefused(f"{self.path}, {what}: {place}{error.strerror}") from error


def _has_block(file: Path) -> bool:
    """Whether a file contains peerd's block. It may be another program's file, and not even be UTF-8."""
    return file.is_file() and hosts_toml.is_installed(_lossy_text(file))


def _lossy_text(file: Path) -> str:
    """The text to show to users, also if the file has another encoding."""
    return file.read_bytes().decode(errors="replace")
