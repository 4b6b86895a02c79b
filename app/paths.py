"""What `Path` lacks: syncing, and tests that tell a missing file from one that cannot be examined.

The methods of `Path` return False for any error. peerd would then overwrite a file that a failing disk hides, or report
that it is not installed in a folder that it may not open. These functions raise OSError instead.
"""

import errno
import os
import stat
from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether `path` exists. A symbolic link exists only if its target does."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, or a link to one."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether `path` is a folder, or a link to one."""
    return stat.S_ISDIR(_mode(path) or 0)


def sync(path: Path) -> None:
    """Write a file, or the names in a folder, to disk, so that they survive a power failure. Blocks."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # No file has a name with a null byte.
        return None
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return None
        raise
