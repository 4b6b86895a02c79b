"""Reads from a registry's `hosts.toml` which hosts containerd would ask after this node, and their TLS settings.

containerd's rules (`parseHostsFile` and `parseHostConfig` in `remotes/docker/config/hosts.go`): it asks the hosts in
the order of their tables, and then `server`, whose settings are outside of all tables. Without `server`, that is the
registry itself, with all capabilities.

containerd's rules for TLS (`ConfigureHosts`, `loadHostDir` and `parseHostConfig` in the same file): each `[host."…"]`
table has its own `ca`, `client` and `skip_verify`. At the top level, these keys apply to `server`, or to the registry
itself if the file has no `server`. Without a usable `hosts.toml`, the certificate files in the folder are used.
"""

import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from app.containerd.formats import CA_FILE
from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, listed, lower_keys
from app.containerd.mirrors.lookup import FILE, RegistryName, certificates_in, entry_of
from app.paths import exists
from app.settings.registry_hosts import RegistryHost, RegistryHosts, RegistryTls
from app.settings.values import Address, JoinTarget

# These headers describe the connection or the body, so Go or peerd sets them for each request.
_OWN_HEADERS = frozenset(("Host", "Accept-Encoding", "Connection", "Content-Length", "Transfer-Encoding"))
_HEADER = re.compile(r"[\w!#$%&'*+.^`|~-]+: [ -~]*", re.ASCII)
_SKIP_VERIFY = "skip_verify", True
_NO_LOGINS = "private images that need a token are not shared"


def registry_hosts(roots: Iterable[Path], registry: str, node: Address) -> RegistryHosts:
    """Return the hosts that containerd would ask for `registry` after this node, and any problems with the file.

    `roots` are the folders that containerd searches, and `node` is this node's `--http-addr`. Blocks.
    """
    try:
        folder = entry_of(RegistryName(registry), roots)
        if folder is None or not exists(file := folder / FILE):
            return RegistryHosts()
        *mirrors, server = _hosts(hosts_toml.remove(text := file.read_bytes().decode()))
        # An administrator may have added this node by hand. containerd has then tried the hosts before it already.
        first = next((place for place, host in enumerate(mirrors) if _is_node(host, node)), 0)
        hosts = [host for host in mirrors[first:] if not _is_node(host, node)]
        if hosts[-1:] == [server]:
            del hosts[-1]
        problem = (
            f"{file} gives this node a ca, client or skip_verify that another host lacks; remove it, or run "
            f"peerd hosts install with this node's options. Until then, {_NO_LOGINS}"
        )
        problems = (problem,) if _trusts_too_much(text, registry, node) else ()
        return RegistryHosts((*hosts, RegistryHost() if _is_node(server, node) else server), problems)
    except OSError as error:
        cause = error.strerror
    except (HostsTomlRefused, ValueError) as error:
        cause = str(error)
    problem = f"containerd's mirrors of {registry} are not used, only the registry, and {_NO_LOGINS}: {cause}"
    return RegistryHosts(problems=(problem,))


def _trusts_too_much(text: str, registry: str, node: Address) -> bool:
    """Return whether a host table for this node has a `ca`, `client` or `skip_verify` that another server lacks.

    That is unsafe, because containerd could send the other server's pull secret with these TLS settings (see
    `_shared_tls`). Raises HostsTomlRefused or ValueError if the text is invalid.
    """
    document = hosts_toml.parse(text)
    default = RegistryName(registry).server or registry
    server = str(lower_keys(document).get("server") or default)
    tables = [*document.get("host", {}).items(), (server, document)]
    own = [table for url, table in tables if _is_node(_host(url, table), node)]
    others = [(url, table) for url, table in tables if not _is_node(_host(url, table), node)]
    allowed = _shared_tls([*others, (default, {})] if document in own else others)
    allowed.append(("ca", f"../{CA_FILE.format(host=node.mirror_listener.host)}"))  # It is valid only for this node.
    return any(one not in allowed for table in own for one in _tls_of(table))


def _tls_of(table: object) -> list[tuple[str, Any]]:
    """Return the TLS settings of a host table as (key, value) pairs: each `ca`, each `client`, and `skip_verify`."""
    keys = lower_keys(table)
    files = [(key, one) for key in ("ca", "client") for one in listed(keys.get(key, []))]
    return [*files, _SKIP_VERIFY] if keys.get("skip_verify") is True else files


def _shared_tls(hosts: Iterable[tuple[str, object]]) -> list[tuple[str, Any]]:
    """Return the TLS settings that all of `hosts` have in common. Each host is a pair of URL and TOML table.

    Only these settings are safe in peerd's own host table. peerd may forward the login challenge of any of the hosts,
    and containerd then sends the pull secret with the TLS settings of peerd's table. So one server's `skip_verify`
    could expose the secret for another server.

    If several tables name the same server, their settings are combined, because containerd tries each table. A server
    with `skip_verify` counts as accepting any CA.
    """
    servers: dict[str, list[tuple[str, Any]]] = {}
    for url, table in hosts:
        servers.setdefault(re.sub(r"^https?://|(:443)?(/.*)?$", "", url.lower()), []).extend(_tls_of(table))
    named = [one for tls in servers.values() for one in tls]
    return [
        one
        for position, one in enumerate(named)
        if one not in named[:position]
        and all(one in tls or (one[0] == "ca" and _SKIP_VERIFY in tls) for tls in servers.values())
    ]


def _hosts(text: str) -> Iterator[RegistryHost]:
    """Yield the hosts of a `hosts.toml` in order, and its server last. Raises HostsTomlRefused or ValueError."""
    document = hosts_toml.parse(text)
    for url, table in document.get("host", {}).items():
        yield _host(url, table)
    server = lower_keys(document).get("server")
    yield _host(str(server), document) if server else replace(RegistryHost(), headers=_headers(document))


