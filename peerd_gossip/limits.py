"""Timing and size limits of replication."""

import math
from dataclasses import dataclass

ROUNDS_OF_1000 = 5
"""Number of rounds in which news reaches 1,000 members when each member sends it to 4 others."""


@dataclass(frozen=True, slots=True)
class Limits:
    """How often members exchange data, and how much at most. Times are in seconds."""

    interval_s: float = 0.2
    """Time between two rounds of rumours, in a cluster of 1,000 or more; see `interval_between`. Shorter intervals
    spread news faster but send more, smaller messages."""
    fanout: int = 4
    rounds: int = 2
    """Each rumour is sent to fanout * rounds members. About e^-(fanout * rounds) of all members miss it, whatever their
    number (0.03 % at 8); traffic grows in proportion."""
    partners: int = 16
    """Number of members that receive rumours from this one; every `partner_s` one is replaced. More partners mean more
    open connections."""
    partner_s: float = 20.0
    exchange_s: float = 2.0
    """Time between two push/pulls that this member starts. Two or three of them find what rumours missed."""
    exchange_partners: int = 4
    """Push/pulls go to one of this many newest partners. With few partners, streams stay open; opening one costs more
    than a push/pull between members that agree."""
    exchange_soon_s: float = 0.25
    """Replaces `exchange_s` while whole filters are known to be missing."""
    want_s: float = 1.0
    """How long to wait for an answer before requesting the same filter from another member."""
    want_filters: int = 128
    """Filters requested from one member at once; a new node thus spreads its requests over several members."""
    early_s: float = 0.3
    """How long a delta that arrived early waits for the one before it, before the missing one is requested."""
    early_deltas: int = 4096
    away_s: float = 300.0
    """How long to keep the filter of a failed member, outside the index, in case the same incarnation returns."""
    departed: int = 4096
    """Number of incarnations to remember after their farewell."""
    message_bytes: int = 64 << 10
    answer_bytes: int = 256 << 10
    answers: int = 4
    """Maximum number of messages of `answer_bytes` that answer one Want; the receiver requests the rest again."""

    def interval_between(self, others: int) -> float:
        """Return the seconds between rounds of rumours, so that news spreads equally fast in clusters of any size.

        `others` is the number of other members. News needs log(members) / log(fanout + 1) rounds, because each member
        that knows it sends it to `fanout` others. In a small cluster each member can therefore collect its news for
        longer: 0.2 s among 1,000 members, 0.25 s among 200, 0.5 s among 8.
        """
        rounds = max(2, math.ceil(math.log(others + 1, self.fanout + 1)))
        return self.interval_s * max(1.0, ROUNDS_OF_1000 / rounds)

    def is_crowd(self, changed: int, others: int) -> bool:
        """Return whether so many members have news in one round that the next round should collect more of it.

        They are then downloading the same content, and are short of CPU time. A message costs far more of that than a
        further delta in it.
        """
        return changed >= max(self.fanout, others // 8)
