"""The seed of tests that decide at random: fixed, so that a commit's result does not depend on luck.

`make soak` sets a new one for each run.
"""

import os

SEED = int(os.environ.get("PEERD_TEST_SEED") or 1)
