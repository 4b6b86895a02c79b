"""The heap that threads allocate from."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, threading
from app.concurrency.threads import tune_heap
{}
thread = threading.Thread(target=bytearray, args=(10_000,))
thread.start()
thread.join()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has several heaps")
@pytest.mark.parametrize(("call", "heaps"), [("", 2), ("tune_heap()", 1)])
def test_threads_share_one_heap(call: str, heaps: int) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(call)], env={}, capture_output=True, text=True, check=True
    )
    assert result.stderr.count("Arena ") == heaps


REUSING = """
import resource
from app.concurrency.threads import tune_heap
tune_heap()
for count in (2, 100):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(count):
        buffers = [b"x" * (1 << 20) for _ in range(5)]
        del buffers
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")
def test_large_buffers_cause_no_page_faults_once_the_heap_has_room() -> None:
    result = subprocess.run([sys.executable, "-c", REUSING], env={}, capture_output=True, text=True, check=True)
    assert int(result.stdout) < 256, "the pages of one buffer"
