"""Random faults from a seed. Several lanes run in parallel; each causes one fault after the other."""

import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.containerd.network import Host
from tests.support.program import Program
from tests.support.seeds import sized

SECONDS_MAX = sized(1.0, soak=2.0)
"""Maximum duration of a fault."""

PAUSE_SECONDS_MAX = sized(0.5, soak=1.0)
SLACK_SECONDS = 2.0
"""Requests may still fail for this time after upstream is back, because a delayed response arrives late."""

Fault = Callable[[Program, float], None]
"""Makes a program fail for some seconds, then restores it."""


@dataclass
class Lane:
    """A sequence of faults, each of a random program. Every kind occurs once before any is repeated."""

    kinds: Mapping[str, Fault]
    programs: Sequence[Program]
    rng: random.Random
    deck: list[str] = field(default_factory=list)

    def next(self) -> tuple[str, Program, float, float]:
        """The next fault: its kind, the program, its duration in seconds, and the pause after it."""
        if not self.deck:
            self.deck = self.rng.sample(sorted(self.kinds), len(self.kinds))
        pause = self.rng.uniform(0.0, PAUSE_SECONDS_MAX)
        return self.deck.pop(), self.rng.choice(self.programs), self.rng.uniform(0.2, SECONDS_MAX), pause


class Faults:
    """All faults of a run. At most two nodes and one upstream server fail at the same time.

    Attributes:
        counts: number of faults of each kind.
        outages: start and end of each upstream failure, by the monotonic clock. The end is infinite during a failure.
    """

    def __init__(self, nodes: Sequence[Program], servers: Sequence[Program], upstream: Host, seed: int) -> None:
        self.outages: list[tuple[float, float]] = []
        self._upstream = upstream
        node_faults = {"node stopped": stop, "node killed": kill, "node frozen": freeze}
        upstream_faults = {"upstream killed": kill, "upstream frozen": freeze, "upstream unplugged": self._unplug}
        self.counts = Counter(dict.fromkeys([*node_faults, *upstream_faults], 0))
        self._lanes = [
            Lane(node_faults, nodes[0::2], random.Random(f"{seed} nodes")),
            Lane(node_faults, nodes[1::2], random.Random(f"{seed} other nodes")),
            Lane(
                {kind: self._recorded(fault) for kind, fault in upstream_faults.items()}, servers, random.Random(seed)
            ),
        ]
        self._lanes_running: list[Future[None]] = []

    def had_outage(self, since: float) -> bool:
        """Whether upstream failed at any time since `since`."""
        return any(end >= since for _, end in self.outages)

    @property
    def are_complete(self) -> bool:
        """Whether each kind has occurred.

        Raises the exception if a lane has failed, because it causes no more faults then.
        """
        for lane in self._lanes_running:
            if lane.done():
                lane.result()
        return all(self.counts.values())

    @contextmanager
    def running(self) -> Iterator[None]:
        """Cause faults within this block. Afterwards all programs run."""
        over = threading.Event()
        with ThreadPoolExecutor(len(self._lanes)) as threads:
            self._lanes_running = [threads.submit(self._run_lane, lane, over) for lane in self._lanes]
            try:
                yield
            finally:
                over.set()
        for lane in self._lanes_running:
            lane.result()

    def _run_lane(self, lane: Lane, over: threading.Event) -> None:
        while not over.is_set():
            kind, program, seconds, pause = lane.next()
            lane.kinds[kind](program, seconds)
            self.counts[kind] += 1
            over.wait(pause)

    def _recorded(self, fault: Fault) -> Fault:
        """The same fault, recorded as an upstream outage."""

        def record(program: Program, seconds: float) -> None:
            started = time.monotonic()
            self.outages.append((started, float("inf")))
            try:
                fault(program, seconds)
            finally:
                self.outages[-1] = (started, time.monotonic() + SLACK_SECONDS)

        return record

    def _unplug(self, _program: Program, seconds: float) -> None:
        with self._upstream.unplugged():
            time.sleep(seconds)


def stop(program: Program, seconds: float) -> None:
    """Stop a program with SIGTERM, and restart it."""
    code = program.end(signal.SIGTERM)
    assert code == 0, f"{program.name} ended with {code}\n{program.tail()}"
    time.sleep(seconds)
    program.start_again()


def kill(program: Program, seconds: float) -> None:
    """Kill a program, and restart it."""
    program.end(signal.SIGKILL)
    time.sleep(seconds)
    program.start_again()


def freeze(program: Program, seconds: float) -> None:
    """Pause a program: it accepts connections but does not respond."""
    program.send(signal.SIGSTOP)
    try:
        time.sleep(seconds)
    finally:
        program.send(signal.SIGCONT)
