"""Reads the registry settings and the content folder from containerd's own `config.toml`. Never writes it.

The section of the CRI plugin, which pulls for the kubelet, depends on the file's `version` and on the release of
containerd:

    containerd   file's version   section
    1.x          1, or none       plugins.cri
    1.x          2 and higher     plugins."io.containerd.grpc.v1.cri"
    2.x          1 or 2           either of the sections above
    2.x          3 and higher     plugins."io.containerd.cri.v1.images"

If several files have the section, containerd 1.x uses only the last, and containerd 2.x merges them key by key.

containerd 2.x migrates settings from older sections to newer ones, up to its own format version. That is version 3, or
version 4 from containerd 2.3 on. containerd reports no error for a section that it ignores, so peerd reports such
sections. This module follows containerd's source (`LoadConfig`, `mergeConfig` and the plugins' `ConfigMigration`;
tested against `containerd config dump`).

From 2.4 on, containerd reports the `config_path` that it uses. Its report takes precedence over the files
(`config_at`).
"""

import codecs
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from google.protobuf.empty_pb2 import Empty

from app.containerd._pb import introspection_pb2, version_pb2
from app.containerd.rpc import CHANNEL_OPTIONS, reason_of, stub
from app.errors import PeerdError
from app.paths import exists
from app.settings import distributions

_TIMEOUT_SECONDS = 5.0


class VersionUnknown(PeerdError):
    """containerd does not answer at the socket. The message says why."""


class ContainerdVersion(NamedTuple):
    """The numbers of a version: `1.6.20~ds1` is (1, 6, 20)."""

    major: int
    minor: int
    patch: int = 0

    @classmethod
    def parse(cls, version: str | None) -> ContainerdVersion | None:
        """Parse a version. Returns None if `version` is None or lacks `major.minor`, as in some builds from source."""
        match = re.search(r"(\d+)\.(\d+)(?:\.(\d+))?", version or "")
        return cls(int(match[1]), int(match[2]), int(match[3] or 0)) if match else None


class _VersionResponse(NamedTuple):
    """What containerd has reported, with the inode and modification time that its socket had then.

    `config_path` is None if containerd does not report that setting.
    """

    version: str
    config_path: str | None
    identity: tuple[int, int]


_last_responses: dict[Path, _VersionResponse] = {}
"""The last version that was reported at each socket. In practice, a process uses only one socket."""


def version_at(socket: Path) -> str:
    """Ask the containerd at `socket` for its version, e.g. `1.6.20~ds1`.

    Also asks for its `config_path`, which is remembered for `config_at`. May block for seconds. Raises VersionUnknown
    if containerd does not respond.
    """
    identity = _identity(socket)
    with grpc.insecure_channel(f"unix://{socket.absolute()}", options=CHANNEL_OPTIONS) as channel:
        try:
            version = str(stub(channel, version_pb2, "Version", "Version")(Empty(), timeout=_TIMEOUT_SECONDS).version)
            release = ContainerdVersion.parse(version)
            config_path = _exported_config_path(channel) if release and release >= _EXPORTS_CONFIG_PATH else None
        except grpc.RpcError as error:
            raise VersionUnknown(reason_of(error)) from error
    _last_responses[socket] = _VersionResponse(version, config_path, identity)
    return version


def _exported_config_path(channel: grpc.Channel) -> str | None:
    """Return the `config_path` that the CRI plugin uses, or None if the plugin does not run. Raises grpc.RpcError."""
    request = introspection_pb2.PluginsRequest(filters=["type==io.containerd.cri.v1,id==images"])
    response = stub(channel, introspection_pb2, "Introspection", "Plugins")(request, timeout=_TIMEOUT_SECONDS)
    return next((plugin.exports.get("RegistryConfigPath") for plugin in response.plugins), None)


def last_version_at(socket: Path) -> str | None:
    """Return the last result of `version_at`, or None if there was none. containerd may have stopped since."""
    last = _last_responses.get(socket)
    return last.version if last else None


