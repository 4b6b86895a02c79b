"""Traces of ranged reads, and a client that replays them.

The client shares the CPUs with the nodes, so it does little while the clock runs: it keeps its connections and threads,
and leaves the comparison of the bytes to a later call.
"""

import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import NamedTuple

from tests.containerd.network import Host
from tests.support.overlaybd import USER_AGENT
from tests.support.wire import Reply, Wire

MIB = 1 << 20
BLOCK_BYTES = 256 << 10
"""The unit in which overlaybd fills its own cache (`cacheConfig.refillSize`)."""


class Read(NamedTuple):
    """One ranged request."""

    offset: int
    size: int


Lane = Sequence[Read]
"""Reads that follow each other on one connection."""


@dataclass(frozen=True)
class Trace:
    """The reads of a layer of `size` bytes. The lanes of a step run at once, and a pause follows each step."""

    size: int
    steps: Sequence[Sequence[Lane]]
    pause_seconds: float = 0.0


def parse(text: str) -> Trace:
    """Read the format that the header of `python-start.txt` describes."""
    size, *steps = (line for line in text.splitlines() if not line.startswith("#"))
    return Trace(
        int(size),
        [[[Read(*map(int, read.split("+"))) for read in lane.split()] for lane in step.split("|")] for step in steps],
    )


def scan(size: int) -> Trace:
    """Return the reads of a whole layer, block after block."""
    return Trace(size, [[[Read(at, min(BLOCK_BYTES, size - at))]] for at in range(0, size, BLOCK_BYTES)])


def scattered() -> Trace:
    """Return a synthetic start: 24 times, two reads of 128 KiB to 1 MiB at random places, then 40 ms of computing."""
    rng, size = random.Random(1), 80 * MIB
    steps = [[[Read(rng.randrange(size - MIB), int(MIB / 8 ** rng.random()))] for _ in range(2)] for _ in range(24)]
    return Trace(size, steps, pause_seconds=0.04)


def without_proxy(trace: Trace) -> Trace:
    """Return what overlaybd requests without a proxy: for each read, the aligned blocks that it does not have yet."""
    cached: set[int] = set()

    def refills(lane: Lane) -> Iterator[Read]:
        for offset, size in lane:
            blocks = range(offset - offset % BLOCK_BYTES, offset + size, BLOCK_BYTES)
            missing = [block for block in blocks if block not in cached]
            cached.update(missing)
            if missing:
                yield Read(missing[0], min(missing[-1] + BLOCK_BYTES, trace.size) - missing[0])

    steps = [[reads for lane in step if (reads := list(refills(lane)))] for step in trace.steps]
    return replace(trace, steps=steps)


class Player:
    """Replays one trace, with a connection for each lane."""

    def __init__(self, trace: Trace, target: str, wires: Sequence[Wire], threads: ThreadPoolExecutor) -> None:
        self._trace, self._target, self._wires, self._threads = trace, target, wires, threads
        self._replies: list[tuple[Read, Reply]] = []

    def play(self) -> float:
        """Send all reads; returns the seconds spent waiting for them, without the pauses."""
        waited = 0.0
        for step in self._trace.steps:
            began = time.monotonic()
            lanes = list(zip(self._wires, step, strict=False))
            others = [self._threads.submit(self._play_lane, *lane) for lane in lanes[1:]]
            if lanes:
                self._play_lane(*lanes[0])
            for other in others:
                other.result()
            waited += time.monotonic() - began
            if self._trace.pause_seconds:
                time.sleep(self._trace.pause_seconds)
        return waited

    def _play_lane(self, wire: Wire, lane: Lane) -> None:
        for read in lane:
            headers = {"User-Agent": USER_AGENT, "Range": f"bytes={read.offset}-{read.offset + read.size - 1}"}
            self._replies.append((read, wire.ask(self._target, headers=headers)))

    def compare(self, layer: bytes) -> None:
        """Exit unless each response had the requested bytes of `layer`."""
        for (offset, size), reply in self._replies:
            if reply.status != 206 or reply.body != layer[offset : offset + size]:
                raise SystemExit(f"{self._target}: wrong response ({reply.status}) for {size} bytes at {offset}")


@contextmanager
def connected(trace: Trace, host: Host, server: tuple[str, int], target: str) -> Iterator[Player]:
    """Connect a player on `host` to `server` during this block."""
    lanes = max(map(len, trace.steps))
    with ExitStack() as stack:
        wires = host.inside(lambda: [stack.enter_context(Wire(*server)) for _ in range(lanes)])
        yield Player(trace, target, wires, stack.enter_context(ThreadPoolExecutor(lanes)))
