"""Keeps imports short. They are most of a command's time, and a new node's first pod may wait for them."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_UNNEEDED = ("httpx._main", "pydantic.v1")
"""Libraries do without these if their import fails. httpx has its command line in the first, which loads `rich`.
FastAPI loads the second to check that no route uses it."""


@contextmanager
def importing() -> Iterator[None]:
    """For a block that imports many modules.

    Their objects live as long as the process, so the garbage collector scans them neither now nor later.
    """
    for name in _UNNEEDED:
        sys.modules.setdefault(name, None)  # type: ignore[arg-type]
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
