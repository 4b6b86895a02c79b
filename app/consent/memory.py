"""Remembers upstream's last answer to each request and credential, in memory. Pure: the clock is an argument."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from app.content.key import ContentKey
from app.errors import PeerdError

CONSENTS_MAX = 16_384
"""Beyond this, the oldest answers are forgotten."""


@dataclass(frozen=True, slots=True)
class Granted:
    """Upstream consents to the content with this key, and reported this size in bytes."""

    key: ContentKey | None
    size: int | None


Decision = Granted | PeerdError
"""Consent, or the error with which upstream refused."""


class ConsentMemory:
    """Answers by seal, which identifies the request and the credential. Keeps at most `limit` of them."""

    def __init__(self, clock: Callable[[], float], limit: int = CONSENTS_MAX) -> None:
        self._clock = clock
        self._limit = limit
        self._decisions: OrderedDict[bytes, tuple[float, Decision]] = OrderedDict()

    def get(self, seal: bytes, seconds: float = float("inf")) -> Decision | None:
        """Upstream's last answer, if it was requested less than `seconds` ago."""
        requested_at, decision = self._decisions.get(seal, (0.0, None))
        return decision if self._clock() - requested_at < seconds else None

    def put(self, seal: bytes, decision: Decision, *, requested_at: float) -> None:
        """Remember the answer to a request that was sent at `requested_at`, on this memory's clock."""
        self._decisions[seal] = requested_at, decision
        self._decisions.move_to_end(seal)
        if len(self._decisions) > self._limit:
            self._decisions.popitem(last=False)

    def __len__(self) -> int:
        return len(self._decisions)
