"""Current and recent transfers to this node's clients, for `peerd status` and the status page."""

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal

from app.concurrency.response_outcome import ResponseOutcome
from app.content.source import SourceKind

ENDED_MAX = 50
"""Number of completed transfers to remember."""

RATE_SECONDS = 5.0
"""The number of seconds over which the rate of a running transfer is measured."""

_SAMPLES = 10
_SAMPLE_SECONDS = RATE_SECONDS / _SAMPLES
_NOTHING = dict.fromkeys(SourceKind, 0)

Kind = Literal["blob", "manifest", "file"]


@dataclass(slots=True)
class Transfer:
    """The progress of one response to one client.

    `total` and `done` are in bytes. `on_sent` is called with each number of bytes that is added to `done`.
    """

    id: str
    key: str
    kind: Kind
    total: int | None
    correlation_id: str
    started_at: float
    on_sent: Callable[[int], None] | None = None
    state: Literal["waiting", "running", "finished", "broken"] = "waiting"
    closed_by_client: bool = False
    done: int = 0
    ended_at: float | None = None
    by_source: dict[SourceKind, int] = field(default_factory=_NOTHING.copy)
    # (time, bytes sent until then), at most one per _SAMPLE_SECONDS and only while bytes are sent.
    samples: list[tuple[float, int]] = field(default_factory=list)

    def rate(self, now: float) -> float:
        """Return bytes per second: over the last RATE_SECONDS, or over the whole duration if the transfer has ended."""
        if self.ended_at is not None:
            return _per_second(self.done, self.ended_at - self.started_at)
        since = max(self.started_at, now - RATE_SECONDS)
        before = next((done for at, done in self.samples if at >= since), self.done)
        return _per_second(self.done - before, now - since)


class Transfers:
    """Tracks the running transfers, and remembers the last ENDED_MAX that have ended."""

    def __init__(self, *, sent: Callable[[SourceKind, int], None], clock: Callable[[], float] = time.time) -> None:
        self.clock = clock
        self._sent = sent
        self._numbers = itertools.count(1)
        self._running: dict[str, Transfer] = {}
        self._ended: deque[Transfer] = deque(maxlen=ENDED_MAX)

    def __iter__(self) -> Iterator[Transfer]:
        yield from list(self._running.values())
        yield from list(self._ended)

    def __len__(self) -> int:
        return len(self._running)

    @contextmanager
    def transfer(self, key: str, kind: Kind, total: int | None, correlation_id: str) -> Iterator[Transfer]:
        """Track a transfer for the duration of this block. If the block raises, the exception decides the outcome."""
        one = self.begin(key, kind, total, correlation_id)
        try:
            yield one
        except BaseException as error:
            self.end(one, ResponseOutcome.by(error))
            raise
        self.end(one, ResponseOutcome.WHOLE)

    def begin(self, key: str, kind: Kind, total: int | None, correlation_id: str) -> Transfer:
        """Start a transfer. The caller must end it with `end`."""
        one = Transfer(str(next(self._numbers)), key, kind, total, correlation_id, self.clock())
        self._running[one.id] = one
        return one

    def end(self, one: Transfer, ending: ResponseOutcome) -> None:
        """Record the outcome of a transfer, and move it from the running transfers to the ended ones."""
        one.state = "broken" if ending is ResponseOutcome.BROKEN else "finished"
        one.closed_by_client = ending is ResponseOutcome.CLOSED
        one.ended_at = self.clock()
        del self._running[one.id]
        self._ended.appendleft(one)

    def sent(self, transfer: Transfer, kind: SourceKind, count: int) -> None:
        """Record that `count` bytes, which came from a source of this `kind`, were sent to the client."""
        now = self.clock()
        samples = transfer.samples
        if not samples or now - samples[-1][0] >= _SAMPLE_SECONDS:
            samples.append((now, transfer.done))
            if len(samples) > _SAMPLES + 1:
                del samples[0]
        transfer.state = "running"
        transfer.done += count
        transfer.by_source[kind] += count
        self._sent(kind, count)
        if transfer.on_sent is not None:
            transfer.on_sent(count)


def _per_second(count: int, seconds: float) -> float:
    return count / seconds if seconds > 0 else 0.0
