"""Replaces files atomically, and writes them to disk before the next step."""

import os
from pathlib import Path

TEMPORARY = ".hosts.toml.peerd-new"
"""The temporary file that a crash may leave next to a file that `write` was replacing."""

_FILE_MODE = 0o644


def restore_original(record: Path, file: Path) -> None:
    """Replace the file by the recorded original, atomically."""
    if os.path.lexists(file) and os.path.samestat(record.lstat(), file.lstat()):
        # Both names belong to one file, as after a crash before the first write. rename(2) does nothing then.
        record.unlink()
    else:
        record.rename(file)


def read(file: Path) -> str:
    """The text of a file. Line ends are not translated."""
    return file.read_bytes().decode()


def write(file: Path, text: str, *, like: Path | None = None) -> None:
    """Replace a file atomically, with the mode and owner of `like`. It is on disk when this returns."""
    temporary = file.with_name(TEMPORARY)
    with temporary.open("wb") as opened:
        opened.write(text.encode())
        if like is not None:
            status = like.stat()
            os.fchown(opened.fileno(), status.st_uid, status.st_gid)
            os.fchmod(opened.fileno(), status.st_mode & 0o7777)
        else:
            os.fchmod(opened.fileno(), _FILE_MODE)
        opened.flush()
        os.fsync(opened.fileno())
    temporary.rename(file)
    sync(file.parent)


def sync(folder: Path) -> None:
    """Write renames in a folder to disk, so that they survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
