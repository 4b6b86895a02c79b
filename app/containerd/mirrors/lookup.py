"""Finds the settings that containerd uses for a registry.

containerd's rules (`hostDirFromRoots` of the CRI plugin; `HostDirFromRoot`, `loadHostDir` and `loadCertFiles` in
`remotes/docker/config/hosts.go`; the same in 1.6 and 2.x): it searches the folders of `config_path` in their order. The
search ends at the first folder that has an entry for the registry or a `_default`, whatever the entry contains.
Certificates are only searched for in an entry without a `hosts.toml`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.hosts_toml import HostsTomlRefused
from app.containerd.mirrors.registry_name import DEFAULT, RegistryName

FILE = "hosts.toml"


@dataclass(frozen=True, slots=True)
class HostSettings:
    """The settings in one folder: the text of its `hosts.toml`, or its certificates.

    It has both if the file names no hosts, because releases of containerd differ in how they read such a file.

    Attributes:
        text: without peerd's block.
        ca: files of certificate authorities.
        client: pairs of certificate and key files.
    """

    text: str = ""
    ca: tuple[str, ...] = ()
    client: tuple[tuple[str, str], ...] = ()


def entry_of(registry: RegistryName, roots: Iterable[Path]) -> Path | None:
    """The folder that containerd reads for `registry`, if any."""
    names = registry.folders if registry.text == DEFAULT else (*registry.folders, DEFAULT)
    return next((path for root in roots for name in names if (path := root / name).exists()), None)


def unused_files(entry: Path, later: Path) -> list[str]:
    """Files in the folder `later` whose settings have no effect, because containerd stops at the folder `entry`.

    Settings that peerd or an administrator has copied to `entry` do have an effect. Raises HostsTomlRefused.
    """
    file = entry / FILE
    settings = hosts_toml.parse(hosts_toml.rebase(file.read_bytes().decode(), f"{entry}/")) if file.exists() else {}
    hidden = settings_in(later, f"{later}/")
    expected = hosts_toml.parse(hidden.text)
    hosts = expected.pop("host", {})
    if not (expected.items() <= settings.items() and hosts.items() <= settings.get("host", {}).items()):
        return [str(later / FILE)]
    used_paths = _flattened([settings.get("ca"), settings.get("client")])
    return [path for path in _flattened([hidden.ca, hidden.client]) if path not in used_paths]


def _flattened(paths: Any) -> list[str]:
    """The paths of `ca` and `client`, which may be a string, a list, or a list of pairs."""
    if isinstance(paths, list | tuple):
        return [path for part in paths for path in _flattened(part)]
    return [paths] if isinstance(paths, str) else []


def entries(root: Path) -> list[RegistryName]:
    """The registries that have a folder in `root`."""
    if not root.is_dir():
        return []
    folders = sorted(path.name for path in root.iterdir() if path.is_dir())
    return [registry for name in folders if (registry := RegistryName.of_folder(name)) is not None]


def settings_in(folder: Path, prefix: str) -> HostSettings:
    """The settings that containerd uses from `folder`, with `prefix` before relative paths. Raises HostsTomlRefused."""
    file = folder / FILE
    text = hosts_toml.remove(file.read_bytes().decode()) if file.exists() else ""
    try:
        found = HostSettings() if hosts_toml.has_hosts(text) else certificates_in(folder, prefix)
        return replace(found, text=hosts_toml.rebase(text, prefix))
    except HostsTomlRefused as error:
        raise HostsTomlRefused(f"{file}, whose settings it would hide: {error}") from error


def certificates_in(folder: Path, prefix: str) -> HostSettings:
    """The certificates that containerd uses from a folder without a `hosts.toml`, by Docker's file names.

    `*.crt` are authorities. `*.cert` are client certificates, with the key in the `.key` file of the same name or in
    the same file.
    """
    names = sorted(entry.name for entry in folder.iterdir() if not entry.is_dir()) if folder.is_dir() else []
    client = []
    for name in names:
        if name.endswith(".cert"):
            key = name.removesuffix(".cert") + ".key"
            client.append((prefix + name, prefix + (key if key in names else name)))
    return HostSettings(ca=tuple(prefix + name for name in names if name.endswith(".crt")), client=tuple(client))