def release_at(socket: Path) -> ContainerdVersion | None:
    """Return the version of the containerd that last responded at `socket`, or None if it is unknown.

    The version decides how `config.toml` is read, so it is remembered for times when containerd is down. Once
    containerd has responded, it is asked again only after it has restarted. Asking may block for seconds.
    """
    last = _last_responses.get(socket)
    with suppress(VersionUnknown):
        if last is None or last.identity != _identity(socket):
            version_at(socket)
    return ContainerdVersion.parse(last_version_at(socket))


def _identity(socket: Path) -> tuple[int, int]:
    """Return the socket's inode and modification time. Raises VersionUnknown if there is no socket.

    The result changes when containerd starts, but not when it hangs or crashes.
    """
    try:
        status = socket.stat()
    except OSError as error:
        raise VersionUnknown("no such socket") from error
    return status.st_ino, status.st_mtime_ns


_OLDEST = "cri"
_OLDER = "io.containerd.grpc.v1.cri"
_NEWEST = "io.containerd.cri.v1.images"
_PLUGINS = (_OLDEST, _OLDER, _NEWEST)
_CONTENT_PLUGIN = "io.containerd.content.v1.content"
_TRANSFER_PLUGIN = "io.containerd.transfer.v1.local"
_GRPC_PLUGIN = "io.containerd.server.v1.grpc"  # Replaces the section `grpc` in version 4.
# Settings that containerd 2 moves from the older section of the CRI plugin, and from `containerd` in it
# (`migrateConfig`).
_MOVED_SETTINGS = ("registry", "max_concurrent_downloads", "image_pull_with_sync_fs")
_MOVED_UP = ("disable_snapshot_annotations", "discard_unpacked_layers")
# A key that `_documents` adds to each registry section: the file of each setting. It is merged and migrated with them.
_FILES = "peerd.files"
_BYTE_ORDER_MARK = "\ufeff"
# containerd itself has no limit, but reads each file only once.
_FILES_MAX = 100

USUAL_MIRROR_FOLDER = Path("/etc/containerd/certs.d")
"""The conventional folder for `hosts.toml` files, as in containerd's documentation."""

DEFAULT_MIRROR_FOLDERS = (USUAL_MIRROR_FOLDER, Path("/etc/docker/certs.d"))
"""The default of `config_path` from containerd 2.2 on. EKS and Bottlerocket configure the same folders."""

DEFAULT_IMPORTS = "/etc/containerd/conf.d/*.toml"
"""The files that the newest releases of containerd import if `config.toml` has no `imports`, or does not exist."""

_HAS_TRANSFERS = ContainerdVersion(2, 1)
_HAS_DEFAULT_FOLDERS = ContainerdVersion(2, 2)
_HAS_VERSION_4 = ContainerdVersion(2, 3)
_EXPORTS_CONFIG_PATH = ContainerdVersion(2, 4)
# The first release with `DEFAULT_IMPORTS`, and the last release that lacks them. 2.4.3 is older than 2.3.9.
_IMPORTS_FROM_2_3 = ContainerdVersion(2, 3, 9)
_NO_IMPORTS_UP_TO = ContainerdVersion(2, 4, 3)
# From these releases on, a relative pattern in `imports` starts at the folder of the file that contains it.
_FIXED_IN_1_6 = ContainerdVersion(1, 6, 30)
_FIXED_IN_1_7 = ContainerdVersion(1, 7, 16)


class ConfigUnreadable(PeerdError):
    """`config.toml`, or a file that it imports, is missing, unreadable or invalid."""


