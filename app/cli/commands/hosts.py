"""`peerd hosts`: manages containerd's `hosts.toml` files."""

import asyncio
import sys
from collections.abc import Iterable

import click

from app.cli.options import ExampleCommand, settings_options
from app.containerd.mirrors import (
    HostsDir,
    MirrorResult,
    former_folders,
    install_mirrors,
    mirror_folder,
    mirror_url,
    restore_mirrors,
)
from app.containerd.mirrors.hosts_dir import Outcome
from app.doctor.finding import Severity
from app.doctor.mirroring import check_config, examine_mirroring, observe_config, observe_containerd, observe_mirroring
from app.errors import BadRequest, PeerdError
from app.settings import Settings

# These are slow to load, and a new node waits for `peerd hosts install`.
lazy from app.containerd.store.api import ContainerdUnavailable
lazy from app.containerd.store.snapshots import Snapshots


@click.group(short_help="Manage containerd's hosts.toml files.")
def command() -> None:
    """Install, restore or show the hosts.toml files that make containerd pull through peerd.

    containerd reads these files at each pull, so it does not need a restart. Other settings in a file are preserved,
    and a backup of the original file is kept next to it.
    """


@command.command(
    cls=ExampleCommand,
    short_help="Make containerd pull through peerd.",
    examples={
        "peerd hosts install --hosts docker.io --hosts ghcr.io": "use peerd for images of two registries",
        "peerd hosts install --hosts _default": "use it for all registries without their own directory",
    },
)
@settings_options(
    "hosts",
    "hosts_dir",
    "containerd_config",
    "containerd_socket",
    "http_addr",
    "registry",
    "take_over",
    descriptions={
        "hosts": "Registries to mirror, or _default for all.",
        "take_over": "Leave entries with another address of peerd to `peerd serve --take-over`, which replaces them once it listens.",
    },
)
def install(*, settings: Settings) -> None:
    """Make peerd (at --http-addr) the first host of each registry in --hosts. Existing entries are left unchanged.

    Also creates the certificate by which containerd recognizes peerd. `peerd serve` reads the key from --hosts-dir.

    Exits with 1 if a file could not be written; the other files are still written. If containerd is not configured to
    read the files, the command shows what to change.
    """
    if not settings.hosts:
        raise BadRequest("no registries given; use, for example, --hosts docker.io, or --hosts _default for all")
    _check_configuration(settings)
    folder = mirror_folder(settings)
    url = mirror_url(settings)
    results = install_mirrors(
        settings, folder, only=lambda registry: not (settings.take_over and folder.names_other_node(registry, url))
    )
    if settings.hosts_dir is None:
        for finding in examine_mirroring(observe_mirroring(settings))["config_path"]:
            if finding.verdict is Severity.FAILED:
                click.echo(finding, err=True)
    _report((folder, one) for one in results if one.outcome is not Outcome.NOT_INSTALLED)


@command.command(
    cls=ExampleCommand,
    short_help="Restore the original files.",
    examples={
        "peerd hosts restore": "restore all files, before you remove peerd",
        "peerd hosts restore --hosts docker.io": "restore one file",
    },
)
@click.option("--snapshots", is_flag=True, help="Also delete the prepared and kept snapshots that no image needs.")
@settings_options(
    "hosts",
    "hosts_dir",
    "containerd_config",
    "containerd_socket",
    "containerd_namespace",
    descriptions={"hosts": "Restore only the files of these registries."},
)
def restore(*, snapshots: bool, settings: Settings) -> None:
    """Restore the original files of --hosts, or all.

    If a file was edited since, only peerd's entry is removed.

    A running peerd does not change these files again until it restarts.

    Exits with 1 if a file could not be restored; the other files are still restored.
    """
    if snapshots:
        asyncio.run(_delete_snapshots(settings))
    folder = mirror_folder(settings)
    folders = (folder, *former_folders(settings, folder))
    results = [(one, result) for one in folders for result in restore_mirrors(settings, one)]
    if not results:
        _check_configuration(settings, must_be_valid=False)
        click.echo(f"{folder.path}: no hosts.toml was changed by peerd")
    _report(results)


@command.command(
    cls=ExampleCommand,
    short_help="Show the hosts.toml files.",
    examples={"peerd hosts show": "show what containerd reads"},
)
@settings_options("hosts_dir", "containerd_config", "containerd_socket")
def show(*, settings: Settings) -> None:
    """Show every hosts.toml in --hosts-dir, and whether peerd has changed it."""
    _check_configuration(settings, must_be_valid=False)
    folder = mirror_folder(settings)
    files = folder.files()
    if not files:
        click.echo(f"{folder.path}: no hosts.toml files")
    for file in files:
        state = "peerd is the first host" if file.installed else "not changed by peerd"
        click.secho(f"{folder.path / file.folder / 'hosts.toml'}: {state}", bold=True)
        click.echo(file.text if file.text.endswith("\n") else f"{file.text}\n")


async def _delete_snapshots(settings: Settings) -> None:
    """Delete the leases with which peerd protects unpacked layers (snapshots) from containerd's garbage collector.

    containerd then removes the snapshots that no image needs. A failure is printed instead of raised, because the
    leases also expire by themselves.
    """
    try:
        async with Snapshots(settings.containerd_socket, settings.containerd_namespace) as containerd:
            for lease in await containerd.leases(None):
                await containerd.release(lease)
                click.echo(f"lease {lease}: deleted")
    except ContainerdUnavailable as error:
        click.echo(f"{error}; peerd's leases will expire by themselves", err=True)


def _check_configuration(settings: Settings, *, must_be_valid: bool = True) -> None:
    """Raise PeerdError if containerd's configuration is needed to find the `hosts.toml` files, but cannot be read.

    The configuration is not needed if `--hosts-dir` is set. Otherwise the result depends on the configuration file:

    - A missing file is not an error.
    - A file that this process may not read raises PeerdError.
    - An invalid file raises PeerdError if `must_be_valid` is true. If not, the problem is only printed.

    `show` and `restore` accept an invalid file because they also run in the Helm chart's pods. A valid configuration
    can look invalid there, because files that it imports from other folders are not mounted.
    """
    if settings.hosts_dir is None:
        version = observe_containerd(settings.containerd_socket).version
        config = observe_config(settings, version)
        if config.config is None and not config.is_missing:
            finding = check_config(config, version)
            fault = f"{finding.seen}; {finding.advice}, or set --hosts-dir to the directory of the hosts.toml files"
            if config.is_forbidden or must_be_valid:
                raise PeerdError(fault)
            click.echo(fault, err=True)


def _report(results: Iterable[tuple[HostsDir, MirrorResult]]) -> None:
    has_failed = False
    for folder, one in results:
        if one.outcome is not None:
            click.echo(f"{one.name}: {one.outcome} ({folder.path})")
        else:
            has_failed = True
            click.echo(one.refusal, err=True)
    if has_failed:
        sys.exit(1)
