"""Detects DNS lookups that get no response.

A request that waits for such a lookup ends at `--mirror-timeout`, with an error that does not mention DNS. This module
supplies the missing cause.
"""

import time
from collections.abc import Callable, Sequence

from app.upstream import dns
from app.upstream.policy.url import Address, Resolve

STALLED_SECONDS = 2.0


class WatchedDns:
    """A DNS resolver that calls `resolve`, and remembers when each lookup in progress began."""

    def __init__(self, resolve: Resolve = dns.resolve, clock: Callable[[], float] = time.monotonic) -> None:
        self._resolve = resolve
        self._clock = clock
        self._began_at: dict[tuple[str, int], float] = {}

    async def resolve(self, host: str, port: int) -> Sequence[Address]:
        """Return the addresses of `host`.

        Raises OSError if the lookup fails.
        """
        self._began_at.setdefault((host, port), self._clock())
        try:
            return await self._resolve(host, port)
        finally:
            self._began_at.pop((host, port), None)

    def stalled_name(self) -> str | None:
        """Return a host name whose lookup has been waiting for at least `STALLED_SECONDS`, or None if there is none."""
        since = self._clock() - STALLED_SECONDS
        return next((host for (host, _), began_at in self._began_at.items() if began_at <= since), None)
