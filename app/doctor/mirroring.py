"""Checks whether containerd asks this node for images, and says what to do if it does not.

Both `peerd doctor` and `peerd serve` use these checks.

`observe_mirroring` collects containerd's version, its configuration and its `hosts.toml` files. The checks then judge
these facts without any I/O. In the `...Facts` classes, the attribute `error` says why something could not be observed.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from app.containerd.config import (
    ConfigUnreadable,
    ContainerdConfig,
    ContainerdVersion,
    VersionUnknown,
    changed_file,
    config_at,
    is_missing,
    last_version_at,
    plugin_section,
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
from app.containerd.mirrors.lookup import DEFAULT
from app.doctor.finding import Finding, Severity, failed, ok, warning
from app.paths import exists
from app.settings import Settings

# The HTTP client is slow to load, and a new node waits for `peerd hosts install`.
lazy from app.upstream.auth.credentials import CredentialFile

# The first version of containerd that supports `hosts.toml`.
_OLDEST_CONTAINERD = (1, 5)
# The first version of containerd that looks for `igzip` on its PATH.
_USES_IGZIP = (2, 0)
# The first version of the config.toml format in which plugins have full names, such as io.containerd.grpc.v1.cri.
_VERSION_OF_FULL_NAMES = 2


@dataclass(frozen=True, slots=True)
class ContainerdFacts:
    """The version of the containerd at a socket.

    If `error` is set, containerd did not respond. `version` is then the version that containerd last reported, or None
    if no earlier response is known.
    """

    socket: Path
    version: str | None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ConfigFacts:
    """containerd's `config.toml`, and the folder in which peerd writes `hosts.toml` files.

    Attributes:
        path: the path of `config.toml`.
        config: the file's settings, or None if the file is missing, unreadable or invalid. `error` then has the reason.
        mirror_folder: the folder in which peerd writes `hosts.toml` files.
        is_missing: whether `config.toml` does not exist.
        is_forbidden: whether this process lacks the permission to read `config.toml`.
        is_linked: whether `config_path`, read as a single path, resolves to `mirror_folder`. Some versions of
            containerd read a list such as `/a:/b` as one path, so peerd creates a symbolic link at that path.
        changed: `config.toml` or one of its imports, if that file has changed since containerd started and read it.
    """

    path: Path
    config: ContainerdConfig | None
    mirror_folder: Path
    error: str | None = None
    is_missing: bool = False
    is_forbidden: bool = False
    is_linked: bool = False
    changed: Path | None = None

    def file_of(self, setting: str) -> Path:
        """Return the file that decides a setting, which is a key of `ContainerdConfig.overrides`."""
        return self.config.overrides.get(setting, self.path) if self.config else self.path


@dataclass(frozen=True, slots=True)
class MirrorFileFacts:
    """The `hosts.toml` that containerd reads for one registry.

    Attributes:
        hosts: the hosts that the file lists, in order, or None if the file is missing or unusable.
        hidden: the registry's files in a later folder of `config_path`. containerd ignores their settings, because it
            uses only the first folder that it finds for the registry.
        is_writable: whether this process may write to the folder in which peerd writes `hosts.toml` files.
    """

    registry: str
    file: Path
    hosts: tuple[str, ...] | None
    error: str | None = None
    hidden: tuple[str, ...] = ()
    is_writable: bool = True


@dataclass(frozen=True, slots=True)
class MirroringFacts:
    """Everything that determines whether containerd asks this node for images.

    Attributes:
        mirror_url: this node's URL, which each `hosts.toml` must contain.
        unknown_passwords: the mirrored hosts whose password is in containerd's configuration, but is not available to
            peerd through `--registry-auth`.
    """

    containerd: ContainerdFacts
    config: ConfigFacts
    mirrors: tuple[MirrorFileFacts, ...]
    mirror_url: str
    unknown_passwords: tuple[str, ...] = ()


def examine_mirroring(facts: MirroringFacts) -> dict[str, list[Finding]]:
    """Check containerd, its configuration and its `hosts.toml` files, and return the findings of each check.

    The checks are in the order in which an operator should deal with them. Each key names a check, and is also its
    `reason` label in the metric `peerd_mirror_faults`.
    """
    is_mirrored = bool(facts.mirrors)
    no_mirrors = ok("mirrors", "not checked, because peerd writes no hosts.toml on this node")
    return {
        "containerd": [check_containerd(facts.containerd, mirrored=is_mirrored)],
        "config_path": [check_config(facts.config, facts.containerd.version) if is_mirrored else no_mirrors],
        "mirror_file": [check_mirror_file(mirror, facts.mirror_url) for mirror in facts.mirrors],
    }


def check_containerd(facts: ContainerdFacts, *, mirrored: bool) -> Finding:
    """Check that containerd responds, and is new enough to support `hosts.toml`."""
    if facts.error is not None:
        advice = (
            "start or restart containerd, name its socket with --containerd-socket, or run as a user that can open it"
        )
        verdict = failed if mirrored else warning
        return verdict("containerd", f"no response at {facts.socket} ({facts.error})", advice)
    release = ContainerdVersion.parse(facts.version)
    if release is not None and release < _OLDEST_CONTAINERD:
        return failed("containerd", f"version {facts.version} does not support hosts.toml", "use 1.5 or newer")
    return ok("containerd", f"version {facts.version} at {facts.socket}")


def advise_igzip(facts: ContainerdFacts, *, is_installed: bool) -> list[Finding]:
    """Suggest installing igzip for faster pulls, if it was not found and this containerd would use it.

    The finding has the severity OK, because igzip is optional. Also, igzip may be installed although it was not found,
    because a pod cannot see the node's programs.
    """
    release = ContainerdVersion.parse(facts.version)
    if is_installed or release is None or release < _USES_IGZIP:
        return []
    seen = "with igzip, containerd needs half the CPU time for a gzip layer"
    advice = "if the node lacks it, install it (Debian and Ubuntu: isal) and restart containerd"
    return [Finding("unpacking", Severity.OK, seen, advice)]


def check_config(facts: ConfigFacts, version: str | None) -> Finding:
    """Check that containerd reads the folder in which peerd writes `hosts.toml` files."""
    subject = "config_path"
    config = facts.config
    running = ContainerdVersion.parse(version)
    if config is None:
        if not facts.is_missing:
            advice = "run peerd as root" if facts.is_forbidden else "correct the file and restart containerd"
            return failed(subject, f"{facts.error}", advice)
        # The file is missing. Suggest a new file in the format of the running containerd.
        config = ContainerdConfig(version=3 if running and running.major >= 2 else 2)
        lines = (f"version = {config.version}", *_section(facts, config, running))
        return failed(subject, f"{facts.error}", "write this there and restart containerd:", *lines)
    if config.is_reported and not config.config_path:
        seen = f"containerd reports that it has none, so it reads other files than {facts.path} and its imports"
        return failed(subject, seen, "set --containerd-config to the file that containerd is started with")
    if not config.config_path or config.mirrors or config.tls:
        return _not_set(facts, config, running, version)
    source = "containerd's running configuration" if config.is_reported else facts.file_of("config_path")
    if facts.mirror_folder not in config.config_path:
        names = ", ".join(map(str, config.config_path))
        return failed(
            subject,
            f"{source} names {names}, but peerd writes hosts.toml files to {facts.mirror_folder}",
            f"set --hosts-dir {config.config_path[0]} or leave it out, and run `peerd hosts install` with peerd's options",
        )
    if config.is_joined and not facts.is_linked:
        return failed(
            subject,
            f"containerd takes the list in config_path for the name of one directory, {joined_path(config.config_path)}, which does not exist",
            "run `peerd hosts install` with peerd's options, which creates a link of that name, or "
            f'set config_path = "{facts.mirror_folder}" in {source} and restart containerd',
        )
    if facts.changed is not None:
        seen = f"{facts.changed} has changed since containerd started"
        return warning(subject, seen, "restart containerd to apply it")
    return ok(subject, f"containerd reads {facts.mirror_folder}")


def _not_set(
    facts: ConfigFacts, config: ContainerdConfig, running: ContainerdVersion | None, version: str | None
) -> Finding:
    """Return the finding for a `config_path` that is not set, or that conflicts with deprecated settings.

    The finding says what to change in containerd's configuration.
    """
    subject = "config_path"
    lines = _section(facts, config, running)
    file = facts.file_of("config_path")
    target = file if config.overrides else "the file"
    where_to_add = f"set this in {target} and restart containerd (add the section only if it is missing):"
    if seen := _deprecated_settings(facts, config):
        how_to_move = f"move these into hosts.toml files in {facts.mirror_folder}"
        if config.config_path:
            return failed(subject, f"{seen} beside config_path, so containerd's CRI plugin does not start", how_to_move)
        return failed(subject, f"{seen}, and containerd reads no hosts.toml", f"{how_to_move}, {where_to_add}", *lines)
    is_overridden = "config_path" in config.overrides
    seen = f"not set in {file}: containerd reads no hosts.toml"
    if is_overridden:
        seen = f"not set in {file}, which overrides {facts.path}: containerd reads no hosts.toml"
    if config.ignored:
        reader = f"containerd {version}" if version else "containerd 1.x"
        sections = ", and ".join(f"{facts.file_of(header)} has {header}" for header in config.ignored)
        seen = f"{sections}, which {reader} ignores in a file of version {config.version}"
        if config.version < _VERSION_OF_FULL_NAMES:
            # With a short name such as `cri` in a file of version 2, containerd does not start.
            advice = "give all plugins in the file their full names, set this at its top, and restart containerd:"
            return failed(subject, seen, advice, "version = 2")
    if config.drop_ins is not None and not is_overridden:
        where_to_add = f"write this to {config.drop_ins / 'peerd.toml'} and restart containerd:"
        lines = (f"version = {config.version}", *lines)
    return failed(subject, seen, where_to_add, *lines)


def _deprecated_settings(facts: ConfigFacts, config: ContainerdConfig) -> str | None:
    """Return a text that says which files have settings that conflict with `hosts.toml`, or None if none has."""
    by_file: dict[Path, list[str]] = {}
    for setting, noun, hosts in (("mirrors", "mirrors", config.mirrors), ("configs", "certificates", config.tls)):
        if hosts:
            by_file.setdefault(facts.file_of(setting), []).append(f"{noun} of {', '.join(hosts)}")
    found = ", and ".join(f"{file} has {' and '.join(settings)}" for file, settings in by_file.items())
    return f"{found} in a deprecated section" if found else None


def _section(facts: ConfigFacts, config: ContainerdConfig, running: ContainerdVersion | None) -> tuple[str, ...]:
    return plugin_section(config.version, running), f'  config_path = "{facts.mirror_folder}"'


def check_mirror_file(facts: MirrorFileFacts, url: str) -> Finding:
    """Check that a registry's `hosts.toml` makes containerd ask this node, at `url`, before any other host."""
    subject = f"mirror of {facts.registry}"
    advice = f"run `peerd hosts install --hosts {facts.registry}` with peerd's options"
    if not facts.is_writable:
        folder = facts.file.parent.parent
        advice = f"let peerd write to {folder} of containerd's config_path, or set --hosts-dir, then {advice}"
    if facts.error is not None:
        return failed(subject, facts.error, "correct the file, then " + advice)
    if facts.hosts is None:
        return failed(subject, f"no {facts.file}: containerd does not ask peerd", advice)
    if url not in facts.hosts:
        hidden_files = f", and hides {', '.join(facts.hidden)} from containerd" if facts.hidden else ""
        return failed(subject, f"{facts.file} does not name {url}{hidden_files}", advice)
    if facts.hidden:
        return warning(
            subject,
            f"containerd stops at {facts.file.parent} and does not read {', '.join(facts.hidden)}",
            f"{advice}, which copies the settings if peerd made this directory; otherwise copy them into {facts.file}",
        )
    if facts.hosts[0] != url:
        return warning(subject, f"{facts.file} asks {facts.hosts[0]} before {url}", "put peerd's host first")
    return ok(subject, f"{facts.file} asks {url} first")


