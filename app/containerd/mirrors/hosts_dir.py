"""containerd's folder of `hosts.toml` files: adds peerd to the files, and restores the originals.

    <hosts-dir>/                            the first folder of `config_path`
        peerd-127.5.0.1.pem                 the CA of peerd's entries (`certificate`)
        .peerd-127.5.0.1.key                its key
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

The three `…before-peerd` files record the state before peerd, and are called *records* here. Once a registry has its
own folder, containerd no longer reads the registry's settings from `_default` or from a later folder of `config_path`
(`lookup`). So when peerd creates that folder, it copies any such settings into the new `hosts.toml` and into the record
`no-folder-before-peerd`.

Each change that containerd can see is one atomic rename or unlink, and the record is written before peerd is added to a
file. After a crash at any point, containerd finds a complete file, and the next `install` or `restore` continues from
there. If a file was edited after peerd was added, the edit is kept.

containerd fails every pull if a `hosts.toml` names a CA that is missing or empty. So the CA is written before the first
such file, and deleted after the last.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from urllib.parse import urlsplit

from app.containerd.formats import CA_FILE, KEY_FILE, MADE_BY_PEERD, NEW_FILE, NEW_FOLDER, OLD_FOLDER, Before
from app.containerd.mirrors import hosts_toml, managed_list
from app.containerd.mirrors.certificate import NoKey, ca_file, certificate_in, key_file, new_key
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, Mirror
from app.containerd.mirrors.lookup import (
    DEFAULT,
    FILE,
    HostSettings,
    RegistryName,
    certificates_in,
    entries,
    entry_of,
    link_joined_path,
    make_folder,
    settings_in,
    unlink_joined_paths,
)
from app.errors import PeerdError
from app.paths import exists, is_dir, is_file, sync

_FILE_MODE = 0o644
_PRIVATE_MODE = 0o600

_UNUSED_SECONDS = 1.0
"""How long an unused CA stays. containerd may have read the `hosts.toml` that named it, and be about to read the CA."""


class Outcome(StrEnum):
    """What installing or restoring has done to one registry's `hosts.toml`."""

    INSTALLED = "installed"
    UNCHANGED = "unchanged"
    RESTORED = "restored"
    BLOCK_REMOVED = "peerd's entries were removed, and later edits were kept"
    LEFT = "not restored, because the file was edited and has no entries marked as peerd's"
    NOT_INSTALLED = "not installed"


class HostsDirRefused(PeerdError):
    """A `hosts.toml` cannot be written, read or restored. The message says which file, and why."""


@dataclass(frozen=True, slots=True)
class MirrorFile:
    """One registry's `hosts.toml` as it is now.

    Attributes:
        folder: the name of its folder, e.g. `docker.io` or `registry.example_5000_`.
        text: the text of the file.
        installed: whether the file contains the block of lines that peerd adds.
    """

    folder: str
    text: str
    installed: bool


