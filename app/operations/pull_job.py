"""The progress of downloading content to this node."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from app.content.reference import parse_reference
from app.operations.documents import PullOrder, PullProgress, PullState
from app.reading.library import Readable


class PullJob:
    """An order in progress. `progress` can be read at any time.

    Attributes:
        authorization: for model hubs. It is not part of the order, which other nodes receive.
        private_commits, grantees: see `PullOrder`; those that this job has found.
    """

    def __init__(self, order: PullOrder, authorization: str | None = None) -> None:
        self.order = order
        self.authorization = authorization
        self.private_commits: dict[str, str] = {}
        self.grantees: dict[str, tuple[str, ...]] = {}
        self._state: PullState = "waiting"
        self._total: int | None = None
        self._done = 0
        self._readings: set[Readable] = set()
        self._complete: set[int] = set()
        self._errors: dict[int, str] = {}
        self._left_out: list[str] = []

    @property
    def progress(self) -> PullProgress:
        """The current progress."""
        done = self._done + sum(readable.progress() for readable in self._readings)
        errors = [
            f"{shown(self.order.references[position])}: {error}" for position, error in sorted(self._errors.items())
        ]
        return PullProgress(
            self._state,
            done,
            self._total,
            "; ".join(errors) or None,
            frozenset(self._complete),
            "; ".join(self._left_out) or None,
        )

    @property
    def ended(self) -> bool:
        """Whether the order has finished or failed."""
        return self._state in ("finished", "failed")

    def begin(self) -> None:
        """Mark the order as running."""
        self._state = "running"

    def expect(self, total: int) -> None:
        """Set the total number of bytes."""
        self._total = total

    @asynccontextmanager
    async def reading(self, readable: Readable, size: int) -> AsyncIterator[None]:
        """Track a download of `size` bytes within this block; it counts as complete if the block ends without an error."""
        self._readings.add(readable)
        try:
            yield
            self._done += size
        finally:
            self._readings.discard(readable)

    def add_cached(self, size: int) -> None:
        """Add bytes that are already on this node."""
        self._done += size

    def skip(self, size: int, reason: str) -> None:
        """Skip a foreign layer of `size` bytes that is not available; the image is still useful without it."""
        if self._total is not None:
            self._total -= size
        self._left_out.append(reason)

    def fail(self, positions: Iterable[int], reason: str) -> None:
        """Record an error for these references."""
        for position in positions:
            self._errors.setdefault(position, reason)

    def fail_all(self, reason: str) -> None:
        """Record an error for all references that have none yet."""
        self.fail(range(len(self.order.references)), reason)

    def end(self) -> None:
        """Mark the order as finished or failed."""
        self.authorization = None  # The job is kept for its progress.
        self._complete = set(range(len(self.order.references))) - self._errors.keys()
        self._state = "failed" if self._errors else "finished"


def shown(text: str) -> str:
    """Return a reference without secrets, for logs and messages."""
    return str(parse_reference(text))
