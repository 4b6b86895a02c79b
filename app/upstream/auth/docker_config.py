"""Reads a Docker `config.json` (docker/cli, `cli/config/configfile`), or the same entries in other files.

These are an image pull secret, and containerd's `config.toml`.
"""

import json
import tomllib
from base64 import b64decode
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

_BYTES_MAX = 1024 * 1024
# The fields of an entry. They distinguish entries from other settings in a file without "auths".
_FIELDS = frozenset({"auth", "username", "password", "identitytoken"})


@dataclass(frozen=True, slots=True)
class DockerConfig:
    """The settings for registries in such a file.

    Attributes:
        entries: credentials by key, not validated yet. Hidden in `repr`.
        helpers: names of credential helpers by registry.
        store: the helper for all other registries.
    """

    entries: Mapping[str, Any] = field(repr=False)
    helpers: Mapping[str, str] = field(default_factory=dict)
    store: str | None = None


def read_docker_config(path: Path) -> DockerConfig:
    """Read the file at `path`.

    Blocks on the disk. Raises ValueError with a message that contains nothing of the file.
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
    """The entries in `plugins.….registry.configs.HOST.auth`. The plugin's name depends on the version of the file."""
    entries: dict[str, Any] = {}
    for plugin in _tables(tomllib.loads(data.decode("utf-8-sig")).get("plugins")).values():
        configs = _tables(_tables(plugin).get("registry", {}).get("configs"))
        entries |= {host: config["auth"] for host, config in configs.items() if "auth" in config}
    return DockerConfig(entries)


def _tables(table: object) -> dict[str, dict[str, Any]]:
    return {key: one for key, one in table.items() if isinstance(one, dict)} if isinstance(table, dict) else {}


def _parsed(data: bytes) -> DockerConfig:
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
    helpers, store = settings.get("credhelpers") or {}, settings.get("credsstore") or None
    if not isinstance(helpers, dict) or not all(isinstance(name, str) for name in (*helpers.values(), store or "")):
        raise ValueError('"credHelpers" or "credsStore" does not name programs')
    return DockerConfig(entries, helpers, store)


def _is_entry(item: tuple[str, object]) -> bool:
    return isinstance(item[1], dict) and any(name.lower() in _FIELDS for name in item[1])