class HostsDir:
    """Installs peerd in the `hosts.toml` files of one folder, and restores them.

    The folder is locked during each change, so several processes can use it safely.

    Args:
        path: the folder.
        later: the folders of `config_path` that containerd searches after `path`.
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
            server: URL of the registry itself; None for `RegistryName.server`.
            only: a function that may veto the installation by returning False. It is called with the folder locked.

        Raises:
            HostsDirRefused: the file is invalid, peerd cannot be added to it, or a file operation has failed.
        """
        with self._reporting(registry.text):
            if not exists(self.path):
                make_folder(self.path)
                _write(self.path / MADE_BY_PEERD, "")
            with self._locked():
                if only is not None and not only(registry):
                    return Outcome.NOT_INSTALLED
                name = None if registry.text == DEFAULT else registry.text
                mirror = Mirror(mirror_url, server or registry.server, registry=name)
                if (node := urlsplit(mirror_url)).scheme == "https":
                    self._write_certificate(str(node.hostname))
                outcome = self._install(registry, mirror)
                # The link's folder may be read-only. `peerd doctor` reports a missing link.
                with contextlib.suppress(OSError):
                    link_joined_path(self.path, self.later)
                return outcome

    def restore(self, registry: RegistryName) -> Outcome:
        """Restore the registry's `hosts.toml` to its state before peerd. Later edits by others are preserved."""
        return self.restore_folder(*registry.folders)

    def restore_folder(self, *names: str) -> Outcome:
        """Restore the `hosts.toml` in the first existing folder among `names`. Raises HostsDirRefused.

        The original is restored byte for byte. If the file was edited since, only peerd's block is removed.
        """
        if not exists(self.path):
            return Outcome.NOT_INSTALLED
        with self._reporting(names[0]), self._locked():
            managed_list.release(self.path, names)
            folder = self._existing_folder(names)
            self._remove_leftovers(folder)
            outcome = self._restore(folder) if folder is not None else Outcome.NOT_INSTALLED
            self._remove_unused_link()
            self._remove_if_made_by_peerd()
            return outcome

    def remove_unused_link(self) -> None:
        """Remove peerd's link to this folder, if an earlier restore had to leave it. Raises HostsDirRefused."""
        if exists(self.path):
            with self._reporting("peerd's link"), self._locked():
                self._remove_unused_link()

    def repair_certificate(self, host: str) -> bool:
        """Replace a missing or damaged CA or key of the mirror listener at `host`, if a `hosts.toml` names that CA.

        Returns whether a file was written. Raises HostsDirRefused.
        """
        with self._reporting("peerd's certificate"):
            if not self._is_named(host):
                return False
            with self._locked():
                return self._is_named(host) and self._write_certificate(host)

    def remove_unused_certificates(self) -> None:
        """Delete those of peerd's CAs that no `hosts.toml` names, and their keys. Raises HostsDirRefused."""
        with self._reporting("peerd's certificate"):
            if not self._unused_certificates():
                return
            with self._locked():
                time.sleep(_UNUSED_SECONDS)
                for host in self._unused_certificates():
                    key_file(self.path, host).unlink(missing_ok=True)
                    ca_file(self.path, host).unlink(missing_ok=True)
                self._remove_leftovers(None)
                self._remove_if_made_by_peerd()

    def files(self) -> list[MirrorFile]:
        """Return all `hosts.toml` files, with and without peerd, sorted by folder. Raises HostsDirRefused."""
        found = []
        with self._reporting("all registries"):
            for folder in self._folders():
                if is_file(folder / FILE):
                    text = _lossy_text(folder / FILE)
                    found.append(MirrorFile(folder.name, text, hosts_toml.is_installed(text)))
        return found

    def installed_folders(self) -> list[str]:
        """Return the names of the registry folders that peerd has changed or is maintaining. Raises HostsDirRefused."""
        with self._reporting("all registries"):
            names = {path.name for path in self._folders() if _record_of(path) is not None or _has_block(path / FILE)}
            # Another program may have rewritten a file to which a running node is about to add itself again.
            managed = managed_list.registries(self.path)
            return sorted(names | {one.new_folder for one in managed if names.isdisjoint(one.folders)})

    def registries_only_in_later_folders(self) -> list[RegistryName]:
        """Return the registries that have a folder in one of the `later` folders, but not in `path`.

        Folders that peerd itself has created in `path` are ignored. Raises HostsDirRefused.
        """
        with self._reporting("all registries"):
            found = dict.fromkeys(registry for root in self.later for registry in entries(root))
            here = {registry: self.folder(registry) for registry in found if registry.text != DEFAULT}
            return [one for one, folder in here.items() if folder is None or _record_of(folder) is Before.NO_FOLDER]

    def folder(self, registry: RegistryName) -> Path | None:
        """Return the registry's own folder, as containerd would find it, or None if there is none."""
        return self._existing_folder(registry.folders)

    def names_other_node(self, registry: RegistryName, mirror_url: str) -> bool:
        """Return whether the registry's file has peerd's entries, but with another URL. For `only` of `install`."""
        folder = self.folder(registry)
        text = _read(folder / FILE) if folder is not None and exists(folder / FILE) else ""
        return hosts_toml.is_installed(text) and mirror_url not in hosts_toml.hosts(text)

    def _write_certificate(self, host: str) -> bool:
        """Write the key and the CA for `host`, unless they are intact. Returns whether a file was written."""
        key = key_file(self.path, host)
        ca = ca_file(self.path, host)
        if (certificate := certificate_in(key)) is None:
            _write(key, new_key(host), mode=_PRIVATE_MODE)
            if (certificate := certificate_in(key)) is None:
                raise NoKey(f"OpenSSL cannot load the new key in {key}")
        if exists(ca) and _lossy_text(ca) == certificate:
            return False
        _write(ca, certificate)
        return True

    def _is_named(self, host: str) -> bool:
        """Return whether a `hosts.toml` names the CA for `host`, inside or outside of peerd's block."""
        files = (folder / FILE for folder in self._folders())
        return any(is_file(file) and CA_FILE.format(host=host) in _lossy_text(file) for file in files)

    def _unused_certificates(self) -> list[str]:
        """Return the hosts that have a CA or a key in the folder, although no `hosts.toml` names that CA.

        The result is empty while one of peerd's files is not UTF-8, because it may name a CA once it is corrected.
        """
        changed = [folder / FILE for folder in self._folders() if _record_of(folder) is not None]
        if any(is_file(file) and "\N{REPLACEMENT CHARACTER}" in _lossy_text(file) for file in changed):
            return []
        hosts = set()
        for name in (CA_FILE, KEY_FILE):
            prefix, suffix = name.split("{host}")
            files = self.path.glob(name.format(host="127.*"))
            hosts |= {file.name.removeprefix(prefix).removesuffix(suffix) for file in files}
        return [host for host in hosts if not self._is_named(host)]

    def _remove_unused_link(self) -> None:
        """Remove the link of `joined_path` once no file has peerd. In the chart's main container, it is read-only."""
        if not self.installed_folders() and not os.statvfs(self.path.parent).f_flag & os.ST_RDONLY:
            unlink_joined_paths(self.path)

    def _remove_if_made_by_peerd(self) -> None:
        """Remove the folder if peerd has created it, and it has nothing else."""
        if [entry.name for entry in self.path.iterdir()] == [MADE_BY_PEERD]:
            (self.path / MADE_BY_PEERD).unlink()
            self.path.rmdir()

    def _install(self, registry: RegistryName, mirror: Mirror) -> Outcome:
        folder = self.folder(registry)
        self._remove_leftovers(folder)
        if folder is None:
            return self._install_folder(registry, mirror)
        if self._is_shared(folder):
            mirror = Mirror(mirror.url, server=None)
        if _record_of(folder) is not Before.NO_FOLDER:
            return _install_file(folder, mirror, None)
        # If several registries link to this folder, use the settings of the registry that peerd created it for.
        owner = RegistryName.of_folder(folder.resolve().name) or registry
        return _install_file(folder, mirror, self._hidden_settings(owner))

    def _install_folder(self, registry: RegistryName, mirror: Mirror) -> Outcome:
        """Create a registry's folder with its files in one atomic step.

        If containerd saw the folder while it is empty, it would ignore the settings in `_default`.
        """
        hidden = self._hidden_settings(registry)
        new = self.path / NEW_FOLDER
        make_folder(new)
        text = hosts_toml.install(hidden.text, replace(mirror, ca=hidden.ca, client=hidden.client))
        _write(new / Before.NO_FOLDER, hidden.text, mode=_mode_for(hidden))
        _write(new / FILE, text, mode=_mode_for(hidden))
        sync(new)
        new.rename(self.path / registry.new_folder)
        sync(self.path)
        return Outcome.INSTALLED

    def _hidden_settings(self, registry: RegistryName) -> HostSettings:
        """Return the settings that containerd would use for a registry if peerd had made no folder for it."""
        default = self.path / DEFAULT
        if registry.text != DEFAULT and is_dir(default) and not _is_made_by_peerd(default):
            return settings_in(default, f"../{DEFAULT}/")
        entry = entry_of(registry, self.later)
        return settings_in(entry, f"{entry}/") if entry is not None else HostSettings()

    def _is_shared(self, folder: Path) -> bool:
        """Return whether symbolic links make `folder` serve several registries.

        The `hosts.toml` in such a folder must not name a registry, or the other registries' requests would go there
        too.
        """
        names = [entry for entry in self.path.iterdir() if exists(entry) and entry.samefile(folder)]
        return len(names) > 1

    def _folders(self) -> list[Path]:
        """Return the folders of all registries, sorted.

        Raises OSError if `path` is not a folder, or cannot be opened.
        """
        if not exists(self.path):
            return []
        return sorted(path for path in self.path.iterdir() if is_dir(path) and not path.name.startswith("."))

    def _existing_folder(self, names: tuple[str, ...]) -> Path | None:
        return next((path for name in names if exists(path := self.path / name)), None)

    def _restore(self, folder: Path) -> Outcome:
        file = folder / FILE
        record = _record_of(folder)
        if record is None:
            if not is_file(file) or not hosts_toml.is_installed(text := _read(file)):
                return Outcome.NOT_INSTALLED
            _write(file, hosts_toml.remove(text), like=file)
            return Outcome.BLOCK_REMOVED
        before = folder / record
        if exists(file) and _is_edited(file, before):
            is_marked = hosts_toml.is_installed(text := _read(file))
            if is_marked:
                _write(file, hosts_toml.remove(text), like=file)
            before.unlink()
            sync(folder)
            return Outcome.BLOCK_REMOVED if is_marked else Outcome.LEFT
        if record is Before.NO_FOLDER and {entry.name for entry in folder.iterdir()} <= {FILE, record}:
            # Remove the folder itself, not an administrator's link to it. A folder with additional files stays.
            folder.resolve().rename(self.path / OLD_FOLDER)
            sync(self.path)
            self._remove_leftovers(None)
            return Outcome.RESTORED
        if record is Before.FILE:
            _restore_original(before, file)
        else:
            file.unlink(missing_ok=True)
            before.unlink()
        sync(folder)
        return Outcome.RESTORED

    def _remove_leftovers(self, folder: Path | None) -> None:
        """Remove temporary files that a crash left behind. containerd never reads them."""
        for parent in (self.path, folder):
            if parent is not None and exists(parent / NEW_FILE):  # On a read-only disk, unlink(2) always fails.
                (parent / NEW_FILE).unlink()
        for name in (NEW_FOLDER, OLD_FOLDER):
            if exists(self.path / name):
                shutil.rmtree(self.path / name)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the folder against other peerd processes. This needs no lock file, so none is left behind."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def _reporting(self, what: str) -> Iterator[None]:
        """Turn errors within the block into HostsDirRefused, with the folder and `what` in the message."""
        try:
            yield
        except (HostsTomlRefused, NoKey) as error:
            raise HostsDirRefused(f"{self.path}, {what}: {FILE} is left as it is: {error}") from error
        except UnicodeDecodeError as error:
            raise HostsDirRefused(
                f"{self.path}, {what}: {FILE} is not saved as UTF-8; save it with this encoding"
            ) from error
        except OSError as error:
            place = "" if error.filename is None else f"{error.filename}: "
            raise HostsDirRefused(f"{self.path}, {what}: {place}{error.strerror}") from error


