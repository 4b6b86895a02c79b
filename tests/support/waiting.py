"""Waits for a condition, with a deadline."""

import time
from collections.abc import Callable


def becomes_true(condition: Callable[[], bool], seconds: float = 30.0) -> bool:
    """Wait until `condition` is true. Returns False if it is not within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True
