"""Divides a limited number of slots, such as connections, so that one user cannot take them all.

A party is any user of slots, such as a host. The rule is that of shared buffers in network switches: a party gets
another slot only while it has fewer slots than are free. A party that hangs therefore ends up with half of the slots,
the next with half of the rest, and a newcomer still finds a free slot unless many parties hang. So there is no need to
detect which party is slow.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager

from app.concurrency.timeouts import sleep_until_set

_Party = tuple[Hashable, ...]


class FairSlots:
    """Divides `count` slots among the tasks of one event loop."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._taken: Counter[_Party] = Counter()  # The empty tuple counts the slots of all parties.
        self._by_member: Counter[_Party] = Counter()
        self._waiting: dict[_Party, list[asyncio.Event]] = {}

    @asynccontextmanager
    async def slot(
        self, *party: Hashable, seconds: float | None = None, too_late: Callable[[], Exception] = TimeoutError
    ) -> AsyncIterator[None]:
        """Wait for a slot, and hold it within the block. Raises `too_late()` if none is free within `seconds`.

        `party` identifies who uses the slot. A party gets another slot only while it holds fewer slots than are free.

        If `party` is a pair such as `(host, client)`, that rule is applied three times:

        - to the host;
        - to the client, among the slots that this host may take;
        - to the client, with its slots at all hosts added up.
        """
        called = asyncio.Event()
        self._waiting.setdefault(party, []).append(called)
        self._call(party)
        try:
            if not (called.is_set() or await sleep_until_set(called, seconds)):
                raise too_late()
            yield
        finally:
            if called.is_set():
                self._add(party, -1)
                for other in sorted(self._waiting, key=self._taken.__getitem__):
                    self._call(other)
            else:
                self._dequeue(party, called)

    def _call(self, party: _Party) -> None:
        while party in self._waiting and self._has_room(party):
            called = self._waiting[party][0]
            self._dequeue(party, called)
            self._add(party, 1)
            called.set()

    def _has_room(self, party: _Party) -> bool:
        free = self._count - self._taken[()]
        return self._by_member[party[-1:]] < free and sum(self._taken[level] for level in _levels(party)) < self._count

    def _dequeue(self, party: _Party, called: asyncio.Event) -> None:
        self._waiting[party].remove(called)
        if not self._waiting[party]:
            del self._waiting[party]

    def _add(self, party: _Party, change: int) -> None:
        self._by_member += Counter({party[-1:]: change})  # Adding counters also drops the members that have no slot.
        for level in _levels(party):
            self._taken[level] += change
            if not self._taken[level]:
                del self._taken[level]


def _levels(party: _Party) -> list[_Party]:
    """Return all prefixes of `party`, from the empty tuple to the party itself."""
    return [party[:length] for length in range(len(party) + 1)]
