"""Holds a new node's first requests until gossip knows what the other nodes have.

Pods are waiting on a new machine, so containerd asks at once. Without the filters, the node would fetch from upstream
what its peers have, or fail if upstream is down.
"""

import asyncio
import time
from collections.abc import Callable

from app.server.messages import App, Message, Receive, Send
from app.server.restricted import OPERATIONS

INFORMED_WITHIN_SECONDS = 3.0
"""From the moment at which the node begins to serve. No request waits beyond that."""

_POLL_SECONDS = 0.01


class FirstRequests:
    """ASGI middleware. Probes and metrics never wait, and once `is_informed` has been true, nothing does."""

    def __init__(self, app: App, is_informed: Callable[[], bool], clock: Callable[[], float] = time.monotonic) -> None:
        self._app = app
        self._is_informed = is_informed
        self._clock = clock
        self._deadline = clock() + INFORMED_WITHIN_SECONDS
        self._is_open = False

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if not self._is_open and scope["path"] not in OPERATIONS:
            await self._wait()
        await self._app(scope, receive, send)

    async def _wait(self) -> None:
        while not self._is_open and self._clock() < self._deadline:
            if self._is_informed():
                break
            await asyncio.sleep(_POLL_SECONDS)
        self._is_open = True