@dataclass(frozen=True, slots=True)
class ContainerdConfig:
    """The settings of containerd that matter for mirrors and for unpacking.

    Attributes:
        version: the version of the file's format.
        config_path: the folders with `hosts.toml` files; empty if containerd reads none.
        mirrors: the registries whose mirrors are configured in `config.toml` itself, which is deprecated.
        tls: the registries that have TLS settings in `config.toml` (`registry.configs.….tls`), which conflict with
            `hosts.toml` files. Empty for containerd 2.x with a `config_path`, where there is no such conflict.
        passwords: the hosts for which the file has a credential (`registry.configs.….auth`).
        ignored: the headers of registry sections that this containerd ignores, because they belong to another format
            version. They are listed only if the correct section has no registry settings.
        drop_ins: the folder from which the file imports `*.toml`, or None if there is none. It is also None for
            containerd 1.x, where an imported section replaces the whole section instead of adding to it.
        is_joined: whether containerd treats several folders in `config_path` as a single path (`joined_path`).
        flushes_layers: whether a pull syncs each unpacked layer to disk before it continues.
        imports: the files that `config.toml` imports, directly or not.
        overrides: the imported file that decides a setting, whatever `config.toml` says. The keys are `config_path`,
            `mirrors`, `configs`, and the headers in `ignored`.
        is_reported: whether `config_path` comes from containerd's own report, because the files have another value.
    """

    version: int = 1
    config_path: tuple[Path, ...] = ()
    mirrors: tuple[str, ...] = ()
    tls: tuple[str, ...] = ()
    passwords: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    drop_ins: Path | None = None
    is_joined: bool = False
    flushes_layers: bool = False
    imports: tuple[Path, ...] = ()
    overrides: Mapping[str, Path] = field(default_factory=dict)
    is_reported: bool = False


def config_at(socket: Path, path: Path, running: ContainerdVersion | None) -> ContainerdConfig:
    """Return the settings of the containerd at `socket`, whose `config.toml` is `path`. Raises ConfigUnreadable.

    If containerd has reported its `config_path` (`version_at`), that value is used, because containerd may have read
    other files than peerd sees. But if a file has changed since containerd started, the files count: containerd will
    use their value after its restart.
    """
    config = read_config(path, running)
    reported = _reported_config_path(socket)
    if reported is None or _folders_in(reported) == config.config_path or changed_file(socket, path, config):
        return config
    return read_config(path, running, reported=reported)


def _reported_config_path(socket: Path) -> str | None:
    """Return the `config_path` that containerd has reported, or None if it has not, or has been stopped since."""
    last = _last_responses.get(socket)
    try:
        return last.config_path if last is not None and last.identity == _identity(socket) else None
    except VersionUnknown:
        return None


def changed_file(socket: Path, path: Path, config: ContainerdConfig) -> Path | None:
    """Return `config.toml` or an import if it has changed since containerd started and created its socket."""
    started_at = _modified_at(socket)
    return next((file for file in (path, *config.imports) if 0 < started_at < _modified_at(file)), None)


