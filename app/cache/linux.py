"""Linux calls that Python lacks if it was built against an old C library, as conda-forge's builds are.

What peerd can do should depend on the kernel that runs it, not on the system that built its Python. So other modules
take these names from here, and never from `os`.
"""

import ctypes
import os

# From the kernel's headers.
_MFD_CLOEXEC = 1
_RWF_NOWAIT = 8

_libc = ctypes.CDLL(None, use_errno=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


def memfd_create(name: str) -> int:
    """Create a file in memory, and return its descriptor. `name` is only shown in /proc. Raises OSError."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def read_without_waiting(fd: int, buffer: memoryview, offset: int) -> int:
    """Read bytes that are in the page cache, and return their number (preadv2(2), RWF_NOWAIT).

    `buffer` must be writable, and smaller than 2 GiB. Raises OSError with EAGAIN if the bytes would have to be read
    from the disk, and with EOPNOTSUPP if the file system does not support such reads.
    """
    # An array of no elements has the buffer's address, without a new ctypes type for each length.
    start = (ctypes.c_char * 0).from_buffer(buffer)
    vector = _Iovec(ctypes.addressof(start), buffer.nbytes)
    return _checked(_libc.preadv2(fd, ctypes.byref(vector), 1, ctypes.c_int64(offset), _RWF_NOWAIT))


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
