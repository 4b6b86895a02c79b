"""The intervals and size limits with which members replicate their Bloom filters.

A change spreads as a *rumour*: in each of a few rounds, a member sends it to some of its *partners*, which pass it on.
In a *push/pull*, two members compare their versions of all filters, and exchange what either lacks. A *delta* is the
change from one version of a filter to the next.
"""

import math
from dataclasses import dataclass

ROUNDS_OF_1000 = 5
"""Number of rounds in which news reaches 1,000 members when each member sends it to 4 others."""

LATE_S, REST_TIMES, REST_S_MAX = 0.05, 20, 10.0
"""See `Limits.rest_after`."""


@dataclass(frozen=True, slots=True)
class Limits:
    """How often members exchange data, and how much at most. Times are in seconds."""

    interval_s: float = 0.2
    """Time between two rounds of gossip. In each round, a member passes on changes of filters to a few others. This
    value is for a cluster of 1,000 or more members; see `interval_between` for smaller ones. Shorter intervals spread
    changes faster, but send more and smaller messages."""
    fanout: int = 4
    """Number of members to which a member sends changes of filters in each round. They are a random sample of its
    `partners`."""
    rounds: int = 2
    """Number of gossip rounds in which a member sends each change. More rounds cost proportionally more traffic, but
    miss fewer members: the missed fraction is about `e^-(fanout * rounds)`, or 0.03 % with the defaults."""
    partners: int = 16
    """Size of the set of members (partners) to which this member sends changes of filters. One partner is replaced
    every `partner_s`. More partners mean more open connections."""
    partner_s: float = 20.0
    exchange_s: float = 2.0
    """Time between two push/pulls that this member starts. In a push/pull, two members compare their versions of all
    filters. A change that a member has missed is usually found within two or three push/pulls."""
    exchange_partners: int = 4
    """Number of members among which this member picks one for each comparison of filter versions. They are the newest
    of its `partners`. The number is small so that gRPC streams are reused: opening a stream costs more than a
    comparison that finds no difference."""
    exchange_soon_s: float = 0.25
    """Time between two comparisons of filter versions while the filters of some live members are missing. If no filter
    arrives, the time gradually grows to the normal `exchange_s`."""
    want_s: float = 1.0
    """How long to wait for an answer before requesting the same filter from another member."""
    want_filters: int = 128
    """Maximum number of whole filters in one request, so that a new node spreads its requests over several members."""
    early_s: float = 0.3
    """How long to wait for the preceding changes when a change of a filter arrives out of order. After this time, the
    missing changes are requested."""
    early_deltas: int = 4096
    """Maximum number of deltas that are stored because they have arrived out of order. Further deltas are dropped, so
    that they cannot fill the memory."""
    away_s: float = 300.0
    """How long to store the filter of a failed member, in case the member returns without having restarted. Lookups
    ignore the filter meanwhile."""
    departed: int = 4096
    """Number of incarnations (runs of a member's process) that are remembered after they have ended, so that late
    messages about them are ignored."""
    message_bytes: int = 64 << 10
    """Approximate maximum size of a message that passes on changes of filters. Further changes wait for the next round,
    so that a burst of changes does not cause a burst of traffic."""
    answer_bytes: int = 256 << 10
    """Approximate maximum size of a message that answers a request for filters or their changes. A longer answer is
    split, because the receiver refuses messages over 1 MiB."""
    answers: int = 4
    """Maximum number of messages that answer one request, so that one answer cannot fill the send queue. The requesting
    member asks again for the rest."""

    def interval_between(self, others: int) -> float:
        """Return the seconds between two rounds of gossip, in a cluster with `others` other members.

        News needs `log(members) / log(fanout + 1)` rounds to reach all members. A small cluster needs fewer rounds, so
        it can wait longer between them, and still spread news in the same time. With the defaults, the result is 0.2 s
        for 1,000 members, 0.25 s for 200, and 0.5 s for 8.
        """
        rounds = max(2, math.ceil(math.log(others + 1, self.fanout + 1)))
        return self.interval_s * max(1.0, ROUNDS_OF_1000 / rounds)

    def rest_after(self, late_s: float) -> float:
        """Return by how many seconds to postpone the next round or push/pull, after one that was `late_s` late.

        A member whose timers are late is short of CPU time. At the usual rate, gossip would take much of what is left.
        """
        return min(REST_TIMES * late_s, REST_S_MAX) if late_s > LATE_S else 0.0

    def is_crowd(self, changed: int, others: int) -> bool:
        """Return whether so many members have changed their filters that the next round of rumours should wait.

        `changed` is the number of members with changes in this round, and `others` is the number of other members. If
        many filters change at once, their members are probably downloading the same content, and are short of CPU time.
        Waiting puts more changes into each message, which costs far less CPU time than sending more messages.
        """
        return changed >= max(self.fanout, others // 8)
