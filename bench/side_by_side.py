"""Runs simulations in parallel, one per CPU.

They use virtual time, so other load on the machine does not change their results.
"""

import gc
import os
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager


@contextmanager
def processes() -> Iterator[ProcessPoolExecutor]:
    """Create a process pool; simulations that have not started when the block ends are cancelled."""
    pool = ProcessPoolExecutor(os.cpu_count(), initializer=_collect_garbage_rarely)
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def _collect_garbage_rarely() -> None:
    """Collect garbage rarely: simulations create little, and searching their objects takes a third of the time."""
    gc.set_threshold(200_000, 20, 100)
