"""Limits the memory of a listener's requests, from their first byte until their response has ended.

Limits for each request are not enough: thousands of connections could each send the largest one, or queue many.
"""

import logging
import time
from collections.abc import Callable

log = logging.getLogger(__name__)

OWN_BYTES = 8 << 10
"""Each connection may always hold this much, so that usual requests are served while others use all shared memory."""

SHARED_BYTES_MAX = 32 << 20
"""What all connections of a listener may hold beyond that: enough for 3,000 nodes with a token of 10 KiB each."""

LOG_SECONDS = 60.0


class RequestMemory:
    """Counts the bytes that the connections of one listener hold.

    Args:
        name: the listener's option.
        clock: returns seconds.
    """

    def __init__(self, name: str, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.shared_bytes = 0
        self._name = name
        self._clock = clock
        self._logged_at = -LOG_SECONDS

    def admits(self, before: int, after: int) -> bool:
        """Count that a connection holds `after` bytes instead of `before`. Returns False if it must be closed for that."""
        growth = max(after, OWN_BYTES) - max(before, OWN_BYTES)
        self.shared_bytes += growth
        if growth <= 0 or self.shared_bytes <= SHARED_BYTES_MAX:
            return True
        if (now := self._clock()) - self._logged_at >= LOG_SECONDS:
            self._logged_at = now
            log.warning(
                "%s is full: requests in progress take more than %d MiB; refusing large and pipelined requests",
                self._name,
                SHARED_BYTES_MAX >> 20,
            )
        return False
