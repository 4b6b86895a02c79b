"""Exponential backoff."""

import math

_DOUBLINGS_MAX = 64
"""Keeps the pause within the range of a float, however long something fails."""


def backoff_seconds(earlier_failures: int, *, first: float, longest: float = math.inf) -> float:
    """Return the pause after a failure: `first` seconds, doubled for each earlier failure in a row, up to `longest`.

    Callers add their own jitter.
    """
    return min(math.ldexp(first, min(earlier_failures, _DOUBLINGS_MAX)), longest)
