"""Collects the facts for `mirroring`: containerd's version, its configuration and its mirror files."""

import os
from pathlib import Path

from app.containerd.config import (
    ConfigUnreadable,
    ContainerdConfig,
    Release,
    VersionUnknown,
    is_missing,
    read_config,
    version_at,
)
from app.containerd.mirrors import (
    HostsTomlRefused,
    RegistryName,
    entry_of,
    hosts_toml,
    joined_path,
    mirror_folder,
    mirror_url,
    mirrored_registries,
    search_path,
    unused_files,
)
from app.containerd.mirrors.registry_name import DEFAULT
from app.doctor.mirroring import ConfigFacts, ContainerdFacts, MirrorFileFacts, MirroringFacts
from app.settings import Settings
from app.upstream.auth.credentials import CredentialFile


def observe_mirroring(settings: Settings, url: str | None = None) -> MirroringFacts:
    """Collect the facts. Blocks for seconds if containerd does not answer.

    `url` is the node's own URL, if it differs from that in the options.
    """
    containerd = observe_containerd(settings.containerd_socket)
    config = observe_config(settings, containerd.version)
    mirrors = observe_mirrors(settings, Release.parse(containerd.version))
    passwords = _unknown_passwords(settings, config, mirrors)
    return MirroringFacts(containerd, config, mirrors, url or mirror_url(settings), passwords)


def _unknown_passwords(settings: Settings, facts: ConfigFacts, mirrors: tuple[MirrorFileFacts, ...]) -> tuple[str, ...]:
    servers = {one.registry for one in mirrors}
    servers |= {url.rpartition("://")[2].partition("/")[0] for one in mirrors for url in one.hosts or ()}
    credentials = CredentialFile(None if settings.consent == "upstream" else settings.registry_auth)
    return tuple(
        host
        for host in (facts.config.passwords if facts.config else ())
        if (host in servers or DEFAULT in servers) and not credentials.find(host, "")
    )


def observe_containerd(path: Path) -> ContainerdFacts:
    """The version of containerd."""
    try:
        return ContainerdFacts(path, version_at(path))
    except VersionUnknown as error:
        return ContainerdFacts(path, None, str(error))


def observe_config(settings: Settings, version: str | None) -> ConfigFacts:
    """The settings for mirrors, as a containerd of this version reads them."""
    path, folder = settings.containerd_config, mirror_folder(settings).path
    try:
        config = read_config(path, Release.parse(version))
    except ConfigUnreadable as error:
        is_forbidden = isinstance(error.__cause__, PermissionError)
        return ConfigFacts(path, None, folder, str(error), is_missing=is_missing(path), is_forbidden=is_forbidden)
    return ConfigFacts(
        path,
        config,
        folder,
        is_linked=joined_path(config.config_path).resolve() == folder.resolve(),
        is_newer=_is_newer(path, config, settings.containerd_socket),
    )


def _is_newer(path: Path, config: ContainerdConfig, socket: Path) -> bool:
    """Whether the file or one of its drop-ins has changed since containerd started and made its socket."""
    drop_ins = config.drop_ins.glob("*.toml") if config.drop_ins else ()
    started_at = _modified_at(socket)
    return started_at > 0 and any(_modified_at(file) > started_at for file in (path, *drop_ins))


def _modified_at(path: Path) -> float:
    """In seconds since the epoch; 0 if the file is missing."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0


def observe_mirrors(settings: Settings, running: Release | None = None) -> tuple[MirrorFileFacts, ...]:
    """What containerd, of the release `running`, reads for each registry that should be mirrored."""
    folder, folders = mirror_folder(settings), search_path(settings)
    names = [one.name for one in mirrored_registries(settings, folder)]
    return tuple(_observe_mirror(folders, folder.path, name, running) for name in names)


def _observe_mirror(folders: tuple[Path, ...], folder: Path, name: str, running: Release | None) -> MirrorFileFacts:
    registry = RegistryName(name)
    file = folder / registry.new_folder / "hosts.toml"
    is_writable = os.access(nearest_existing(folder), os.W_OK)
    try:
        entry = entry_of(registry, folders)
        if entry is None:
            return MirrorFileFacts(name, file, None, is_writable=is_writable)
        file = entry / "hosts.toml"
        text = file.read_bytes().decode() if file.exists() else None
        if text and text.startswith("\ufeff") and running is not None and running.major >= 2:
            raise HostsTomlRefused("it begins with a byte-order mark, so containerd 2 ignores it")
        hosts = tuple(hosts_toml.hosts(text)) if text is not None else None
        later = entry_of(registry, folders[folders.index(entry.parent) + 1 :])
        hidden = tuple(unused_files(entry, later)) if later is not None else ()
        return MirrorFileFacts(name, file, hosts, hidden=hidden, is_writable=is_writable)
    except (HostsTomlRefused, OSError, UnicodeDecodeError) as error:
        return MirrorFileFacts(name, file, None, f"{file}: {error}", is_writable=is_writable)


def nearest_existing(path: Path) -> Path:
    """The path, or its nearest parent that exists and that this process can see."""
    return next(one for one in (path.absolute(), *path.absolute().parents) if os.access(one, os.F_OK))
