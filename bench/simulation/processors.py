"""Simulates CPU time: all work that is in progress on a machine shares its cores equally."""

from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any

from bench.simulation.events import Events


@dataclass(frozen=True, slots=True)
class Machine:
    """The CPU seconds that a received MiB and a request between nodes take, both sides together.

    Each node has `cores`, or all nodes together if they are `shared`.
    """

    mib_seconds: float = 0.0
    request_seconds: float = 0.0
    cores: int = 2
    shared: bool = False


UNLIMITED = Machine()

# Measured on a Xeon at 2 GHz with `python -m bench.crowds fast 4`, which is four real nodes. The cost of a request is
# the difference that one request for each MiB more makes on unlimited links.
FAST_LINKS = Machine(mib_seconds=0.0155, request_seconds=0.0036)

SLOW_LINKS_ON_ONE_MACHINE = Machine(mib_seconds=0.062, request_seconds=0.0036, shared=True)
"""A MiB in small packets costs more. It includes the clients, Serf and the registry, which run there too."""


class Processors:
    """The cores of one machine.

    All jobs progress at the same rate. `_served` is the CPU time that one would have got if it had always been there.
    """

    __slots__ = ("_changed_at", "_changes", "_events", "_jobs", "_machine", "_served")

    def __init__(self, events: Events, machine: Machine) -> None:
        self._events = events
        self._machine = machine
        self._jobs: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._served = self._changed_at = 0.0
        self._changes = 0

    def after_request(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after one side's work for a request."""
        self._begin(self._machine.request_seconds / 2, call, args)

    def after_chunk(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after the work for a received chunk."""
        self._begin(self._machine.mib_seconds, call, args)

    @property
    def _rate(self) -> float:
        return self._machine.cores / max(self._machine.cores, len(self._jobs))

    def _begin(self, seconds: float, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not seconds:
            call(*args)
            return
        self._served += (self._events.now - self._changed_at) * self._rate
        heappush(self._jobs, (self._served + seconds, self._changes, call, args))
        self._plan()

    def _plan(self) -> None:
        self._changed_at, self._changes = self._events.now, self._changes + 1
        if self._jobs:
            self._events.after(max(0.0, self._jobs[0][0] - self._served) / self._rate, self._end, self._changes)

    def _end(self, change: int) -> None:
        if change == self._changes:
            self._served, _, call, args = heappop(self._jobs)
            self._plan()
            call(*args)
