"""Adds peerd to the text of a `hosts.toml` as its first host, and removes it again. No I/O.

containerd tries the hosts in the order of the file, and then its `server` (docs/hosts.md in containerd). peerd adds
blocks of lines, each between two marker comments. The first block goes between the file's top-level keys and its first
table, so that no existing line has to change.

Only containerd knows whether it can reach the registry: it may have a proxy that peerd lacks. So the first block tells
peerd not to respond with a stale tag (the last known digest of a tag that peerd cannot check now). A second block at
the end of the file lists the registry, and then peerd again, this time with stale tags allowed.

    ca = "/etc/ssl/corp.pem"            original
    # peerd begins: …
    capabilities = ["pull", "push"]     for tags, the copy of `server` below takes its place
    server = "https://ghcr.io"          only if the original has none

    [host."https://127.5.0.1:61000"]
    capabilities = ["pull", "resolve"]
    dial_timeout = "15s"
    ca = "../peerd-127.5.0.1.pem"

    [host."https://127.5.0.1:61000".header]
    OCI-Namespace = "ghcr.io"
    Cache-Control = "max-stale=0"

    # peerd ends.
    # Our cache.                        original
    [host."https://cache.example"]
    ca = "/etc/ssl/corp.pem"
    # peerd begins: …
    [host."https://ghcr.io"]            with the settings of `server`
    …
    [host."https://127.5.0.1:61000/v2"] the same API under another name, with Cache-Control = "max-stale"
    …
    # peerd ends.

So `remove(install(text, …)) == text` for every text without such blocks or a byte-order mark, and administrators' files
keep their comments and their order. Before the result is returned, it is parsed and compared with the intended
settings.
"""

import re
import tomllib
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any
from urllib.parse import urlsplit

import tomlkit
from tomlkit.exceptions import TOMLKitError

from app.containerd.formats import BLOCK_BEGIN, BLOCK_END, CA_FILE, NO_LINE_END
from app.errors import PeerdError

DIAL_TIMEOUT = "15s"
"""How long containerd waits for a connection to peerd, or to the token server in a challenge from peerd.

The time includes DNS, where each name server that does not respond costs five seconds. The setting needs containerd 2.1
or newer. containerd 1.6 and 1.7 ignore it and wait 30 s (tested with 1.6).
"""

_ONLY_ERRORS = "max-stale=1"
"""The `Cache-Control` of peerd's second entry in a file that cannot list the registry, such as `_default`.

containerd asks the registry only after that entry, so it gets no more stale tags than the first. The entry exists to
report the cause of a failure: containerd 2 would show the first entry's 404 instead of a failed login or connection.
"""

# A node reads its `hosts.toml` files every 30 seconds, and parsing takes milliseconds. Each registry has up to four
# texts.
_CACHE_SIZE = 4096

_SERVER_KEYS = ("ca", "client", "skip_verify", "override_path", "dial_timeout", "header")
"""The keys outside of all tables that configure the connection to `server`."""

# Some Windows editors start a file with this mark. containerd 1 skips it, but containerd 2 ignores such a file. So
# peerd's files have none.
_BYTE_ORDER_MARK = "\ufeff"


def _line_pattern(comment: str) -> re.Pattern[str]:
    """Return a pattern for the line `comment` as editors may save it: indented, with another line end, or with none."""
    return re.compile(rf"^[ \t]*{re.escape(comment.rstrip())}[ \t]*\r?(?:\n|\Z)", re.MULTILINE)


_BEGIN_LINE = _line_pattern(BLOCK_BEGIN)
_NO_LINE_END_LINE = _line_pattern(NO_LINE_END)
_END_LINE = _line_pattern(BLOCK_END)
_LINE_END = re.compile(r"\r?\n\Z")
_HEADER = re.compile(r"^[ \t]*\[", re.MULTILINE)


class HostsTomlRefused(PeerdError):
    """peerd cannot be added to a file without changing its meaning, or containerd cannot read the file either."""


