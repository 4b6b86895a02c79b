"""Credentials for registries, from the file of `--registry-auth`.

This module decides which entries of the file apply to a repository. The rules are kubelet's, so an image pull secret
that works for pods also works here. The file is read again for each lookup, so a rotated secret needs no restart.

The file may be a Docker `config.json` (docker/cli, `cli/config/configfile`), a Kubernetes image pull secret, or
containerd's `config.toml`.
"""

import json
import logging
import re
import tomllib
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Self

from app import docker_hub
from app.upstream.auth.credential_helpers import CredentialHelpers, is_installed, program

_BYTES_MAX = 1024 * 1024
# The fields of an entry. They distinguish entries from other settings in a file without "auths".
_FIELDS = frozenset({"auth", "username", "password", "identitytoken"})


@dataclass(frozen=True, slots=True)
class DockerConfig:
    """The registry credentials and credential helpers in the file of `--registry-auth`.

    Attributes:
        entries: the credentials, by keys such as `ghcr.io`. They are not validated yet, and are hidden in `repr`.
        helpers: the names of credential helpers, by registry.
        store: the name of the credential helper for all other registries, if any.
    """

    entries: Mapping[str, Any] = field(repr=False)
    helpers: Mapping[str, str] = field(default_factory=dict)
    store: str | None = None


def read_docker_config(path: Path) -> DockerConfig:
    """Read and parse the credential file at `path`. Blocks on the disk.

    Raises ValueError if the file is unreadable or invalid. The message never quotes the file, which contains secrets.
    """
    try:
        with path.open("rb") as file:
            data = file.read(_BYTES_MAX)
        return _of_containerd(data) if path.suffix == ".toml" else _parsed(data)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except tomllib.TOMLDecodeError:
        raise ValueError(f"{path} is not valid TOML") from None
    except json.JSONDecodeError as error:
        # The decoder's own message may quote the file.
        fault = f"it is not valid JSON at line {error.lineno}, column {error.colno}"
        if "kind: Secret" in error.doc:
            fault = "it is a Secret in YAML; save it with `kubectl get secret NAME --output json`"
        raise ValueError(f"{path} is not a Docker config.json: {fault}") from None
    except UnicodeError:
        raise ValueError(f"{path} is not a Docker config.json: it is not UTF-8") from None
    except ValueError as error:
        raise ValueError(f"{path} is not a Docker config.json: {error}") from None


def _of_containerd(data: bytes) -> DockerConfig:
    """Parse containerd's `config.toml`, which has its credentials in `plugins.….registry.configs.HOST.auth`.

    All plugins are searched, because the plugin's name depends on the version of the file.
    """
    entries: dict[str, Any] = {}
    for plugin in _tables(tomllib.loads(data.decode("utf-8-sig")).get("plugins")).values():
        configs = _tables(_tables(plugin).get("registry", {}).get("configs"))
        entries |= {host: config["auth"] for host, config in configs.items() if "auth" in config}
    return DockerConfig(entries)


def _tables(table: object) -> dict[str, dict[str, Any]]:
    """Return the sub-tables of a TOML table, by key. Returns an empty dictionary if `table` is not a table."""
    return {key: one for key, one in table.items() if isinstance(one, dict)} if isinstance(table, dict) else {}