def check_logins(facts: MirroringFacts) -> list[Finding]:
    """Return a warning for each mirrored registry whose password containerd has, but peerd lacks.

    containerd looks up a password by the host that it contacts, so it does not send a registry's password to a mirror.
    """
    return [
        warning(
            f"login at {host}",
            f"containerd does not send peerd the password in registry.configs of {facts.config.file_of('configs')}, so private images are not shared",
            "give pods imagePullSecrets, or name the file with the password in --registry-auth, "
            "which lets all clients of this node pull them",
        )
        for host in facts.unknown_passwords
    ]


def observe_mirroring(settings: Settings, url: str | None = None) -> MirroringFacts:
    """Collect containerd's version, configuration and `hosts.toml` files.

    This blocks for seconds if containerd does not respond. Pass the node's URL as `url` if it may differ from the URL
    that `settings` imply.
    """
    containerd = observe_containerd(settings.containerd_socket)
    config = observe_config(settings, containerd.version)
    mirrors = observe_mirrors(settings, ContainerdVersion.parse(containerd.version))
    passwords = _unknown_passwords(settings, config, mirrors)
    return MirroringFacts(containerd, config, mirrors, url or mirror_url(settings), passwords)


def _unknown_passwords(settings: Settings, facts: ConfigFacts, mirrors: tuple[MirrorFileFacts, ...]) -> tuple[str, ...]:
    if facts.config is None or not facts.config.passwords:
        return ()
    servers = {one.registry for one in mirrors}
    servers |= {url.rpartition("://")[2].partition("/")[0] for one in mirrors for url in one.hosts or ()}
    credentials = CredentialFile(None if settings.consent == "upstream" else settings.registry_auth)
    return tuple(
        host
        for host in facts.config.passwords
        if (host in servers or DEFAULT in servers) and not credentials.find(host, "")
    )


