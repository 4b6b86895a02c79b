"""Records the progress of access checks at upstream, so that a slow check is not mistaken for an outage.

A lookup, which asks upstream whether a client may read some content, can take many requests: a challenge, a login,
redirects, and requests to peers. These requests are made in several packages, so the lookup's task has its
`LookupProgress` in a context variable.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto


class Probed(Enum):
    """The result of a probe: a request without a credential that tests whether upstream has an outage."""

    UP = auto()
    SILENT = auto()
    """Upstream has accepted the connection, but has not responded in time."""

    DOWN = auto()


@dataclass(slots=True)
class LookupProgress:
    """When the access checks of one client last made progress, by `clock`. Minus infinity means never.

    Attributes:
        responded_at: when upstream last sent a response other than a temporary failure.
        peer_waited_at: when a peer last reported that it is still asking upstream on behalf of this node.
        waiting: how many of the client's requests are within `wait`.
    """

    clock: Callable[[], float]
    responded_at: float = -math.inf
    peer_waited_at: float = -math.inf
    waiting: int = 0

    @contextmanager
    def wait(self) -> Iterator[None]:
        """Count this block as progress, because it waits on purpose and has its own time limit."""
        self.waiting += 1
        try:
            yield
        finally:
            self.waiting -= 1


_CURRENT: ContextVar[LookupProgress | None] = ContextVar("progress", default=None)


def follow(progress: LookupProgress) -> None:
    """Make `note_response` and `note_waiting_peer` update `progress`, in this task and in the tasks that it starts."""
    _CURRENT.set(progress)


def note_response() -> None:
    """Record that upstream has responded to the current task."""
    if (progress := _CURRENT.get()) is not None:
        progress.responded_at = progress.clock()


def note_waiting_peer() -> None:
    """Record that a peer, which asks upstream on behalf of the current task, is still waiting for the response."""
    if (progress := _CURRENT.get()) is not None:
        progress.peer_waited_at = progress.clock()