@dataclass(frozen=True, slots=True)
class Mirror:
    """What peerd adds to a file.

    Attributes:
        url: URL of this node's mirror listener, e.g. `https://127.5.0.1:61000`.
        server: the URL of the registry itself, which is added if the file has no `server`. None adds no `server`.
        ca: files of certificate authorities. The new `hosts.toml` must list these and the `client` files, because
            containerd discovers certificates by itself only in a folder without a `hosts.toml`.
        client: pairs of certificate and key files.
        registry: the name of the registry, or None in a file that serves several registries. The file makes clients
            send the name in the header `OCI-Namespace`. The header is needed because stargz-snapshotter, unlike
            containerd, does not add `ns` to the URL.
    """

    url: str
    server: str | None
    ca: Sequence[str] = ()
    client: Sequence[tuple[str, str]] = field(default=())
    registry: str | None = None


def node_url(host: str, port: int) -> str:
    """Return the URL of `--http-addr`, with this `host` and `port`, for the configuration of a local client.

    The hosts `::` and `::1` are written as `localhost`, because containerd 1.6 ignores a whole `hosts.toml` if the name
    of a table contains `]`. For these two hosts, the node also listens at 127.0.0.1.
    """
    match host:
        case "0.0.0.0":
            return f"http://127.0.0.1:{port}"
        case "::" | "::1":
            return f"http://localhost:{port}"
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def install(text: str, mirror: Mirror) -> str:
    """Return `text` with peerd as its first host. Blocks that peerd added earlier are replaced.

    If an administrator has added a host with the same URL, that host stays as it is, and nothing is added. Raises
    HostsTomlRefused.
    """
    base = remove(text)
    settings = parse(base)
    if mirror.url in settings.get("host", {}):
        return base
    root, first, last = _additions(mirror, settings)
    position = _end_of_root(base)
    before, after = base[:position], base[position:]
    if after and last:
        installed = _with_block(_with_block(before, root, first) + after, {}, last)
    else:
        installed = _with_block(before, root, first | last) + after
    _check(installed, {**settings, **root, "host": first | settings.get("host", {}) | last}, mirror)
    return installed


def remove(text: str) -> str:
    """Return `text` without peerd's blocks and without a byte-order mark, if it has them."""
    text = text.removeprefix(_BYTE_ORDER_MARK)
    while (block := _find_block(text)) is not None:
        begin, end = block
        before = text[: begin.start()]
        if _NO_LINE_END_LINE.match(text, begin.end()):
            before = _LINE_END.sub("", before)
        text = before + text[end.end() :]
    return text


def is_installed(text: str) -> bool:
    """Return whether `text` contains peerd's block."""
    return _find_block(text.removeprefix(_BYTE_ORDER_MARK)) is not None


def hosts(text: str) -> list[str]:
    """Return the URLs of the hosts in the order in which containerd tries them, with `server` last.

    Raises HostsTomlRefused.
    """
    settings = parse(text)
    server = settings.get("server")
    return [*settings.get("host", {}), *([server] if isinstance(server, str) else ())]


def has_hosts(text: str) -> bool:
    """Return whether a file has a `host` table. Raises HostsTomlRefused.

    Without hosts, containerd 1.6 cannot read the file, and uses the certificates in the folder.
    """
    return "host" in parse(text)


@lru_cache(_CACHE_SIZE)
def rebase(text: str, prefix: str) -> str:
    """Return `text` with `prefix` added to relative paths of certificates, so that it works in another folder.

    containerd resolves relative paths from the folder of the file. Raises HostsTomlRefused.
    """
    parse(text)
    document = tomlkit.parse(text.removeprefix(_BYTE_ORDER_MARK))
    tables: list[Any] = [document, *(table for table in document.get("host", {}).values() if isinstance(table, dict))]
    for table in tables:
        for key in ("ca", "client"):
            if key in table:
                rebased = _rebased(table[key], prefix)
                if rebased != table[key]:
                    table[key] = rebased
    return tomlkit.dumps(document)


def _rebased(value: Any, prefix: str) -> Any:
    if isinstance(value, str):
        return str(value) if value.startswith("/") else prefix + value
    if isinstance(value, list):
        return [_rebased(item, prefix) for item in value]
    return value