def _host(url: str, table: object) -> RegistryHost:
    keys = lower_keys(table)
    parts = urlsplit(url if url.startswith("http") else f"https://{url}")
    path = posixpath.normpath(parts.path).rstrip("/") if parts.path else ""
    if not (path.endswith("/v2") or keys.get("override_path")):
        path += "/v2"
    capabilities = {str(one).lower() for one in listed(keys.get("capabilities") or ["pull", "resolve"])}
    api = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{path}"
    return RegistryHost(api, "pull" in capabilities, "resolve" in capabilities, _headers(table))


def _headers(table: object) -> tuple[tuple[str, str], ...]:
    """Return the headers that a host table asks to send. Raises ValueError if one has invalid characters."""
    given = lower_keys(lower_keys(table).get("header"))
    headers = {name.title(): ", ".join(map(str, listed(value))) for name, value in given.items()}
    for name, value in headers.items():
        if not _HEADER.fullmatch(f"{name}: {value}"):
            raise ValueError(f"the header {name!r} has characters that peerd cannot send")
    return tuple((name, value) for name, value in headers.items() if name not in _OWN_HEADERS)


def _is_node(host: RegistryHost, node: Address) -> bool:
    """Return whether a host is this node, judging by its address or by the headers that peerd's tables have.

    Raises ValueError if the host's URL is invalid.
    """
    if host.api is None:
        return False
    url = urlsplit(host.api)
    headers = dict(host.headers)
    name = url.hostname or ""
    is_here = name == node.host or JoinTarget(name, node.port).at(node.port).is_loopback
    has_headers = "Oci-Namespace" in headers or "max-stale" in headers.get("Cache-Control", "")
    return has_headers or (is_here and url.port == node.port) or url.netloc == str(node.mirror_listener)


_Server = tuple[str, RegistryTls]
"""The URL of a server, which is empty for the registry itself, and its TLS settings."""


def registry_tls(roots: Iterable[Path], registry: str, host: str, port: int) -> RegistryTls:
    """Return the TLS settings with which containerd connects to `host` and `port` when it pulls from `registry`.

    `roots` are the folders that containerd searches. A file may name this server more than once. containerd then tries
    each entry, so their settings are combined. Blocks.
    """
    servers: list[_Server] = [("", RegistryTls())]
    try:
        if (folder := entry_of(RegistryName(registry), roots)) is not None:
            servers = _servers_in(folder)
    except OSError as error:
        place = Path(error.filename).parent if error.filename else f"the directory for {registry}"
        return RegistryTls(problems=(f"containerd's TLS settings in {place} cannot be read: {error.strerror}",))
    is_local = JoinTarget(host, port).at(port).is_loopback and _is_at(registry, host, port)
    used = _settings_at(servers, registry, host, port)
    # containerd trusts a registry on localhost, with any certificate or without TLS, unless `server` names it.
    is_trusted = is_local and not servers[-1][0]
    return RegistryTls(
        ca=tuple(dict.fromkeys(file for one in used for file in one.ca)),
        client=tuple(dict.fromkeys(pair for one in used for pair in one.client)),
        skip_verify=(is_trusted and port != 80) or any(one.skip_verify for one in used),
        may_be_plain=is_trusted and port != 443,
        problems=tuple(problem for one in used for problem in one.problems),
    )


def _settings_at(servers: list[_Server], registry: str, host: str, port: int) -> list[RegistryTls]:
    """Return the TLS settings of the `servers` at `host` and `port`.

    In `servers`, an empty URL stands for the registry itself. The registry's settings apply to every address that is
    not a listed mirror, for example to a token server.
    """
    is_named = any(_is_at(url, host, port) for url, _ in servers)
    is_mirror = is_named and not _is_at(RegistryName(registry).server or registry, host, port)
    return [settings for url, settings in servers if (_is_at(url, host, port) if url else not is_mirror)]


def _servers_in(folder: Path) -> list[_Server]:
    """Return the servers of a registry's folder in containerd's order. Raises OSError."""
    file = folder / FILE
    try:
        document = hosts_toml.parse(file.read_bytes().decode() if exists(file) else "")
        hosts = document.get("host", {}).items()
        servers = [(url, _settings(_checked(url, table, dict), folder)) for url, table in hosts]
        servers.append((_checked("server", lower_keys(document).get("server", ""), str), _settings(document, folder)))
    except (HostsTomlRefused, TypeError, UnicodeDecodeError) as error:
        cause = "it is not UTF-8; containerd cannot read it either" if isinstance(error, ValueError) else error
        return [("", replace(_certificates(folder), problems=(f"the TLS settings in {file} are ignored: {cause}",)))]
    # containerd 1.6 cannot read a file without hosts, and then uses the certificates.
    return servers if "host" in document else [("", _certificates(folder)), *servers]


def _settings(table: Mapping[str, Any], folder: Path) -> RegistryTls:
    """Return the TLS settings in one table. Raises TypeError if a value has the wrong type."""

    def path(key: str, value: object) -> Path:
        text = _checked(key, value, str)
        return Path(text if text.startswith("/") else os.path.normpath(folder / text))

    def pair(value: object) -> tuple[Path, Path]:
        certificate, key = value if isinstance(value, list) and len(value) == 2 else (value, value)
        return path("client", certificate), path("client", key or certificate)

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
    """Return whether `url` points to the server at `host` and `port`. The URL's scheme is optional.

    An `http` URL without a port matches 443 too, because containerd tries https first if it has TLS settings.
    """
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
