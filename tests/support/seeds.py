"""The seed and the length of tests that decide at random.

The seed is fixed, so that a commit's result does not depend on luck. `make soak` sets a new one for each run, and
chooses the long form of each test.
"""

import os

SEED = int(os.environ.get("PEERD_TEST_SEED") or 1)

IS_SOAK = os.environ.get("PEERD_TEST_SOAK") == "1"


def sized[Size](short: Size, *, soak: Size) -> Size:
    """A count, a duration or a list of seeds: `soak` in `make soak`, and otherwise `short`."""
    return soak if IS_SOAK else short
