"""Events and counters of replication."""

from __future__ import annotations

from dataclasses import dataclass

from peerd_gossip.member import MemberId


@dataclass(frozen=True, slots=True)
class FilterLearned:
    """Received this member's whole filter."""

    member: MemberId


@dataclass(frozen=True, slots=True)
class FilterRefused:
    """Set this member's filter aside for `reason`."""

    member: MemberId
    reason: str


@dataclass(frozen=True, slots=True)
class Departed:
    """This member said farewell."""

    member: MemberId


Event = FilterLearned | FilterRefused | Departed


@dataclass(slots=True)
class Counters:
    """Number of deltas and filters sent and received."""

    deltas_sent: int = 0
    deltas_received: int = 0
    filters_sent: int = 0
    filters_received: int = 0
    from_unknown: int = 0
