"""Linux calls that Python lacks if it was built against an old C library, as conda-forge's builds are.

What peerd can do should depend on the kernel that runs it, not on the system that built its Python. So other modules
take these names from here, and never from `os`.
"""

import ctypes
import errno
import os

# From the kernel's headers.
_MFD_CLOEXEC = 1

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Create a file in memory, and return its descriptor. `name` is only shown in /proc. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    fd: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return fd


def read_without_waiting(fd: int, buffer: memoryview, offset: int) -> int:
    """Read bytes that are in the page cache, and return their number (preadv2(2), RWF_NOWAIT).

    Raises OSError with EAGAIN if the bytes would have to be read from the disk. Raises OSError with EOPNOTSUPP if the
    file system or this build of Python does not support such reads.
    """
    if not hasattr(os, "RWF_NOWAIT"):
        raise OSError(errno.EOPNOTSUPP, "this Python was built without preadv2")
    return os.preadv(fd, [buffer], offset, os.RWF_NOWAIT)
