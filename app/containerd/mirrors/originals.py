"""Adds peerd to a registry's `hosts.toml`, and records next to it what was there before.

Every step is one atomic rename, link or unlink, and the record always exists before the file is changed. If the file
was edited since, the edit is kept.
"""

import errno
import os
from dataclasses import replace
from enum import StrEnum
from pathlib import Path

from app.containerd.mirrors import hosts_toml
from app.containerd.mirrors.atomic_write import read, sync, write
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, Mirror
from app.containerd.mirrors.lookup import FILE, HostSettings, certificates_in


class Record(StrEnum):
    """What was there before peerd. The value is the name of the record."""

    FILE = "hosts.toml.before-peerd"
    NO_FILE = "hosts.toml.none-before-peerd"
    NO_FOLDER = "hosts.toml.no-folder-before-peerd"


class Outcome(StrEnum):
    """The result for one registry."""

    INSTALLED = "installed"
    UNCHANGED = "unchanged"
    RESTORED = "restored"
    BLOCK_REMOVED = "edited since: only peerd's block taken out"
    LEFT = "edited since, and nothing in it is marked as peerd's: left as it is"
    NOT_INSTALLED = "not installed"


def is_made_by_peerd(folder: Path) -> bool:
    """Whether peerd made the folder, and its file was not edited since."""
    record, file = folder / Record.NO_FOLDER, folder / FILE
    return record.exists() and file.exists() and not is_edited(file, record)


def is_edited(file: Path, before: Path) -> bool:
    """Whether the file was edited since peerd was added.

    The texts also differ if the original `before` is a symbolic link and its target was edited. Then the file is only
    out of date.
    """
    text = read(file)
    if hosts_toml.remove(text) == hosts_toml.remove(read(before)):
        return False
    is_outdated = before.is_symlink() and before.stat().st_mtime_ns > file.stat().st_mtime_ns
    return not (is_outdated and hosts_toml.is_installed(text))


def install_file(folder: Path, mirror: Mirror, hidden: HostSettings | None) -> Outcome:
    """Add peerd to the file of an existing folder. The file may be missing.

    `hidden`: if peerd made the folder, the settings that containerd would use from elsewhere without it.
    """
    file = folder / FILE
    if file.is_symlink() and not file.exists():
        raise HostsTomlRefused(f"it is a symbolic link to {file.readlink()}, which does not exist")
    current = read(file) if file.exists() else None
    base = hosts_toml.remove(current or "")
    record = record_of(folder)
    if record is Record.FILE and current is None:
        (folder / record).unlink()  # Deleted since, so there is nothing to put back.
        record = None
    if record is not None and current is not None:
        if is_edited(file, folder / record):
            record = _replace_record(folder, record, base)
        else:
            base = hosts_toml.remove(read(folder / record))
    # The file was not edited, but the settings that it hides may have been.
    is_outdated = hidden is not None and record is Record.NO_FOLDER and base != hidden.text
    if hidden is not None and is_outdated:
        base = hidden.text
    if not hosts_toml.has_hosts(base):
        own_certificates = certificates_in(folder, "")
        certificates = own_certificates if own_certificates.ca or own_certificates.client or hidden is None else hidden
        mirror = replace(mirror, ca=certificates.ca, client=certificates.client)
    new_text = hosts_toml.install(base, mirror)
    if is_outdated:
        write(folder / Record.NO_FOLDER, base)
    if new_text == current:
        return Outcome.UNCHANGED
    if record is None:
        _record_original(folder, current)
    write(file, new_text, like=file if current is not None else None)
    return Outcome.INSTALLED


def record_of(folder: Path) -> Record | None:
    """The record in a folder, if any."""
    return next((before for before in Record if os.path.lexists(folder / before)), None)


def _replace_record(folder: Path, record: Record, base: str) -> Record:
    """Let `restore` put back the text of an edited file, without peerd's block."""
    write(folder / Record.FILE, base, like=folder / FILE)
    if record is not Record.FILE:
        (folder / record).unlink()
    return Record.FILE


def _record_original(folder: Path, current: str | None) -> None:
    """Record what is there before the file is changed for the first time."""
    file, record = folder / FILE, folder / Record.FILE
    if current is None:
        write(folder / Record.NO_FILE, "")
    elif hosts_toml.is_installed(current):
        # peerd's block is in the file, but the record was lost.
        write(record, hosts_toml.remove(current), like=file)
    else:
        try:
            # A hard link to the file keeps its owner and times. If it is a symbolic link, this links to the link
            # itself.
            os.link(file, record, follow_symlinks=False)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.EMLINK, errno.EXDEV, errno.ENOSYS):
                raise
            write(record, current, like=file)
        sync(folder)
