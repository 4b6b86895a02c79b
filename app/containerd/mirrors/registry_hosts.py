"""Reads from a registry's mirror file which hosts containerd would ask after this node.

containerd's rules (`parseHostsFile` and `parseHostConfig` in `remotes/docker/config/hosts.go`): it asks the hosts in
the order of their tables, and then `server`, whose settings are outside of all tables. Without `server`, that is the
registry itself, with all capabilities.
"""

import posixpath
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, listed, lower_keys, shared_tls, tls_of
from app.containerd.mirrors.lookup import FILE, entry_of
from app.containerd.mirrors.registry_name import RegistryName
from app.settings.registry_hosts import RegistryHost, RegistryHosts
from app.settings.values import Address, JoinTarget

# They describe the connection or the body, so Go or peerd sets them for each request.
_OWN_HEADERS = frozenset(("Host", "Accept-Encoding", "Connection", "Content-Length", "Transfer-Encoding"))
_HEADER = re.compile(r"[\w!#$%&'*+.^`|~-]+: [ -~]*", re.ASCII)
_NO_LOGINS = "private images that need a token are not shared"


def registry_hosts(roots: Iterable[Path], registry: str, node: Address) -> RegistryHosts:
    """The hosts of `registry`. `roots` is the search path, and `node` this node's `--http-addr`. Blocks."""
    try:
        folder = entry_of(RegistryName(registry), roots)
        if folder is None or not (file := folder / FILE).exists():
            return RegistryHosts()
        *mirrors, server = _hosts(hosts_toml.remove(text := file.read_bytes().decode()))
        # An administrator may have added this node by hand. containerd has then tried the hosts before it already.
        first = next((place for place, host in enumerate(mirrors) if _is_node(host, node)), 0)
        hosts = [host for host in mirrors[first:] if not _is_node(host, node)]
        if hosts[-1:] == [server]:
            del hosts[-1]
        problem = (
            f"{file} gives this node a ca, client or skip_verify that another host lacks; remove it, or run "
            f"peerd hosts install again. Until then, {_NO_LOGINS}"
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
    """Whether a table for this node has more than `shared_tls`, as in files of 0.3.0. Raises as `_hosts`."""
    document, default = hosts_toml.parse(text), RegistryName(registry).server or registry
    server = str(lower_keys(document).get("server") or default)
    tables = [*document.get("host", {}).items(), (server, document)]
    own = [table for url, table in tables if _is_node(_host(url, table), node)]
    others = [(url, table) for url, table in tables if not _is_node(_host(url, table), node)]
    allowed = shared_tls([*others, (default, {})] if document in own else others)
    return any(one not in allowed for table in own for one in tls_of(table))


def _hosts(text: str) -> Iterator[RegistryHost]:
    """Raises HostsTomlRefused or ValueError."""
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
    """Raises ValueError."""
    given = lower_keys(lower_keys(table).get("header"))
    headers = {name.title(): ", ".join(map(str, listed(value))) for name, value in given.items()}
    for name, value in headers.items():
        if not _HEADER.fullmatch(f"{name}: {value}"):
            raise ValueError(f"the header {name!r} has characters that peerd cannot send")
    return tuple((name, value) for name, value in headers.items() if name not in _OWN_HEADERS)


def _is_node(host: RegistryHost, node: Address) -> bool:
    """Whether a host is this node: by its address, or by the headers of peerd's tables. Raises ValueError."""
    if host.api is None:
        return False
    url, headers = urlsplit(host.api), dict(host.headers)
    name = url.hostname or ""
    is_here = name == node.host or JoinTarget(name, node.port).at(node.port).is_loopback
    has_headers = "Oci-Namespace" in headers or "max-stale" in headers.get("Cache-Control", "")
    return has_headers or (is_here and url.port == node.port)