def _modified_at(path: Path) -> float:
    """Return the file's modification time in seconds since the epoch, or 0 if it cannot be determined."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0


def read_config(
    path: Path, running: ContainerdVersion | None = None, *, reported: str | None = None
) -> ContainerdConfig:
    """Read `config.toml` and its imports as the containerd version `running` would. Raises ConfigUnreadable.

    If `running` is None, a file of version 3 or higher is read as containerd 2.x would, and other files as 1.x would.
    `reported` is a value of `config_path` that replaces the files' value and their mirrors.
    """
    has_defaults = running is not None and running >= _HAS_DEFAULT_FOLDERS
    files = _documents(path, running, may_be_missing=has_defaults)
    documents = list(files.values())
    version = _version(documents[0])
    is_modern = running.major >= 2 if running else version >= 3
    name, images = _pull_settings_2(documents, running) if is_modern else _pull_settings_1(path, documents)
    registry = _table(images, "registry")
    folders = _folders_in(registry.get("config_path"))
    mirrors = tuple(_table(registry, "mirrors"))
    if reported is not None:
        folders, mirrors = _folders_in(reported), ()
    elif has_defaults and not folders and not mirrors:
        folders = DEFAULT_MIRROR_FOLDERS
    ignored = {} if registry else _sections(files, other_than=name)
    deciding = ignored | (_table(registry, _FILES) if is_modern else _deciding_files_1(files, name))
    main, *imports = files
    configs = _table(registry, "configs")
    tls = tuple(host for host in configs if _table(_table(configs, host), "tls"))
    return ContainerdConfig(
        version=version,
        config_path=folders,
        mirrors=mirrors,
        tls=() if is_modern and folders else tls,
        passwords=tuple(host for host in configs if any(_table(_table(configs, host), "auth").values())),
        ignored=tuple(ignored),
        flushes_layers=_flushes_layers(documents, images, running),
        drop_ins=_drop_ins(path, documents[0]) if is_modern else None,
        is_joined=len(folders) > 1 and _uses_transfer_service(images, running),
        imports=tuple(imports),
        overrides={setting: file for setting, file in deciding.items() if file != main},
        is_reported=reported is not None,
    )


def _folders_in(config_path: object) -> tuple[Path, ...]:
    """Return the folders in the value of `config_path`. Relative paths start at /, containerd's working directory."""
    if not isinstance(config_path, str):
        return ()
    return tuple(Path("/", part) for part in config_path.split(":") if part)


def _uses_transfer_service(images: dict[str, Any], running: ContainerdVersion | None) -> bool:
    return running is not None and running >= _HAS_TRANSFERS and not _pulls_without_transfer_service(images)


def _flushes_layers(documents: list[dict[str, Any]], images: dict[str, Any], running: ContainerdVersion | None) -> bool:
    """Return whether the kubelet's pulls sync each layer. The setting depends on the service that pulls.

    Releases without the transfer service's `sync_fs` ignore it. For those, peerd syncs more than containerd does.
    """
    if not _uses_transfer_service(images, running):
        return bool(images.get("image_pull_with_sync_fs"))
    return bool(_merged(_table(_table(one, "plugins"), _TRANSFER_PLUGIN) for one in documents).get("sync_fs"))


def find_content_dir(path: Path, socket: Path, running: ContainerdVersion | None) -> Path | None:
    """Return the content folder of the containerd at `socket`, according to its configuration file `path`. Blocks.

    Returns None if this process cannot read the file or the folder, or if the file belongs to another containerd.
    """
    try:
        documents = _documents(path, running, may_be_missing=True).values()
    except ConfigUnreadable:
        return None
    root = distributions.root_for(path)
    address = distributions.socket_for(path)
    for document in documents:
        server = _table(_table(document, "plugins"), _GRPC_PLUGIN)
        root = document.get("root") or root
        address = server.get("address") or _table(document, "grpc").get("address") or address
    # containerd runs in / as a service.
    if os.path.realpath(Path("/", str(address))) != os.path.realpath(socket):
        return None
    folder = Path("/", str(root), _CONTENT_PLUGIN)
    return folder if os.access(folder, os.X_OK) else None


def is_missing(path: Path) -> bool:
    """Return whether `path` certainly does not exist. False if this process may not open its folder."""
    try:
        return not exists(path)
    except PermissionError:
        return False


def plugin_section(version: int, running: ContainerdVersion | None = None) -> str:
    """Return the header of the TOML section in which `config_path` belongs, in a file of this format version."""
    if version >= 3 and (running is None or running.major >= 2):
        return _header(_NEWEST)
    return _header(_OLDER if version >= 2 else _OLDEST)


def _header(plugin: str) -> str:
    return f"[plugins.{plugin}.registry]" if plugin == _OLDEST else f'[plugins."{plugin}".registry]'


