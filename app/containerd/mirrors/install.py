"""Writes and restores the `hosts.toml` files that a node's options ask for. Used by `serve` and `peerd hosts`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from os.path import realpath
from pathlib import Path

from app.containerd.config import DEFAULT_MIRROR_FOLDERS, USUAL_MIRROR_FOLDER, ConfigUnreadable, config_at, release_at
from app.containerd.mirrors import managed_list
from app.containerd.mirrors.hosts_dir import HostsDir, HostsDirRefused, Outcome
from app.containerd.mirrors.lookup import DEFAULT, RegistryName
from app.paths import exists
from app.settings import Settings
from app.settings.values import MirroredRegistry


@dataclass(frozen=True, slots=True)
class MirrorResult:
    """The result of installing or restoring one registry's `hosts.toml`.

    Attributes:
        name: the name of the registry, or of its folder.
        outcome: what was done, or None if the file could not be changed.
        refusal: why the file could not be changed, or None after success.
    """

    name: str
    outcome: Outcome | None
    refusal: str | None = None


def search_path(settings: Settings) -> tuple[Path, ...]:
    """Return the folders in which containerd searches for `hosts.toml` files, in its order.

    The folders come from `config_path` in containerd's configuration, with these exceptions:

    - If the configuration is unreadable, containerd's default folders are assumed. containerd may still be running with
      an earlier configuration, and peerd's files must preserve the registries' settings in these folders.
    - If `--hosts-dir` is set and is not among the folders, the result is only `--hosts-dir`.
    - If there are no folders, the result is /etc/containerd/certs.d.
    """
    socket = settings.containerd_socket
    try:
        folders = config_at(socket, settings.containerd_config, release_at(socket)).config_path
    except ConfigUnreadable:
        folders = DEFAULT_MIRROR_FOLDERS
    if settings.hosts_dir is not None and realpath(settings.hosts_dir) not in map(realpath, folders):
        return (settings.hosts_dir,)
    return folders or (USUAL_MIRROR_FOLDER,)


def mirror_folder(settings: Settings) -> HostsDir:
    """Return the folder to which peerd writes: `--hosts-dir`, or else the first folder that containerd searches.

    If containerd's configuration reaches `--hosts-dir` through a symbolic link, the result has the path of that link.
    """
    folders = search_path(settings)
    index = [*map(realpath, folders)].index(realpath(settings.hosts_dir)) if settings.hosts_dir is not None else 0
    return HostsDir(folders[index], folders[index + 1 :])


def former_folders(settings: Settings, folder: HostsDir) -> tuple[HostsDir, ...]:
    """Return the folders that may still have `hosts.toml` files from peerd because `config_path` has since changed.

    The only such folder is /etc/containerd/certs.d, which peerd uses while `config_path` is not set. The result is
    empty if /etc/containerd/certs.d is the current `folder`, or if `--hosts-dir` is set.
    """
    is_only = settings.hosts_dir is not None or folder.path.resolve() == USUAL_MIRROR_FOLDER.resolve()
    return () if is_only else (HostsDir(USUAL_MIRROR_FOLDER),)


def mirrored_registries(settings: Settings, folder: HostsDir) -> tuple[MirroredRegistry, ...]:
    """Return the registries that need a `hosts.toml` from peerd: those of `--hosts`, and sometimes more.

    If `--hosts` includes `_default`, containerd finds peerd's `_default` folder and no longer searches the later
    folders of `config_path`. Registries that are configured only in those folders would lose their settings, so they
    need their own files too. They are left out if peerd cannot list those folders.
    """
    named = {RegistryName(one.name) for one in settings.hosts}
    if RegistryName(DEFAULT) not in named:
        return settings.hosts
    try:
        hidden = [registry for registry in folder.registries_only_in_later_folders() if registry not in named]
    except HostsDirRefused:
        return settings.hosts
    return (*settings.hosts, *(MirroredRegistry(registry.text, "https") for registry in hidden))


def mirror_url(settings: Settings) -> str:
    """Return the URL at which containerd reaches this node."""
    return f"https://{settings.http_addr.mirror_listener}"


def install_mirrors(
    settings: Settings, folder: HostsDir | None = None, *, only: Callable[[RegistryName], bool] | None = None
) -> list[MirrorResult]:
    """Make this node the first host of every registry of `--hosts`, and return a result for each. Blocks.

    A failure for one registry does not stop the others. `folder` is the folder to write to; by default, it is looked
    up, which may take a request to containerd. `only` is an optional filter, which is called with the folder locked:
    registries for which it returns False are skipped.
    """
    folder = folder or mirror_folder(settings)
    url = mirror_url(settings)

    def install(mirrored: MirroredRegistry) -> Outcome:
        """Install peerd for one registry.

        The server is the URL from `--registry`, or the `http://` URL from `--hosts`, or else the default.
        """
        plain = f"http://{mirrored.name}" if mirrored.scheme == "http" else None
        server = next((one.url for one in settings.registry if one.name == mirrored.name), plain)
        return folder.install(RegistryName(mirrored.name), url, server=server, only=only)

    results = [_result_of(one.name, partial(install, one)) for one in mirrored_registries(settings, folder)]
    return results + _remove_unused_certificates(folder)


def manage_mirrors(settings: Settings, folder: HostsDir | None = None) -> list[MirrorResult]:
    """Add peerd to the `hosts.toml` files for `--hosts`, and restore the files that no longer need peerd. Blocks.

    A file no longer needs peerd if it is in a folder that peerd has stopped using, or if its registry is not in
    `--hosts`. peerd does not serve such a registry, so asking peerd would only add a useless request to each pull.
    """
    folder = folder or mirror_folder(settings)
    results = install_mirrors(settings, folder)
    names = [name for one in mirrored_registries(settings, folder) for name in RegistryName(one.name).folders]
    named = {(folder.path / name).resolve() for name in names}  # Folders may be symbolic links to each other.
    results += _restore_if(folder, lambda path: path.resolve() not in named)
    for former in former_folders(settings, folder):
        # If the folder has a managed list, a node that serves another containerd maintains the files there.
        if not managed_list.registries(former.path):
            results += _restore_if(former, lambda path: _has_host(path, mirror_url(settings)))
    return results


def restore_mirrors(settings: Settings, folder: HostsDir | None = None) -> list[MirrorResult]:
    """Restore the `hosts.toml` files of the registries in `--hosts`, or of all registries if `--hosts` is empty.

    `folder` is one of the `former_folders`, or None for the current folder. Blocks. Raises HostsDirRefused.
    """
    folder = folder or mirror_folder(settings)
    folder.remove_unused_link()
    if settings.hosts:
        names = [one.name for one in mirrored_registries(settings, folder)]
        results = [_result_of(name, partial(folder.restore, RegistryName(name))) for name in names]
    else:
        results = [_result_of(name, partial(folder.restore_folder, name)) for name in folder.installed_folders()]
    return results + _remove_unused_certificates(folder)


def _restore_if(folder: HostsDir, is_selected: Callable[[Path], bool]) -> list[MirrorResult]:
    """Restore the files in those folders for which `is_selected` is true."""
    try:
        selected = [name for name in folder.installed_folders() if is_selected(folder.path / name)]
    except HostsDirRefused as error:
        return [MirrorResult("others", None, str(error))]
    results = [_result_of(name, partial(folder.restore_folder, name)) for name in selected]
    return results + _remove_unused_certificates(folder)


def _remove_unused_certificates(folder: HostsDir) -> list[MirrorResult]:
    """Delete peerd's unused certificates in `folder`. Returns a result only for a failure."""
    try:
        folder.remove_unused_certificates()
    except HostsDirRefused as error:
        return [MirrorResult("others", None, str(error))]
    return []


def _has_host(folder: Path, url: str) -> bool:
    file = folder / "hosts.toml"
    return exists(file) and f'"{url}"' in file.read_text(errors="replace")


def _result_of(name: str, change: Callable[[], Outcome]) -> MirrorResult:
    try:
        return MirrorResult(name, change())
    except HostsDirRefused as error:
        return MirrorResult(name, None, str(error))