def _is_made_by_peerd(folder: Path) -> bool:
    """Return whether peerd has created the folder, and its `hosts.toml` was not edited since."""
    record = folder / Before.NO_FOLDER
    file = folder / FILE
    return exists(record) and exists(file) and not _is_edited(file, record)


def _is_edited(file: Path, before: Path) -> bool:
    """Return whether `file` was edited after peerd was added to it. `before` is the saved original.

    `before` may be a symbolic link. If the link's target is newer than `file`, and `file` still has peerd's lines, then
    `file` counts as out of date, not as edited.
    """
    text = _read(file)
    if hosts_toml.remove(text) == hosts_toml.remove(_read(before)):
        return False
    is_outdated = before.is_symlink() and before.stat().st_mtime_ns > file.stat().st_mtime_ns
    return not (is_outdated and hosts_toml.is_installed(text))


def _install_file(folder: Path, mirror: Mirror, hidden: HostSettings | None) -> Outcome:
    """Add peerd to the `hosts.toml` of an existing folder. The file may be missing.

    If peerd has created the folder, `hidden` has the settings that containerd would read from other folders if this
    folder did not exist. Otherwise `hidden` is None.
    """
    file = folder / FILE
    if file.is_symlink() and not exists(file):
        raise HostsTomlRefused(f"it is a symbolic link to {file.readlink()}, which does not exist")
    current = _read(file) if exists(file) else None
    record, base = _update_record(folder, current)
    # The file was not edited, but the settings that it hides may have been.
    is_outdated = hidden is not None and record is Before.NO_FOLDER and base != hidden.text
    if hidden is not None and is_outdated:
        base = hidden.text
    if not hosts_toml.has_hosts(base):
        own_certificates = certificates_in(folder, "")
        certificates = own_certificates if own_certificates.ca or own_certificates.client or hidden is None else hidden
        mirror = replace(mirror, ca=certificates.ca, client=certificates.client)
    new_text = hosts_toml.install(base, mirror)
    if hidden is not None and is_outdated:
        _write(folder / Before.NO_FOLDER, base, mode=_mode_for(hidden))
        if hidden.is_private and current is not None:
            file.chmod(_PRIVATE_MODE)
    if new_text == current:
        return Outcome.UNCHANGED
    if record is None:
        _record_original(folder, current)
    _write(file, new_text, like=file if current is not None else None, mode=_mode_for(hidden))
    return Outcome.INSTALLED