def _pull_settings_1(path: Path, documents: list[dict[str, Any]]) -> tuple[str, dict[str, Any]]:
    """Return the name and settings of the plugin that configures pulls in containerd 1.x. Raises ConfigUnreadable."""
    version = _version(*documents)
    plugins = {name: table for document in documents for name, table in _table(document, "plugins").items()}
    if version >= 2 and (short := [name for name in plugins if "." not in name]):
        raise ConfigUnreadable(
            f"{path} cannot be read by containerd 1.x: [plugins.{short[0]}] belongs to version 1 of its format, and the file has version {version}"
        )
    name = _OLDEST if version < 2 else _OLDER
    return name, _table(plugins, name)


def _deciding_files_1(files: Mapping[Path, dict[str, Any]], plugin: str) -> dict[str, Path]:
    """Return the file of each registry setting in containerd 1.x: the last file with any setting of the plugin."""
    with_plugin = [file for file, document in files.items() if plugin in _table(document, "plugins")]
    return dict.fromkeys(("config_path", "mirrors", "configs"), with_plugin[-1]) if with_plugin else {}


def _pull_settings_2(documents: list[dict[str, Any]], running: ContainerdVersion | None) -> tuple[str, dict[str, Any]]:
    """Return the name and settings of the plugin that configures pulls in containerd 2.x.

    containerd converts settings from older file formats, as given by each file's `version`. Releases up to 2.2 merge
    all files first, and assume the last `version` that they have read. Later releases convert each file before merging.
    """
    if running is not None and running < _HAS_VERSION_4:
        plugins = _migrated(_merged(_table(document, "plugins") for document in documents), _version(*documents), 3)
    else:
        plugins = _merged(_migrated(_table(document, "plugins"), _version(document), 4) for document in documents)
    return _NEWEST, _table(plugins, _NEWEST)


def _migrated(plugins: dict[str, Any], version: int, target_version: int) -> dict[str, Any]:
    """Return a copy of `plugins` in which the CRI plugin's settings are migrated from `version` to `target_version`."""
    migrated = dict(plugins)
    if version < 2 and _OLDEST in migrated:
        migrated[_OLDER] = migrated.pop(_OLDEST)
    if version < target_version:
        older = _table(migrated, _OLDER)
        images = {key: older[key] for key in _MOVED_SETTINGS if key in older}
        images |= {key: value for key, value in _table(older, "containerd").items() if key in _MOVED_UP}
        if images:
            migrated[_NEWEST] = _table(migrated, _NEWEST) | images
    return migrated


