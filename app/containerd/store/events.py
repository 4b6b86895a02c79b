"""Combines a burst of containerd's events, so that peerd lists images only once.

Pulling one image causes a handful of events within milliseconds, and starting a node's pods causes hundreds. As in
Serf's coalescer (`serf/coalesce.go`), there are two limits: a quiet time, so that a burst is over before peerd reacts,
and a maximum, so that a steady trickle cannot delay that forever.
"""

import asyncio
from dataclasses import dataclass, field


@dataclass(slots=True)
class Coalescer:
    """Wakes one waiter for any number of events.

    Attributes:
        quiet_seconds: a burst is over if there is no event for this time.
        max_seconds: a burst that continues is reported this time after its first event.
    """

    quiet_seconds: float
    max_seconds: float
    _notified: asyncio.Event = field(default_factory=asyncio.Event)

    def notify(self) -> None:
        """Report an event."""
        self._notified.set()

    async def wait_for_burst(self, *, timeout_seconds: float) -> bool:
        """Wait for the end of a burst. Returns False if none begins within `timeout_seconds`."""
        try:
            async with asyncio.timeout(timeout_seconds):
                await self._notified.wait()
        except TimeoutError:
            return False
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.max_seconds
        while self._notified.is_set():
            self._notified.clear()
            try:
                async with asyncio.timeout_at(min(loop.time() + self.quiet_seconds, deadline)):
                    await self._notified.wait()
            except TimeoutError:
                break
            if loop.time() >= deadline:
                # The latest events belong to the burst that is reported now.
                self._notified.clear()
        return True
