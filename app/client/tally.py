"""Counts downloaded bytes by the source from which the node got them.

The headers of a response only name the source of its first byte. /api/v1/transfers has the complete numbers, found by
the correlation id that this client has sent; they are used while the node still has them.
"""

import threading
from collections import Counter
from dataclasses import dataclass

from app.api.models import Transfer


@dataclass(slots=True)
class _Response:
    """One response of the node."""

    first_source: str
    received: int = 0
    by_source: Counter[str] | None = None


class Tally:
    """Counts the bytes of downloads, which call it on their threads.

    Subclasses show progress by a download's `name`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._responses: dict[str, _Response] = {}
        self.resumptions = 0

    def began(self, name: str, correlation_id: str, size: int | None, source: str) -> None:  # noqa: ARG002
        """The headers of a response have arrived; `source` is from its `Cache-Status`."""
        with self._lock:
            self._responses[correlation_id] = _Response(source)

    def received(self, name: str, correlation_id: str, count: int) -> None:  # noqa: ARG002
        """`count` more bytes have arrived."""
        with self._lock:
            self._responses[correlation_id].received += count

    def resumed(self, name: str, offset: int, reason: str) -> None:  # noqa: ARG002
        """A response was aborted for `reason`; the download resumes at `offset`."""
        with self._lock:
            self.resumptions += 1

    def ended(self, name: str, size: int, *, is_verified: bool) -> None:
        """A download is complete; `received` has already counted its bytes."""

    def add_transfers(self, transfers: list[Transfer]) -> None:
        """Add the node's own numbers for our requests."""
        with self._lock:
            for transfer in transfers:
                if response := self._responses.get(transfer.correlation_id):
                    response.by_source = Counter(transfer.source_bytes.model_dump())

    @property
    def size(self) -> int:
        """Total number of bytes received."""
        with self._lock:
            return sum(response.received for response in self._responses.values())

    def by_source(self) -> dict[str, int]:
        """Return the number of bytes by source.

        Bytes without numbers from the node count for the source of the first byte.
        """
        total: Counter[str] = Counter()
        with self._lock:
            for response in self._responses.values():
                known = response.by_source or Counter()
                total += known
                total[response.first_source] += max(0, response.received - known.total())
        return {source: count for source, count in total.items() if count}