def _merged(tables: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Merge tables key by key. The last table with a key wins."""
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            are_tables = isinstance(value, dict) and isinstance(merged.get(key), dict)
            merged[key] = _merged([merged[key], value]) if are_tables else value
    return merged


def _drop_ins(path: Path, document: dict[str, Any]) -> Path | None:
    imports = document.get("imports")
    patterns = [Path(one) for one in imports if isinstance(one, str)] if isinstance(imports, list) else []
    return next((path.absolute().parent / one.parent for one in patterns if one.name == "*.toml"), None)


def _pulls_without_transfer_service(images: dict[str, Any]) -> bool:
    """Return whether a setting makes the CRI plugin pull without containerd's transfer service.

    This follows containerd's `CheckLocalImagePullConfigs`.
    """
    return (
        any(images.get(name) for name in ("use_local_image_pull", "discard_unpacked_layers", "image_pull_with_sync_fs"))
        or images.get("disable_snapshot_annotations") is False
        or images.get("max_concurrent_downloads", 3) != 3
        or any(_table(_table(images, "registry"), name) for name in ("configs", "auths", "mirrors"))
    )


def _sections(files: Mapping[Path, dict[str, Any]], *, other_than: str) -> dict[str, Path]:
    """Return the header and the last file of each registry section, except that of the plugin `other_than`."""
    return {
        _header(plugin): file
        for plugin in _PLUGINS
        for file, document in files.items()
        if plugin != other_than and _registry_section(document, plugin)
    }


def _registry_section(document: dict[str, Any], plugin: str) -> dict[str, Any]:
    return _table(_table(_table(document, "plugins"), plugin), "registry")


def _documents(path: Path, running: ContainerdVersion | None, *, may_be_missing: bool) -> dict[Path, dict[str, Any]]:
    """Return the parsed file and its imports by path, in containerd's order, in which later files take precedence."""
    main = path.absolute()
    documents: dict[Path, dict[str, Any]] = {}
    pending = [main]
    while pending:
        file = pending.pop(0)
        if file in documents:
            continue
        if len(documents) == _FILES_MAX:
            raise ConfigUnreadable(f"{path} imports more than {_FILES_MAX} files")
        is_absent = file == main and may_be_missing and is_missing(main)
        document = documents[file] = {"version": 3} if is_absent else _load(file, running)
        for plugin in _PLUGINS:
            if section := _registry_section(document, plugin):
                section[_FILES] = dict.fromkeys(section, file)
        if file == main and _has_default_imports(running):
            document.setdefault("imports", [DEFAULT_IMPORTS])
        imports = document.get("imports", [])
        for pattern in imports if isinstance(imports, list) else []:
            pending += _imported(file, str(pattern), running)
    return documents


def _has_default_imports(running: ContainerdVersion | None) -> bool:
    return running is not None and (_IMPORTS_FROM_2_3 <= running < (2, 4) or running > _NO_IMPORTS_UP_TO)


def _imported(file: Path, pattern: str, running: ContainerdVersion | None) -> list[Path]:
    """Return the files that `pattern` in the `imports` of `file` refers to.

    Paths and patterns are relative to the folder of `file`. Older releases of containerd resolve a pattern (a path with
    an asterisk) from their working directory instead, which is / for a service.

    Raises ConfigUnreadable if a path without an asterisk does not exist.
    """
    if "*" not in pattern:
        imported = Path(os.path.normpath(file.parent.absolute() / pattern))
        if is_missing(imported):
            raise ConfigUnreadable(f"{file} cannot be read: it imports {imported}, which does not exist")
        return [imported]
    starts_at_file = running is None or running >= _FIXED_IN_1_7 or _FIXED_IN_1_6 <= running < ContainerdVersion(1, 7)
    folder = file.parent.absolute() if starts_at_file else Path("/")
    # Go's patterns have no `**`, match hidden files, and negate a class with `^`.
    python_pattern = os.path.normpath(folder / pattern).replace("**", "*").replace("[^", "[!")
    return sorted(Path("/").glob(python_pattern.lstrip("/")))


def _load(file: Path, running: ContainerdVersion | None) -> dict[str, Any]:
    # containerd 1.x accepts a byte-order mark, and a comment in a legacy encoding.
    is_strict = running is not None and running.major >= 2
    try:
        data = file.read_bytes()
        is_utf_16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = data.decode("utf-8", "strict" if is_strict or is_utf_16 else "replace")
        if is_strict and text.startswith(_BYTE_ORDER_MARK):
            raise ConfigUnreadable(
                f"{file} cannot be read: containerd 2 accepts no byte-order mark; save it as UTF-8 without one"
            )
        document = tomllib.loads(text.removeprefix(_BYTE_ORDER_MARK))
    except UnicodeDecodeError as error:
        raise ConfigUnreadable(
            f"{file} cannot be read: it is not saved as UTF-8; save it with this encoding"
        ) from error
    except OSError as error:
        raise ConfigUnreadable(f"{file} cannot be read: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigUnreadable(f"{file} cannot be read: {error}") from error
    if not isinstance(document.get("version", 0), int):
        raise ConfigUnreadable(f"{file} cannot be read: its version must be a number, as in version = 2")
    return document


def _version(*documents: dict[str, Any]) -> int:
    """Return the `version` of the last of these files that sets one, or 1 if none does."""
    return next((document["version"] for document in reversed(documents) if document.get("version")), 1)


def _table(table: dict[str, Any], key: str) -> dict[str, Any]:
    found = table.get(key)
    return found if isinstance(found, dict) else {}