def _parsed(data: bytes) -> DockerConfig:
    """Parse a Docker `config.json`, an old `.dockercfg`, or a Secret that contains either. Raises ValueError."""
    config = json.loads(data)
    if not isinstance(config, dict):
        raise ValueError("it is not an object")  # noqa: TRY004 -- the file is wrong, not an argument
    if config.get("kind") == "Secret" and isinstance(config.get("data"), dict):
        # As `kubectl get secret --output json` prints it.
        for name in (".dockerconfigjson", ".dockercfg"):
            if isinstance(inner := config["data"].get(name), str):
                return _parsed(b64decode(inner))
        raise ValueError("the secret has no .dockerconfigjson")
    settings = {name.lower(): value for name, value in config.items()}
    # Without "auths" it is an old .dockercfg, which has the entries at the top level.
    entries = settings["auths"] if "auths" in settings else dict(filter(_is_entry, config.items()))
    if not isinstance(entries, dict):
        raise ValueError('"auths" is not an object')  # noqa: TRY004 -- the same
    helpers = settings.get("credhelpers") or {}
    store = settings.get("credsstore") or None
    if not isinstance(helpers, dict) or not all(isinstance(name, str) for name in (*helpers.values(), store or "")):
        raise ValueError('"credHelpers" or "credsStore" does not name programs')
    return DockerConfig(entries, helpers, store)


def _is_entry(item: tuple[str, object]) -> bool:
    return isinstance(item[1], dict) and any(name.lower() in _FIELDS for name in item[1])


_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Credential:
    """A name and password, or an identity token for a token server. Hidden in `repr`."""

    username: str = field(repr=False)
    password: str = field(repr=False)
    identity_token: str | None = field(default=None, repr=False)

    @property
    def basic(self) -> str:
        """The value of `Authorization` for this name and password (RFC 7617)."""
        return "Basic " + b64encode(f"{self.username}:{self.password}".encode(errors="surrogateescape")).decode()

    @classmethod
    def from_basic(cls, authorization: str | None) -> Self | None:
        """Parse the name and password in an `Authorization` header. Returns None unless it is valid and Basic."""
        scheme, _, encoded = (authorization or "").partition(" ")
        pair = _decoded_pair(encoded.strip()) if scheme.lower() == "basic" else None
        return cls(*pair) if pair else None


