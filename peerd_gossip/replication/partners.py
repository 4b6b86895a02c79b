"""The few members that receive rumours from this one.

Chosen at random and kept for a while, because each needs an open connection.
"""

import random
from collections.abc import Collection, Iterator, Sequence

from peerd_gossip.member import MemberId


class Partners:
    """At most `number` of the other live members. `others` must not contain duplicates."""

    def __init__(self, number: int, rng: random.Random) -> None:
        self._number = number
        self._rng = rng
        self._chosen: list[MemberId] = []

    def __iter__(self) -> Iterator[MemberId]:
        return iter(self._chosen)

    def sample(self, fanout: int) -> list[MemberId]:
        """Return up to `fanout` random partners."""
        return self._rng.sample(self._chosen, min(fanout, len(self._chosen)))

    def newest(self, number: int) -> list[MemberId]:
        """Return up to `number` partners, those chosen last."""
        return self._chosen[-number:]

    def keep(self, live: Collection[MemberId], others: Sequence[MemberId]) -> None:
        """Replace partners that are no longer alive."""
        self._chosen = [member for member in self._chosen if member in live]
        self._fill(others)

    def change(self, others: Sequence[MemberId]) -> None:
        """Replace the oldest partner, so that random choices cannot isolate a member for long."""
        if len(self._chosen) < len(others):
            self._chosen.pop(0)
            self._fill(others)

    def _fill(self, others: Sequence[MemberId]) -> None:
        wanted = min(self._number, len(others))
        while len(self._chosen) < wanted:
            member = self._rng.choice(others)
            if member not in self._chosen:
                self._chosen.append(member)
