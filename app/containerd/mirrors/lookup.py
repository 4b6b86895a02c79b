"""Finds the folder and the settings that containerd uses for a registry.

containerd 1.6 and 2.x follow the same rules:

1. The folders of `config_path` are searched in order. The search ends at the first folder that has a subfolder for the
   registry or a `_default`, whatever that subfolder contains.
2. Of the subfolders `<host>_<port>_`, `<host>:<port>` and `_default`, only the first that exists is read.
3. Certificate files are looked for only in a subfolder without a `hosts.toml`.

In containerd's source, see `hostDirFromRoots` of the CRI plugin, and `HostDirFromRoot`, `loadHostDir`, `loadCertFiles`,
`hostDirectory` and `hostPaths` in `remotes/docker/config/hosts.go` and `config_unix.go`.

From 2.1 on, containerd pulls by its transfer service unless a setting such as `discard_unpacked_layers` prevents that.
The service does not split `config_path` at colons (containerd's issue 12808). So it takes the default of 2.2 and newer,
`/etc/containerd/certs.d:/etc/docker/certs.d`, for a single path. That path does not exist, so containerd silently uses
no mirror. As a workaround, peerd creates a symbolic link at that path, which leads to the folder with its files.
"""

import os
import re
import stat
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from app import docker_hub
from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.hosts_toml import HostsTomlRefused
from app.paths import exists, is_dir
from app.settings.values import JoinTarget, parse_registry_name

FILE = "hosts.toml"

DEFAULT = "_default"
"""The name of the folder that applies to all registries without their own folder."""

_FOLDER_MODE = 0o755
_PORT_IN_FOLDER = re.compile(r"(?P<host>.+)_(?P<port>[0-9]{1,5})_")


@dataclass(frozen=True, slots=True)
class RegistryName:
    """The name of a registry: `host`, `host:port`, `[IPv6]:port` or `_default`, as `parse_registry_name` accepts it.

    It is safe as the name of a folder.
    """

    text: str

    @classmethod
    def of_folder(cls, name: str) -> Self | None:
        """Return the registry to which a folder of this name belongs, or None if the name is no registry's."""
        if port := _PORT_IN_FOLDER.fullmatch(name):
            name = f"{port['host']}:{port['port']}"
        try:
            parse_registry_name(name)
        except ValueError:
            return None
        return cls(name)

    @property
    def folders(self) -> tuple[str, ...]:
        """Names of the registry's folders, in the order in which containerd looks for them, without `_default`."""
        colon = self.text.rfind(":")
        if colon <= 0:
            return (self.text,)
        # containerd assumes that the last colon starts the port, even in an IPv6 address without a port.
        return (f"{self.text[:colon]}_{self.text[colon + 1 :]}_", self.text)

    @property
    def new_folder(self) -> str:
        """The name that peerd gives a new folder for this registry, such as `registry.example_5000_`."""
        return self.text if self.text.endswith("]") else self.folders[0]

    @property
    def server(self) -> str | None:
        """The URL of the registry itself, as containerd would choose it; None for `_default` and for localhost.

        `_default` is for many registries, so no single URL is right. For a registry on localhost, containerd chooses
        between https and http by rules that differ between its releases.
        """
        if self.text == DEFAULT or JoinTarget.parse(self.text).at(443).is_loopback:
            return None
        return docker_hub.URL if self.text == docker_hub.NAME else f"https://{self.text}"

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True)
class HostSettings:
    """The settings in one registry's folder: the text of its `hosts.toml`, or its certificate files.

    If `hosts.toml` has no `host` table, both the text and the certificates are set. Some releases of containerd then
    use the file, and others use the certificates.

    Attributes:
        text: the text of `hosts.toml`, without peerd's block.
        ca: files of certificate authorities.
        client: pairs of certificate and key files.
        is_private: whether other users may not read the text.
    """

    text: str = ""
    ca: tuple[str, ...] = ()
    client: tuple[tuple[str, str], ...] = ()
    is_private: bool = False


def entry_of(registry: RegistryName, roots: Iterable[Path]) -> Path | None:
    """Return the folder within `roots` that containerd reads for `registry`, or None if there is none.

    The result is either the registry's own folder or a `_default` folder.
    """
    names = registry.folders if registry.text == DEFAULT else (*registry.folders, DEFAULT)
    return next((path for root in roots for name in names if exists(path := root / name)), None)


