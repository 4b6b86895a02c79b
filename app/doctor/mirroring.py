"""Checks whether containerd asks this node for images, and what to do if not. Pure. `peerd serve` uses it, too.

In each class of facts, `error` is the system's reason why something is unknown.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from app.containerd.config import ContainerdConfig, Release, plugin_section
from app.containerd.mirrors import joined_path
from app.containerd.store.inventory import Unmirrored
from app.doctor.finding import Finding, counted, failed, ok, size_text, warning
from app.settings import MirroredRegistry

# The first version with `hosts.toml`.
_OLDEST_CONTAINERD = (1, 5)
# Version of config.toml from which on plugins have names such as io.containerd.grpc.v1.cri.
_VERSION_OF_FULL_NAMES = 2


@dataclass(frozen=True, slots=True)
class ContainerdFacts:
    """The containerd at a socket."""

    socket: Path
    version: str | None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ConfigFacts:
    """containerd's `config.toml`, and the folder of mirror files that peerd writes to.

    Attributes:
        path: the file.
        config: its settings; None if it is missing or invalid, and `error` has the reason.
        mirror_folder: the folder.
        is_missing: whether there is no file.
        is_forbidden: whether only other users can read it.
        is_linked: whether peerd made the link that containerd needs to find the folder if `config_path` has several.
        is_newer: whether the file has changed since containerd started and read it.
    """

    path: Path
    config: ContainerdConfig | None
    mirror_folder: Path
    error: str | None = None
    is_missing: bool = False
    is_forbidden: bool = False
    is_linked: bool = False
    is_newer: bool = False


@dataclass(frozen=True, slots=True)
class MirrorFileFacts:
    """The file that containerd reads for one registry. `hosts` has its hosts in order; None if there is no file.

    `hidden` are files with settings in a later folder of `config_path`, which containerd does not read because of this
    one.
    `is_writable`: whether this process may write to the folder of mirror files.
    """

    registry: str
    file: Path
    hosts: tuple[str, ...] | None
    error: str | None = None
    hidden: tuple[str, ...] = ()
    is_writable: bool = True


@dataclass(frozen=True, slots=True)
class MirroringFacts:
    """What determines whether containerd asks this node. `mirror_url` is the URL that mirror files must contain.

    `unknown_passwords` are mirrored hosts for which containerd's configuration has a credential, and this node none.
    """

    containerd: ContainerdFacts
    config: ConfigFacts
    mirrors: tuple[MirrorFileFacts, ...]
    mirror_url: str
    unknown_passwords: tuple[str, ...] = ()


def examine_mirroring(facts: MirroringFacts) -> dict[str, list[Finding]]:
    """All findings by subject, in the order in which an operator should deal with them.

    The keys are the reasons of the metric `peerd_mirror_faults`.
    """
    is_mirrored = bool(facts.mirrors)
    no_mirrors = ok("mirrors", "--hosts names no registry")
    return {
        "containerd": [check_containerd(facts.containerd, mirrored=is_mirrored)],
        "config_path": [check_config(facts.config, facts.containerd.version) if is_mirrored else no_mirrors],
        "mirror_file": [check_mirror_file(mirror, facts.mirror_url) for mirror in facts.mirrors],
    }


def check_containerd(facts: ContainerdFacts, *, mirrored: bool) -> Finding:
    """Whether containerd answers, and is new enough for mirror files."""
    if facts.version is None:
        advice = "start containerd, name its socket with --containerd-socket, or run as a user that can open it"
        verdict = failed if mirrored else warning
        return verdict("containerd", f"no answer at {facts.socket} ({facts.error})", advice)
    release = Release.parse(facts.version)
    if release is not None and release < _OLDEST_CONTAINERD:
        return failed("containerd", f"version {facts.version} does not support hosts.toml", "use 1.5 or newer")
    return ok("containerd", f"version {facts.version} at {facts.socket}")


def check_config(facts: ConfigFacts, version: str | None) -> Finding:
    """Whether containerd reads the folder of mirror files."""
    subject, config = "config_path", facts.config
    running = Release.parse(version)
    if config is None:
        if not facts.is_missing:
            advice = "run peerd as root" if facts.is_forbidden else "correct the file and restart containerd"
            return failed(subject, f"{facts.error}", advice)
        # If the file is missing, it should be created for the containerd that runs.
        config = ContainerdConfig(version=3 if running and running.major >= 2 else 2)
        lines = (f"version = {config.version}", *_section(facts, config, running))
        return failed(subject, f"{facts.error}", "write this there and restart containerd:", *lines)
    if not config.config_path or config.mirrors or config.tls:
        return _not_set(facts, config, running, version)
    if facts.mirror_folder not in config.config_path:
        names = ", ".join(map(str, config.config_path))
        return failed(
            subject,
            f"{facts.path} names {names}, and mirror files are written to {facts.mirror_folder}",
            f"set --hosts-dir {config.config_path[0]} (in the chart: peerd.containerd.hostsDir) or leave it out, and run `peerd hosts install`",
        )
    if config.is_joined and not facts.is_linked:
        return failed(
            subject,
            f"containerd takes the list in config_path for the name of one folder, {joined_path(config.config_path)}, which does not exist",
            "run `peerd hosts install`, which creates a link of that name, or "
            f'set config_path = "{facts.mirror_folder}" in {facts.path} and restart containerd',
        )
    if facts.is_newer:
        return warning(subject, f"{facts.path} has changed since containerd started", "restart containerd to apply it")
    return ok(subject, f"containerd reads {facts.mirror_folder}")


def _not_set(facts: ConfigFacts, config: ContainerdConfig, running: Release | None, version: str | None) -> Finding:
    """The finding if containerd reads no mirror files, with what to write into its configuration."""
    subject = "config_path"
    lines = _section(facts, config, running)
    where_to_add = "set this in the file and restart containerd (add the section only if it is missing):"
    deprecated = [f"mirrors of {', '.join(config.mirrors)}"] if config.mirrors else []
    deprecated += [f"certificates of {', '.join(config.tls)}"] if config.tls else []
    if deprecated:
        seen = f"{facts.path} has {' and '.join(deprecated)} in a deprecated section"
        how_to_move = f"move these into hosts.toml files in {facts.mirror_folder}"
        if config.config_path:
            return failed(subject, f"{seen} beside config_path, so containerd's CRI plugin does not start", how_to_move)
        return failed(subject, f"{seen}, and containerd reads no hosts.toml", f"{how_to_move}, {where_to_add}", *lines)
    seen = f"not set in {facts.path}: containerd reads no hosts.toml"
    if config.ignored:
        reader = f"containerd {version}" if version else "containerd 1.x"
        seen = f"{facts.path} has {', '.join(config.ignored)}, which {reader} ignores in a file of version {config.version}"
        if config.version < _VERSION_OF_FULL_NAMES:
            return failed(subject, seen, "set this at the top of the file and restart containerd:", "version = 2")
    if config.drop_ins is not None:
        where_to_add = f"write this to {config.drop_ins / 'peerd.toml'} and restart containerd:"
        lines = (f"version = {config.version}", *lines)
    return failed(subject, seen, where_to_add, *lines)


def _section(facts: ConfigFacts, config: ContainerdConfig, running: Release | None) -> tuple[str, ...]:
    return plugin_section(config.version, running), f'  config_path = "{facts.mirror_folder}"'


def check_mirror_file(facts: MirrorFileFacts, mirror_url: str) -> Finding:
    """Whether containerd asks this node first for images of a registry."""
    subject = f"mirror of {facts.registry}"
    advice = f"run `peerd hosts install --hosts {facts.registry}`"
    if not facts.is_writable:
        folder = facts.file.parent.parent
        advice = f"let peerd write to {folder} (in the chart: peerd.containerd.hostsDir), then {advice}"
    if facts.error is not None:
        return failed(subject, facts.error, "correct the file, then " + advice)
    if facts.hosts is None:
        return failed(subject, f"no {facts.file}: containerd does not ask peerd", advice)
    if mirror_url not in facts.hosts:
        hidden_files = f", and hides {', '.join(facts.hidden)} from containerd" if facts.hidden else ""
        return failed(subject, f"{facts.file} does not name {mirror_url}{hidden_files}", advice)
    if facts.hidden:
        return warning(
            subject,
            f"containerd stops at {facts.file.parent} and does not read {', '.join(facts.hidden)}",
            f"{advice}, which copies the settings if peerd made this folder; otherwise copy them into {facts.file}",
        )
    if facts.hosts[0] != mirror_url:
        return warning(subject, f"{facts.file} asks {facts.hosts[0]} before {mirror_url}", "put peerd's host first")
    return ok(subject, f"{facts.file} asks {mirror_url} first")


def check_logins(facts: MirroringFacts) -> list[Finding]:
    """Warn of passwords that never reach this node: containerd looks them up by the host that it asks."""
    return [
        warning(
            f"login at {host}",
            f"containerd does not send peerd the password in registry.configs of {facts.config.path}, so private images are not shared",
            "give pods a pull secret, or name the file with the password in --registry-auth (in the chart: "
            "peerd.upstream.credentialsSecret), which lets all clients of this node pull them",
        )
        for host in facts.unknown_passwords
    ]


def unmirrored_text(found: Sequence[Unmirrored], hosts: Sequence[MirroredRegistry]) -> str | None:
    """Which pulls bypass a node, and the whole value that mirrors them too: a list replaces the chart's default."""
    if not found:
        return None
    pulls = ", ".join(f"{one.registry} ({counted(one.images, 'image')}, {size_text(one.size_bytes)})" for one in found)
    value = " ".join([*(str(one).removeprefix("https://") for one in hosts), *(one.registry for one in found)])
    return f'pulls from {pulls} bypass peerd; to share them, set peerd.hosts (without the chart: --hosts) to "{value}"'
