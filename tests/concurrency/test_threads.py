"""Memory of threads."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, threading
from app.concurrency.threads import share_heap
{}
thread = threading.Thread(target=bytearray, args=(10_000,))
thread.start()
thread.join()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has several heaps")
@pytest.mark.parametrize(("call", "heaps"), [("", 2), ("share_heap()", 1)])
def test_threads_share_one_heap(call: str, heaps: int) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(call)], env={}, capture_output=True, text=True, check=True
    )
    assert result.stderr.count("Arena ") == heaps