def _mode_for(hidden: HostSettings | None) -> int:
    """Return the mode for a new file with a copy of these settings, whose headers may contain a password."""
    return _PRIVATE_MODE if hidden is not None and hidden.is_private else _FILE_MODE


def _update_record(folder: Path, current: str | None) -> tuple[Before | None, str]:
    """Update the saved original of a `hosts.toml` if another program has edited or deleted the file.

    `current` is the file's text, or None if the file is missing. Returns two values:

    - which `…before-peerd` file now exists, or None if none does;
    - the text to which peerd's block should be added.
    """
    base = hosts_toml.remove(current or "")
    record = _record_of(folder)
    if record is Before.FILE and current is None:
        (folder / record).unlink()  # Another program has deleted the file, so there is nothing to restore.
        return None, base
    if record is None or current is None:
        return record, base
    if _is_edited(folder / FILE, folder / record):
        return _replace_record(folder, record, base), base
    return record, hosts_toml.remove(_read(folder / record))


def _record_of(folder: Path) -> Before | None:
    """Return which `…before-peerd` file a folder contains, or None. That file records what existed before peerd."""
    return next((before for before in Before if os.path.lexists(folder / before)), None)


def _replace_record(folder: Path, record: Before, base: str) -> Before:
    """Save `base` as the original that `restore` puts back. `base` is the edited file's text without peerd's block."""
    _write(folder / Before.FILE, base, like=folder / FILE)
    if record is not Before.FILE:
        (folder / record).unlink()
    return Before.FILE