def observe_containerd(path: Path) -> ContainerdFacts:
    """Ask the containerd at the socket `path` for its version.

    A failure is returned in the facts, not raised.
    """
    try:
        return ContainerdFacts(path, version_at(path))
    except VersionUnknown as error:
        return ContainerdFacts(path, last_version_at(path), str(error))


def observe_config(settings: Settings, version: str | None) -> ConfigFacts:
    """Read the mirror settings from containerd's configuration, as a containerd of this version would."""
    path = settings.containerd_config
    folder = mirror_folder(settings).path
    try:
        config = config_at(settings.containerd_socket, path, ContainerdVersion.parse(version))
    except ConfigUnreadable as error:
        is_forbidden = isinstance(error.__cause__, PermissionError)
        return ConfigFacts(path, None, folder, str(error), is_missing=is_missing(path), is_forbidden=is_forbidden)
    return ConfigFacts(
        path,
        config,
        folder,
        is_linked=joined_path(config.config_path).resolve() == folder.resolve(),
        changed=changed_file(settings.containerd_socket, path, config),
    )


def observe_mirrors(
    settings: Settings, running: ContainerdVersion | None = None, registries: Sequence[str] = ()
) -> tuple[MirrorFileFacts, ...]:
    """Read the `hosts.toml` of each registry, as containerd of the version `running` would.

    If `registries` is empty, read the files of all registries that should be mirrored.
    """
    folder = mirror_folder(settings)
    folders = search_path(settings)
    names = registries or [one.name for one in mirrored_registries(settings, folder)]
    return tuple(_observe_mirror(folders, folder.path, name, running) for name in names)