def parse(text: str) -> dict[str, Any]:
    """Return the settings in the text of a `hosts.toml`. Raises HostsTomlRefused if containerd cannot read it."""
    return deepcopy(_parsed(text))


@lru_cache(_CACHE_SIZE)
def _parsed(text: str) -> dict[str, Any]:
    text = text.removeprefix(_BYTE_ORDER_MARK)
    try:
        # Both parsers must accept it: `tomllib` is strict, and `tomlkit` writes.
        tomlkit.parse(text)
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, TOMLKitError) as error:
        raise HostsTomlRefused(f"it is not TOML ({error}); containerd cannot read it either") from error
    if not isinstance(document.get("host", {}), dict):
        raise HostsTomlRefused('its "host" is not a table; containerd cannot read it either')
    return document


def _end_of_root(text: str) -> int:
    """Return the offset at which the first table begins, including any comment above it, or `len(text)` if none does.

    A line that begins with `[` is a header only if everything before it is complete TOML. Otherwise the line is inside
    a string or an array.
    """
    for header in _HEADER.finditer(text):
        position = header.start()
        if not _is_complete(text[:position]):
            continue
        while position > 0:
            line = text.rfind("\n", 0, position - 1) + 1
            if not text[line:position].lstrip(" \t").startswith("#") or not _is_complete(text[:line]):
                break
            position = line
        return position
    return len(text)


def _is_complete(text: str) -> bool:
    try:
        tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return False
    return True


def _find_block(text: str) -> tuple[re.Match[str], re.Match[str]] | None:
    """Return the opening and the closing comment of peerd's first block, or None if there is no complete block.

    Stray comments are skipped. If several opening comments precede the closing comment, the last of them counts.
    """
    for end in _END_LINE.finditer(text):
        beginnings = list(_BEGIN_LINE.finditer(text, 0, end.start()))
        if beginnings:
            return beginnings[-1], end
    return None


def _with_block(text: str, root: dict[str, Any], hosts: dict[str, Any]) -> str:
    """Return `text` followed by a peerd block, which has the top-level keys `root` and the tables of `hosts`."""
    document = {**root, "host": hosts}
    begin = BLOCK_BEGIN if text == "" or text.endswith("\n") else f"\n{BLOCK_BEGIN}{NO_LINE_END}"
    return f"{text}{begin}{tomlkit.dumps(document)}\n{BLOCK_END}"


