"""Keeps imports short. They are most of a command's time, and a new node's first pod may wait for them."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """For a block that imports many modules.

    Their objects live as long as the process, so the garbage collector scans them neither now nor later.
    """
    # httpx loads `rich` for its own command line, unless that import fails.
    sys.modules.setdefault("httpx._main", None)  # type: ignore[arg-type]
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
