"""Remembers 404 and 401 responses of upstream for a moment.

Clients repeat such requests, and the clients of many nodes send the same ones. Upstream gets each only once every few seconds, and newly pushed
or published content still appears quickly.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import TypeVar

from app.errors import ContentUnknown, PeerdError, UpstreamRefused, anew, without_frames

Found = TypeVar("Found")

NOT_FOUND_SECONDS = 2.0
FAILURES_MAX = 4096


def is_unknown(error: PeerdError) -> bool:
    """Whether upstream answered 404."""
    return isinstance(error, ContentUnknown)


def needs_login(error: PeerdError) -> bool:
    """Whether upstream answered 401. 403 is excluded, because it may apply to a single image."""
    return isinstance(error, UpstreamRefused) and error.status == 401


class RecentFailures:
    """Errors of recent requests.

    Args:
        clock: in seconds.
        is_remembered: decides which errors are remembered.
    """

    def __init__(self, clock: Callable[[], float], is_remembered: Callable[[PeerdError], bool]) -> None:
        self._clock = clock
        self._is_remembered = is_remembered
        self._failures: OrderedDict[Hashable, tuple[PeerdError, float]] = OrderedDict()

    async def ask(self, key: Hashable, ask: Callable[[], Awaitable[Found]]) -> Found:
        """Call `ask`. If its error is remembered, later calls with the same `key` raise it again for a while, without a request.

        `key` must include the credential, because another one may have more permissions.
        """
        error, until = self._failures.get(key, (None, 0.0))
        if error is not None and self._clock() < until:
            raise anew(error)
        try:
            return await ask()
        except PeerdError as failed:
            if self._is_remembered(failed):
                self._failures[key] = without_frames(failed), self._clock() + NOT_FOUND_SECONDS
                self._failures.move_to_end(key)
                if len(self._failures) > FAILURES_MAX:
                    self._failures.popitem(last=False)
            raise
