"""Reads the TLS settings that containerd uses for a registry from its mirror files.

containerd's rules (`ConfigureHosts`, `loadHostDir` and `parseHostConfig` in `remotes/docker/config/hosts.go`): each
`[host."…"]` table has its own `ca`, `client` and `skip_verify`. Those outside of tables are for `server`, or for the
registry itself if the file names no server. Without a usable `hosts.toml`, the certificates in the folder count.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, listed, lower_keys
from app.containerd.mirrors.lookup import FILE, certificates_in, entry_of
from app.containerd.mirrors.registry_name import RegistryName
from app.settings.registry_tls import RegistryTls
from app.settings.values import JoinTarget

_Server = tuple[str, RegistryTls]
"""The URL of a server, empty for the registry itself, and its settings."""


def registry_tls(roots: Iterable[Path], registry: str, host: str, port: int) -> RegistryTls:
    """The settings for `registry`, which this node reaches at `host` and `port`. `roots` is the search path. Blocks.

    A file may name this server more than once. containerd then tries each entry, so their settings are combined.
    """
    servers: list[_Server] = [("", RegistryTls())]
    try:
        if (folder := entry_of(RegistryName(registry), roots)) is not None:
            servers = _servers_in(folder)
    except OSError as error:
        place = Path(error.filename).parent if error.filename else f"the folder for {registry}"
        return RegistryTls(problems=(f"containerd's TLS settings in {place} cannot be read: {error.strerror}",))
    is_local = JoinTarget(host, port).at(port).is_loopback and _is_at(registry, host, port)
    is_named = any(_is_at(url, host, port) for url, _ in servers)
    is_mirror = is_named and not _is_at(RegistryName(registry).server or registry, host, port)
    used = [settings for url, settings in servers if (_is_at(url, host, port) if url else not is_mirror)]
    # containerd trusts a registry on this machine, with any certificate or without TLS, unless `server` names it.
    is_trusted = is_local and not servers[-1][0]
    return RegistryTls(
        ca=tuple(dict.fromkeys(file for one in used for file in one.ca)),
        client=tuple(dict.fromkeys(pair for one in used for pair in one.client)),
        skip_verify=(is_trusted and port != 80) or any(one.skip_verify for one in used),
        may_be_plain=is_trusted and port != 443,
        problems=tuple(problem for one in used for problem in one.problems),
    )


def _servers_in(folder: Path) -> list[_Server]:
    """The servers of a registry's folder in containerd's order. Raises OSError."""
    file = folder / FILE
    try:
        document = hosts_toml.parse(file.read_bytes().decode() if file.exists() else "")
        servers = list(_servers(document, folder))
    except (HostsTomlRefused, TypeError, UnicodeDecodeError) as error:
        cause = "it is not UTF-8; containerd cannot read it either" if isinstance(error, ValueError) else error
        return [("", replace(_certificates(folder), problems=(f"the TLS settings in {file} are ignored: {cause}",)))]
    # containerd 1.6 cannot read a file without hosts, and then uses the certificates.
    return servers if "host" in document else [("", _certificates(folder)), *servers]


def _servers(document: Mapping[str, Any], folder: Path) -> Iterator[_Server]:
    for url, table in document.get("host", {}).items():
        yield url, _settings(_checked(url, table, dict), folder)
    yield _checked("server", lower_keys(document).get("server", ""), str), _settings(document, folder)


def _settings(table: Mapping[str, Any], folder: Path) -> RegistryTls:
    """The settings in one table. Raises TypeError."""

    def path(key: str, value: object) -> Path:
        text = _checked(key, value, str)
        return Path(text if text.startswith("/") else os.path.normpath(folder / text))

    def pair(value: object) -> tuple[Path, Path]:
        match value:
            case [certificate, key]:
                return path("client", certificate), path("client", key or certificate)
            case _:
                return path("client", value), path("client", value)

    keys = lower_keys(table)
    return RegistryTls(
        ca=tuple(path("ca", value) for value in listed(keys.get("ca", []))),
        client=tuple(pair(value) for value in listed(keys.get("client", []))),
        skip_verify=_checked("skip_verify", keys.get("skip_verify", False), bool),
    )


def _certificates(folder: Path) -> RegistryTls:
    found = certificates_in(folder, "")
    return RegistryTls(
        ca=tuple(folder / name for name in found.ca),
        client=tuple((folder / certificate, folder / key) for certificate, key in found.client),
    )


def _is_at(url: str, host: str, port: int) -> bool:
    """Whether `url`, whose scheme is optional, names this server. With TLS settings, containerd tries https first."""
    try:
        parts = urlsplit(url if "://" in url else f"https://{url}")
        ports = {parts.port} if parts.port else {443, 80 if parts.scheme == "http" else 443}
    except ValueError:
        return False
    return (parts.hostname or "").removesuffix(".") == host and port in ports


def _checked(key: str, value: object, kind: type) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f'"{key}" has the invalid value {value!r}; containerd cannot read the file either')
    return value