def _observe_mirror(
    folders: tuple[Path, ...], folder: Path, name: str, running: ContainerdVersion | None
) -> MirrorFileFacts:
    registry = RegistryName(name)
    file = folder / registry.new_folder / "hosts.toml"
    is_writable = os.access(nearest_existing(folder), os.W_OK)
    try:
        entry = entry_of(registry, folders)
        if entry is None:
            return MirrorFileFacts(name, file, None, is_writable=is_writable)
        file = entry / "hosts.toml"
        text = file.read_bytes().decode() if exists(file) else None
        if text and text.startswith("\ufeff") and running is not None and running.major >= 2:
            raise HostsTomlRefused("it begins with a byte-order mark, so containerd 2 ignores it")
        hosts = tuple(hosts_toml.hosts(text)) if text is not None else None
        later = entry_of(registry, folders[folders.index(entry.parent) + 1 :])
        hidden = tuple(unused_files(entry, later)) if later is not None else ()
        return MirrorFileFacts(name, file, hosts, hidden=hidden, is_writable=is_writable)
    except (HostsTomlRefused, OSError, UnicodeDecodeError) as error:
        return MirrorFileFacts(name, file, None, f"{file}: {error}", is_writable=is_writable)


def nearest_existing(path: Path) -> Path:
    """Return `path` if it exists, or else its nearest parent that exists and that this process can see."""
    return next(one for one in (path.absolute(), *path.absolute().parents) if os.access(one, os.F_OK))