def _additions(mirror: Mirror, settings: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Return what peerd adds to a file: top-level keys, hosts before the file's own hosts, and hosts after them."""
    wanted = {"server": mirror.server, "ca": list(mirror.ca), "client": [list(pair) for pair in mirror.client]}
    root: dict[str, Any] = {key: value for key, value in wanted.items() if value and key not in settings}
    keys = settings | root
    again = f"{mirror.url}/v2"
    other_root = _other_root(mirror, settings, keys)
    never = {"Cache-Control": "max-stale=0"}
    registry = _registry_host(mirror, keys)
    own = partial(_own_keys, mirror)
    if again not in settings.get("host", {}):
        if registry is not None:
            # A `server` with `v2` in its path is the same as its other root.
            last = {url: host for url, host in registry.items() if url not in other_root}
            if last and "server" in keys and "capabilities" not in lower_keys(keys):
                # For tags, the copy takes the place of `server`: asking both would repeat each failed login.
                # For layers, `server` stays: containerd retries a 5xx only at its last host, and the node may be down.
                del last[keys["server"]]["capabilities"]
                root = {"capabilities": ["pull", "push"], **root}
            last[again] = own({"Cache-Control": "max-stale"})
            return root, {mirror.url: own(never), **other_root}, last
        if "server" not in keys:
            return root, {mirror.url: own(never)}, {again: own({"Cache-Control": _ONLY_ERRORS})}
    return root, {mirror.url: own({}), **other_root}, {}


def _registry_host(mirror: Mirror, keys: dict[str, Any]) -> dict[str, Any] | None:
    """Return `{URL: table}`: a host table that repeats the URL and settings of the file's `server`, the registry.

    containerd should try the registry before it asks peerd for a stale tag. But it tries `server` only after all hosts,
    so the registry must be listed as a host too. There are two special results:

    - Empty if no table is needed, because `server` is a host already, or is not asked for tags.
    - None if the table cannot be written. For example, `_default` has no single registry, and containerd 1.6 cannot
      read `]` in a host's URL.
    """
    server = keys.get("server")
    copied = {key: keys[key] for key in _SERVER_KEYS if key in keys}
    if server is None and mirror.registry is not None:
        # containerd's defaults for a registry on localhost, the only kind for which peerd names no `server`.
        is_https = ":" not in mirror.registry or mirror.registry.endswith(":443")
        server = f"{'https' if is_https else 'http'}://{mirror.registry}"
        if not mirror.registry.endswith(":80"):
            copied["skip_verify"] = True
    if not isinstance(server, str) or not server or "]" in server or server == mirror.url:
        return None
    if (existing := keys.get("host", {}).get(server)) is not None:
        return {} if _resolves(existing) else None
    return {server: {"capabilities": ["pull", "resolve"], **copied}} if _resolves(keys) else {}


def _resolves(keys: Any) -> bool:
    """Return whether containerd asks a host with these settings for tags."""
    capabilities = keys.get("capabilities") if isinstance(keys, dict) else None
    return not capabilities or {"pull", "resolve"} <= set(re.findall(r"\w+", str(capabilities).lower()))


def _other_root(mirror: Mirror, settings: dict[str, Any], keys: dict[str, Any]) -> dict[str, Any]:
    """Return a host table for the alternative API location of a registry whose URL has a path.

    containerd looks for the API of `server` at `/path/v2/`, but Harbor and GitLab have it at `/v2/path/`. Like peerd
    itself, containerd must try both. The result is empty if the URL has no such path. It is also empty if the file has
    its own `server` or hosts, because the added host would take precedence over them.
    """
    server = urlsplit(mirror.server or "")
    has_other_root = server.path.strip("/") and not server.path.endswith("/v2")
    if not has_other_root or "]" in server.netloc or {"server", "host"} & settings.keys():
        return {}
    path = server.path if "v2" in server.path.split("/") else f"/v2{server.path}"
    # containerd applies the top-level TLS settings only to `server`, so they are copied.
    tls = {key: keys[key] for key in ("ca", "client", "skip_verify") if key in keys}
    return {server._replace(path=path).geturl(): {"capabilities": ["pull", "resolve"], "override_path": True, **tls}}


def _own_keys(mirror: Mirror, header: dict[str, str]) -> dict[str, Any]:
    """Return the host table for this node, with the given headers."""
    own: dict[str, Any] = {"capabilities": ["pull", "resolve"], "dial_timeout": DIAL_TIMEOUT}
    if (node := urlsplit(mirror.url)).scheme == "https":
        # The path is relative, so that it is valid wherever the folder is mounted.
        own["ca"] = f"../{CA_FILE.format(host=node.hostname)}"
    if mirror.registry is not None:
        header = {"OCI-Namespace": mirror.registry, **header}
    return own | ({"header": header} if header else {})


def lower_keys(table: object) -> dict[str, Any]:
    """Return a TOML table with its keys in lower case, as Go's parser ignores case. Returns `{}` for other values."""
    return {key.lower(): value for key, value in table.items()} if isinstance(table, dict) else {}


def listed(value: Any) -> list[Any]:
    """Return the value of a TOML key as a list, whether the key has one value or several."""
    return value if isinstance(value, list) else [value]


def _check(installed: str, expected: dict[str, Any], mirror: Mirror) -> None:
    advice = 'write each of its hosts as a table of its own, [host."https://…"], and install again'
    try:
        found = tomllib.loads(installed)
    except tomllib.TOMLDecodeError as error:
        raise HostsTomlRefused(f'its "host" cannot be added to ({error}): {advice}') from error
    if found != expected or next(iter(found["host"])) != mirror.url:
        raise HostsTomlRefused(f"its hosts are written in a way that keeps peerd from being the first: {advice}")