def unused_files(entry: Path, later: Path) -> list[str]:
    """Return the files in the folder `later` whose settings do not take effect.

    containerd reads only the folder `entry`, and ignores `later`. A file is not returned if `entry/hosts.toml` repeats
    its settings or, for a certificate file, refers to it. Raises HostsTomlRefused.
    """
    file = entry / FILE
    settings = hosts_toml.parse(hosts_toml.rebase(file.read_bytes().decode(), f"{entry}/")) if exists(file) else {}
    hidden = settings_in(later, f"{later}/")
    expected = hosts_toml.parse(hidden.text)
    hosts = expected.pop("host", {})
    if not (expected.items() <= settings.items() and hosts.items() <= settings.get("host", {}).items()):
        return [str(later / FILE)]
    used_paths = _flattened([settings.get("ca"), settings.get("client")])
    return [path for path in _flattened([hidden.ca, hidden.client]) if path not in used_paths]


def _flattened(paths: Any) -> list[str]:
    """Return the paths in a `ca` or `client` value, which may be a string, a list, or a list of pairs."""
    if isinstance(paths, list | tuple):
        return [path for part in paths for path in _flattened(part)]
    return [paths] if isinstance(paths, str) else []


def entries(root: Path) -> list[RegistryName]:
    """Return the registries that have a folder in `root`."""
    if not is_dir(root):
        return []
    folders = sorted(path.name for path in root.iterdir() if is_dir(path))
    return [registry for name in folders if (registry := RegistryName.of_folder(name)) is not None]


def settings_in(folder: Path, prefix: str) -> HostSettings:
    """Return the settings that containerd uses from `folder`, with `prefix` added to relative paths.

    Raises HostsTomlRefused if the folder's `hosts.toml` is invalid.
    """
    file = folder / FILE
    text = hosts_toml.remove(file.read_bytes().decode()) if exists(file) else ""
    try:
        found = HostSettings() if hosts_toml.has_hosts(text) else certificates_in(folder, prefix)
        is_private = bool(text) and not (file.stat().st_mode & stat.S_IROTH and folder.stat().st_mode & stat.S_IXOTH)
        return replace(found, text=hosts_toml.rebase(text, prefix), is_private=is_private)
    except HostsTomlRefused as error:
        raise HostsTomlRefused(f"{file}, whose settings it would hide: {error}") from error


def certificates_in(folder: Path, prefix: str) -> HostSettings:
    """Return the certificates that containerd uses from a folder without a `hosts.toml`, by Docker's file names.

    `*.crt` files are certificate authorities. `*.cert` files are client certificates, whose key is in the `.key` file
    of the same name or in the same file. `prefix` is added to each file name.
    """
    names = sorted(entry.name for entry in folder.iterdir() if not is_dir(entry)) if is_dir(folder) else []
    client = []
    for name in names:
        if name.endswith(".cert"):
            key = name.removesuffix(".cert") + ".key"
            client.append((prefix + name, prefix + (key if key in names else name)))
    return HostSettings(ca=tuple(prefix + name for name in names if name.endswith(".crt")), client=tuple(client))


def make_folder(path: Path) -> None:
    """Create a folder and its parents, unless they exist. Raises OSError.

    All users may read them, whatever the umask, because ctr and nerdctl read `hosts.toml` as the user that runs them.
    """
    for folder in reversed([one for one in (path, *path.parents) if not exists(one)]):
        folder.mkdir(exist_ok=True)
        folder.chmod(_FOLDER_MODE)


def joined_path(folders: Sequence[Path]) -> Path:
    """Return the folders of `config_path` joined by colons. containerd's transfer service treats this as one path."""
    return Path(":".join(map(str, folders)))


def link_joined_path(folder: Path, later: Sequence[Path]) -> None:
    """Create a symbolic link to `folder`, at the path `folder:later[0]:later[1]…`. Raises OSError.

    containerd's transfer service looks there, because it does not split `config_path` at colons. Nothing is done if the
    path exists, or if there are no `later` folders.
    """
    path = joined_path([folder, *later])
    if later and not os.path.lexists(path):
        make_folder(path.parent)
        path.symlink_to(_target(folder, path))


def unlink_joined_paths(folder: Path) -> None:
    """Remove the links that `link_joined_path` has created to `folder`, and their empty folders. Raises OSError.

    This includes links that were made for earlier values of `config_path`. peerd recognizes its links by their relative
    target, so administrators' links, which usually have an absolute target, stay.
    """
    for root in [path for path in folder.parent.iterdir() if path.name.startswith(f"{folder.name}:")]:
        links = [path for path in root.rglob("*") if path.is_symlink() and path.readlink() == _target(folder, path)]
        for path in links:
            path.unlink()
            for created in path.parents:
                if any(created.iterdir()):
                    break
                created.rmdir()
                if created == root:
                    break


def _target(folder: Path, name: Path) -> Path:
    """Return the target for a link at `name` to `folder`.

    The target is relative, so that it is valid wherever the common parent folder is mounted.
    """
    return Path(os.path.relpath(folder, name.parent))
