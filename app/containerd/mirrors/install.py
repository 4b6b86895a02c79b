"""Writes and restores the mirror files for a node's options. Used by `serve` at its start, and by `peerd hosts`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from os.path import realpath
from pathlib import Path
from typing import Protocol

from app.containerd.config import DEFAULT_MIRROR_FOLDERS, USUAL_MIRROR_FOLDER, ConfigUnreadable, read_config, release_at
from app.containerd.mirrors import managed_list
from app.containerd.mirrors.hosts_dir import HostsDir, HostsDirRefused
from app.containerd.mirrors.hosts_toml import node_url
from app.containerd.mirrors.originals import Outcome
from app.containerd.mirrors.registry_name import DEFAULT, RegistryName
from app.settings.values import Address, MirroredRegistry, RegistryLocation


class MirrorOptions(Protocol):
    """The settings of a node that determine its mirror files."""

    @property
    def hosts(self) -> tuple[MirroredRegistry, ...]:
        """`--hosts`."""

    @property
    def hosts_dir(self) -> Path | None:
        """`--hosts-dir`."""

    @property
    def containerd_config(self) -> Path:
        """`--containerd-config`."""

    @property
    def containerd_socket(self) -> Path:
        """`--containerd-socket`."""

    @property
    def http_addr(self) -> Address:
        """`--http-addr`."""

    @property
    def registry(self) -> tuple[RegistryLocation, ...]:
        """`--registry`."""


@dataclass(frozen=True, slots=True)
class Done:
    """The result for one registry.

    Attributes:
        name: of the registry, or of its folder.
        outcome: None if it was refused.
        refusal: the reason, if it was refused.
    """

    name: str
    outcome: Outcome | None
    refusal: str | None = None


def search_path(options: MirrorOptions) -> tuple[Path, ...]:
    """The folders that containerd searches, in its order; only `--hosts-dir` if containerd's configuration lacks it.

    If the configuration cannot be read, containerd may still run with the previous one. Mirror files then keep the
    settings that registries have in the usual folders.
    """
    try:
        folders = read_config(options.containerd_config, release_at(options.containerd_socket)).config_path
    except ConfigUnreadable:
        folders = DEFAULT_MIRROR_FOLDERS
    if options.hosts_dir is not None and realpath(options.hosts_dir) not in map(realpath, folders):
        return (options.hosts_dir,)
    return folders or (USUAL_MIRROR_FOLDER,)


def mirror_folder(options: MirrorOptions) -> HostsDir:
    """`--hosts-dir`, by the name that containerd's configuration has for it, or the first folder that containerd searches."""
    folders = search_path(options)
    index = [*map(realpath, folders)].index(realpath(options.hosts_dir)) if options.hosts_dir is not None else 0
    return HostsDir(folders[index], folders[index + 1 :])


def former_folders(options: MirrorOptions, folder: HostsDir) -> tuple[HostsDir, ...]:
    """Other folders in which there may be mirrors, because containerd or peerd used them earlier: the usual one."""
    is_only = options.hosts_dir is not None or folder.path.resolve() == USUAL_MIRROR_FOLDER.resolve()
    return () if is_only else (HostsDir(USUAL_MIRROR_FOLDER),)


def mirrored_registries(options: MirrorOptions, folder: HostsDir) -> tuple[MirroredRegistry, ...]:
    """The registries of `--hosts`, and with `_default` also those that only have an entry in a later folder.

    containerd reads a `_default` before a later folder, so these registries need their own files to keep their
    settings. Later folders that peerd may not list are left out.
    """
    named = {RegistryName(one.name) for one in options.hosts}
    if RegistryName(DEFAULT) not in named:
        return options.hosts
    try:
        hidden = [registry for registry in folder.registries_only_in_later_folders() if registry not in named]
    except HostsDirRefused:
        return options.hosts
    return (*options.hosts, *(MirroredRegistry(registry.text, "https") for registry in hidden))


def mirror_url(options: MirrorOptions) -> str:
    """The URL at which containerd reaches this node."""
    return node_url(options.http_addr.host, options.http_addr.port)


def install_mirrors(
    options: MirrorOptions, folder: HostsDir | None = None, *, only: Callable[[RegistryName], bool] | None = None
) -> list[Done]:
    """Make this node the first host of every registry of `--hosts`, even if some of them are refused. Blocks.

    `folder` is the `mirror_folder`, if the caller has it already: finding it requires containerd's version. `only`
    selects registries. It is called while no other process changes the files.
    """
    folder, url = folder or mirror_folder(options), mirror_url(options)

    def install(mirrored: MirroredRegistry) -> Outcome:
        registry = RegistryName(mirrored.name)
        return folder.install(registry, url, server=_server(mirrored, options.registry), only=only)

    return [_result_of(one.name, partial(install, one)) for one in mirrored_registries(options, folder)]


def keep_mirrors(options: MirrorOptions, folder: HostsDir | None = None) -> list[Done]:
    """Install the mirrors, and restore files that peerd wrote earlier for other registries or in another folder. Blocks.

    A node with `--hosts` serves only these registries, so a file for another one would only delay each pull by a
    request.
    """
    folder = folder or mirror_folder(options)
    done = install_mirrors(options, folder)
    names = [name for one in mirrored_registries(options, folder) for name in RegistryName(one.name).folders]
    named = {(folder.path / name).resolve() for name in names}  # Folders may be symbolic links to each other.
    done += _restore_if(folder, lambda path: path.resolve() not in named)
    for former in former_folders(options, folder):
        if not managed_list.registries(
            former.path
        ):  # Otherwise another node with another containerd keeps its mirrors there.
            done += _restore_if(former, lambda path: _has_host(path, mirror_url(options)))
    return done


def restore_mirrors(options: MirrorOptions, folder: HostsDir | None = None) -> list[Done]:
    """Restore the files of `--hosts`, or all files if it names none. Blocks. Raises HostsDirRefused.

    `folder` is one of the `former_folders`; None for the one in use.
    """
    folder = folder or mirror_folder(options)
    if options.hosts:
        names = [one.name for one in mirrored_registries(options, folder)]
        return [_result_of(name, partial(folder.restore, RegistryName(name))) for name in names]
    return [_result_of(name, partial(folder.restore_folder, name)) for name in folder.installed_folders()]


def _restore_if(folder: HostsDir, is_selected: Callable[[Path], bool]) -> list[Done]:
    """Restore the files in those folders for which `is_selected` is true."""
    try:
        selected = [name for name in folder.installed_folders() if is_selected(folder.path / name)]
    except HostsDirRefused as error:
        return [Done("others", None, str(error))]
    return [_result_of(name, partial(folder.restore_folder, name)) for name in selected]


def _has_host(folder: Path, url: str) -> bool:
    file = folder / "hosts.toml"
    return file.exists() and f'"{url}"' in file.read_text(errors="replace")


def _result_of(name: str, change: Callable[[], Outcome]) -> Done:
    try:
        return Done(name, change())
    except HostsDirRefused as error:
        return Done(name, None, str(error))


def _server(mirrored: MirroredRegistry, registries: tuple[RegistryLocation, ...]) -> str | None:
    """The URL of the registry itself, if the options name another than the usual one."""
    for location in registries:
        if location.name == mirrored.name:
            return location.url
    return f"http://{mirrored.name}" if mirrored.scheme == "http" else None