class CredentialFile:
    """Looks up credentials in the file of `--registry-auth`. If the path is None, there are no credentials."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._helpers = CredentialHelpers()

    @property
    def is_absent(self) -> bool:
        """Whether `--registry-auth` is not set, so that `find` never finds a credential."""
        return self._path is None

    def check(self) -> None:
        """Read the file once, and log a warning for each entry or credential helper that cannot be used.

        Raises ValueError if the whole file is unusable. Blocks on the disk.
        """
        if self._path is None:
            return
        config = read_docker_config(self._path)
        for name in sorted({*config.helpers.values(), *filter(None, [config.store])}):
            if not is_installed(name):
                _log.warning("%s names the credential helper %s, which is not in PATH", self._path, program(name))
        for key, entry in config.entries.items():
            self._credential(_Scope.of_key(key), entry)

    def find(self, registry: str, repository: str) -> list[Credential]:
        """Return all credentials for `registry`/`repository`, in the order to try them: longest path first.

        Blocks on the disk and on credential helpers. If the file cannot be read now, this method only logs a warning
        and returns no credentials, so that public images can still be pulled.
        """
        if self._path is None:
            return []
        try:
            config = read_docker_config(self._path)
        except ValueError as error:
            _log.warning("registry credentials are not used for now: %s", error)
            return []
        wanted = _Scope.of_key(f"{registry}/{repository}")
        entries = {**config.entries, **self._helper_entry(config, wanted)}
        scopes = ((_Scope.of_key(key), entry) for key, entry in entries.items())
        matching = [(scope, entry) for scope, entry in scopes if scope.covers(wanted)]
        matching.sort(key=lambda match: (-len(match[0].path), match[0].host != wanted.host))
        found = (self._credential(scope, entry) for scope, entry in matching)
        return list(dict.fromkeys(credential for credential in found if credential is not None))

    def _helper_entry(self, config: DockerConfig, wanted: _Scope) -> Mapping[str, object]:
        """Return `{host: entry}` with the credential that a credential helper has for the host of `wanted`.

        Returns `{}` if no helper applies, or if the helper supplies no credential. The caller merges the result into
        the file's entries, so it replaces only an entry whose key is exactly `host`.
        """
        host = replace(wanted, path=())
        helper = next((name for key, name in config.helpers.items() if _Scope.of_key(key).covers(host)), config.store)
        if helper is None:
            return {}
        entry = self._helpers.get(helper, docker_hub.HELPER_KEY if host.host == docker_hub.NAME else str(host))
        return {} if entry is None else {str(host): entry}

    def _credential(self, scope: _Scope, entry: object) -> Credential | None:
        try:
            return _credential(entry)
        except ValueError as error:
            _log.warning("%s: the entry for %s cannot be used: %s", self._path, scope, error)
            return None


@dataclass(frozen=True, slots=True)
class _Scope:
    """The parsed key of an entry: a host, optionally with wildcards, its port, and a prefix of the repository."""

    host: str
    port: str
    path: tuple[str, ...]

    @classmethod
    def of_key(cls, key: str) -> Self:
        """Parse the key of an entry.

        Examples are `https://index.docker.io/v1/`, `ghcr.io`, `http://host:5000/v2/`, `*.azurecr.io` and
        `quay.io/team`.
        """
        netloc, *path = re.sub(r"^[a-z]+://", "", key.strip(), flags=re.IGNORECASE).split("/")
        host, _, port = netloc.rpartition("@")[2].lower().partition(":")
        if path and path[0] in ("v1", "v2"):
            del path[0]
        return cls(
            docker_hub.NAME if host in docker_hub.IN_CREDENTIALS else host,
            "" if port == "443" else port,
            tuple(filter(None, path)),
        )

    def covers(self, other: _Scope) -> bool:
        """Return whether an entry with this key also applies to `other`.

        As in kubelet, a wildcard matches within one label of the host name.
        """
        labels, others = self.host.split("."), other.host.split(".")
        return (
            self.port == other.port
            and self.path == other.path[: len(self.path)]
            and len(labels) == len(others)
            and all(fnmatchcase(label, pattern) for pattern, label in zip(labels, others, strict=True))
        )

    def __str__(self) -> str:
        return "/".join((f"{self.host}:{self.port}" if self.port else self.host, *self.path))


def _credential(entry: object) -> Credential | None:
    """Parse an entry that has `auth` (the base64 of `name:password`), `username` and `password`, or `identitytoken`.

    Returns None for an entry without a credential. Docker writes such entries if a credential helper has the password.
    Raises ValueError for an invalid entry, with a message that never quotes the entry.
    """
    if not isinstance(entry, Mapping):
        raise ValueError("it is not an object")  # noqa: TRY004 -- the file is wrong, not an argument
    # Go, and so Docker and kubelet, ignores the case of names.
    fields = {str(name).lower(): value for name, value in entry.items()}
    auth = fields.get("auth")
    identity_token = fields.get("identitytoken")
    username, password = fields.get("username"), fields.get("password")
    pair = _decoded_pair(auth) if isinstance(auth, str) else None
    if pair is None and isinstance(username, str) and isinstance(password, str) and username:
        pair = username, password
    if isinstance(identity_token, str) and identity_token:
        return Credential(pair[0] if pair else "", "", identity_token)
    if pair is not None:
        return Credential(*pair)
    if auth or username or password:
        raise ValueError('expected "auth" with the base64 of name:password, or "username" and "password"')
    return None


def _decoded_pair(encoded: str) -> tuple[str, str] | None:
    """Return the name and password in the base64 of `name:password`, or None if the text is invalid.

    Both base64 alphabets are accepted, and padding and line breaks are ignored.
    """
    text = "".join(encoded.split()).rstrip("=").replace("-", "+").replace("_", "/")
    try:
        # Keep the bytes unchanged, whatever their encoding.
        pair = b64decode(text + "=" * (-len(text) % 4), validate=True).decode(errors="surrogateescape")
    except ValueError:
        return None
    username, colon, password = pair.partition(":")
    # docker/cli strips NUL, with which old versions padded the password.
    return (username, password.strip("\0")) if colon else None