def _record_original(folder: Path, current: str | None) -> None:
    """Record the original `hosts.toml`, or its absence, before peerd changes it for the first time."""
    file = folder / FILE
    record = folder / Before.FILE
    if current is None:
        _write(folder / Before.NO_FILE, "")
    elif hosts_toml.is_installed(current):
        # peerd's block is in the file, but the record was lost.
        _write(record, hosts_toml.remove(current), like=file)
    else:
        try:
            # A hard link to the file keeps its owner and times. If it is a symbolic link, this links to the link
            # itself.
            os.link(file, record, follow_symlinks=False)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.EMLINK, errno.EXDEV, errno.ENOSYS):
                raise
            _write(record, current, like=file)
        sync(folder)


def _has_block(file: Path) -> bool:
    """Return whether a file contains the block of lines that peerd adds. The file need not be valid UTF-8."""
    return is_file(file) and hosts_toml.is_installed(_lossy_text(file))


def _lossy_text(file: Path) -> str:
    """Return the text of a file to show to users. Bytes that are not valid UTF-8 are replaced."""
    return file.read_bytes().decode(errors="replace")


def _restore_original(record: Path, file: Path) -> None:
    """Replace the file by the recorded original, atomically."""
    if os.path.lexists(file) and os.path.samestat(record.lstat(), file.lstat()):
        # Both names belong to one file, as after a crash before the first write. rename(2) does nothing then.
        record.unlink()
    else:
        record.rename(file)


def _read(file: Path) -> str:
    """Return the text of a file. Line ends are not translated."""
    return file.read_bytes().decode()


def _write(file: Path, text: str, *, like: Path | None = None, mode: int = _FILE_MODE) -> None:
    """Replace a file atomically, and sync it to disk. It gets the mode and owner of the file `like`, or else `mode`."""
    temporary = file.with_name(NEW_FILE)
    temporary.unlink(missing_ok=True)  # Another user may have opened a leftover file.
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as opened:
        opened.write(text.encode())
        if like is not None:
            status = like.stat()
            os.fchown(opened.fileno(), status.st_uid, status.st_gid)
            os.fchmod(opened.fileno(), status.st_mode & 0o7777)
        else:
            os.fchmod(opened.fileno(), mode)
        opened.flush()
        os.fsync(opened.fileno())
    temporary.rename(file)
    sync(file.parent)
