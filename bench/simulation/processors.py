"""Simulates CPU time: a node handles requests in turn and chunks in parallel, and all that shares the cores equally."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any

from app.server.for_peers import HANDSHAKE_THREADS
from bench.simulation.events import Events

HANDSHAKE_LOOP_SHARE = 0.2
"""What the answering side of a handshake leaves to the event loop (`python -m bench.first_contact`)."""


@dataclass(frozen=True, slots=True)
class Machine:
    """The CPU seconds that a received MiB and a request between nodes take, both sides together.

    A node's first request to another takes `handshake_seconds` more on each side. Each node has `cores`, or all nodes
    together if they are `shared`.
    """

    mib_seconds: float = 0.0
    request_seconds: float = 0.0
    handshake_seconds: float = 0.0
    cores: int = 2
    shared: bool = False


UNLIMITED = Machine()

# Measured on an AMD EPYC with `python -m bench.crowds fast 4`, which is four real nodes. The cost of a request is
# the difference that one request for each MiB more made on unlimited links, on a Xeon at 2 GHz. That of a handshake is
# for OpenSSL 3.0; `python -m bench.first_contact` gives about half of it for the OpenSSL of peerd's image.
FAST_LINKS = Machine(mib_seconds=0.008, request_seconds=0.0036, handshake_seconds=0.0085)

SLOW_LINKS_ON_ONE_MACHINE = Machine(mib_seconds=0.053, request_seconds=0.0036, shared=True)
"""A MiB in small packets costs more. It includes handshakes, and the clients, Serf and the registry there."""


class Processors:
    """The cores of one machine.

    All jobs progress at the same rate. `_served` is the CPU time that one would have got if it had always been there.
    """

    __slots__ = ("_changed_at", "_changes", "_events", "_jobs", "_served", "machine")

    def __init__(self, events: Events, machine: Machine) -> None:
        self._events = events
        self.machine = machine
        self._jobs: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._served = self._changed_at = 0.0
        self._changes = 0

    @property
    def _rate(self) -> float:
        return self.machine.cores / max(self.machine.cores, len(self._jobs))

    def after(self, seconds: float, call: Callable[..., None], *args: Any) -> None:
        """Make a call after this much CPU time."""
        if not seconds:
            call(*args)
            return
        self._served += (self._events.now - self._changed_at) * self._rate
        heappush(self._jobs, (self._served + seconds, self._changes, call, args))
        self._plan()

    def _plan(self) -> None:
        self._changed_at = self._events.now
        self._changes += 1
        if self._jobs:
            self._events.after(max(0.0, self._jobs[0][0] - self._served) / self._rate, self._end, self._changes)

    def _end(self, change: int) -> None:
        if change == self._changes:
            self._served, _, call, args = heappop(self._jobs)
            self._plan()
            call(*args)


class _Workers:
    """Threads that take jobs from one queue."""

    __slots__ = ("_free", "_jobs", "_processors")

    def __init__(self, processors: Processors, count: int) -> None:
        self._processors = processors
        self._free = count
        self._jobs: deque[tuple[float, Callable[..., None], tuple[Any, ...]]] = deque()

    def after(self, seconds: float, call: Callable[..., None], *args: Any) -> None:
        self._jobs.append((seconds, call, args))
        self._begin()

    def _begin(self) -> None:
        if self._free and self._jobs:
            self._free -= 1
            seconds, call, args = self._jobs.popleft()
            self._processors.after(seconds, self._end, call, args)

    def _end(self, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        self._free += 1
        self._begin()
        call(*args)


class Process:
    """The work of one node. Its event loop handles one request at a time, and each chunk has a thread."""

    __slots__ = ("_loop", "_processors", "_shaking")

    def __init__(self, processors: Processors) -> None:
        self._processors = processors
        self._loop = _Workers(processors, 1)
        self._shaking = _Workers(processors, HANDSHAKE_THREADS)

    def after_chunk(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after the work for a received chunk."""
        self._processors.after(self._processors.machine.mib_seconds, call, *args)

    def after_handshake(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after the asking side of a handshake, which has a thread."""
        self._processors.after(self._processors.machine.handshake_seconds, call, *args)

    def after_request(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after one side's work for a request."""
        self._loop.after(self._processors.machine.request_seconds / 2, call, *args)

    def after_first_request(self, call: Callable[..., None], *args: Any) -> None:
        """Make a call after the answering side of a handshake and of its request."""
        machine = self._processors.machine
        on_loop = HANDSHAKE_LOOP_SHARE * machine.handshake_seconds
        self._shaking.after(
            machine.handshake_seconds - on_loop, self._loop.after, on_loop + machine.request_seconds / 2, call, *args
        )
