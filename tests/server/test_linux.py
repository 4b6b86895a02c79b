"""A node works on a Python that was built against an old C library."""

import errno
import os
import re
import resource
import socket
from pathlib import Path

import pytest

from app.cache import linux

ROOT = Path(__file__).parents[2]

# What glibc has gained since version 2.17, so that conda-forge's Python lacks it.
_NEWER_NAMES = re.compile(
    r"\b(?:os|signal)\.(?:memfd_create|MFD_|RWF_|copy_file_range|getrandom|pidfd_|setns|statx)"
    r"|\bfcntl\.F_(?:OFD_|SEAL_|\w+_SEALS|\wETPIPE_SZ)"
)


def test_newer_names_are_not_used() -> None:
    sources = [*ROOT.glob("app/**/*.py"), *ROOT.glob("peerd_gossip/**/*.py")]
    users = [path for path in sources if _NEWER_NAMES.search(path.read_text(encoding="utf-8"))]
    assert users == [], (
        "app/cache/linux.py calls the C library instead, so that the tests run the same code as the image"
    )


def test_file_in_memory_uses_no_disk_and_is_not_inherited() -> None:
    with os.fdopen(linux.memfd_create("chunk"), "r+b", buffering=0) as chunk:
        chunk.write(b"bytes")
        assert os.pread(chunk.fileno(), 9, 0) == b"bytes"
        assert str(Path(f"/proc/self/fd/{chunk.fileno()}").readlink()).startswith("/memfd:chunk")
        assert not os.get_inheritable(chunk.fileno())


def test_failure_to_open_a_file_in_memory_is_an_os_error() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
            linux.memfd_create("chunk")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize("offset", [0, 5 << 30])
def test_bytes_in_the_page_cache_are_read_without_waiting(offset: int, tmp_path: Path) -> None:
    buffer = bytearray(b"." * 12)
    with (tmp_path / "file").open("w+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"cached", offset)
        try:
            count = linux.read_without_waiting(file.fileno(), memoryview(buffer)[2:10], offset + 1)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            pytest.skip("this file system does not support RWF_NOWAIT")
    assert (count, buffer) == (5, b"..ached.....")


def test_read_fails_instead_of_waiting() -> None:
    """An empty socket stands for a slow disk, because the kernel may keep or read a file's pages at any time."""
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.send(b"x")
        assert linux.read_without_waiting(reader.fileno(), memoryview(bytearray(1)), -1) == 1
        with pytest.raises(BlockingIOError):
            linux.read_without_waiting(reader.fileno(), memoryview(bytearray(1)), -1)
