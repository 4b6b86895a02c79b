"""What a pull or a download costs, and a clock for it that a busy machine slows down too."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.support.nodes import Node

_TICK_SECONDS = 0.1


@dataclass
class Cost:
    """The rows of the table of allowances in README.md.

    Attributes:
        sent_bytes: of layers and files, by upstream.
        challenges: responses with 401.
        tokens: the most that one node got from one server.
        silence: the client's longest time without a byte, in seconds of a `Clock`.
        standstill: the longest time without a byte in a response of upstream, in chunks that a slow client read.
    """

    sent_bytes: float = 0
    requests: float = 0
    challenges: float = 0
    tokens: float = 0
    silence: float = 0
    standstill: float = 0

    def beyond(self, allowed: Cost) -> list[str]:
        """The names of the costs that are too high."""
        return [name for name, value in vars(self).items() if value > getattr(allowed, name)]

    def __str__(self) -> str:
        return ", ".join(f"{name} {round(value, 1)}" for name, value in vars(self).items())


@dataclass
class Clock:
    """Counts only the pauses between requests to a node. So it shows how long the node waits, not how slow it is."""

    seconds: float = 0.0


@contextmanager
def running_clock(node: Node) -> Iterator[Clock]:
    clock, has_ended = Clock(), threading.Event()

    def tick() -> None:
        while not has_ended.wait(_TICK_SECONDS):
            clock.seconds += _TICK_SECONDS
            node.ask("/healthz")

    thread = threading.Thread(target=tick)
    thread.start()
    try:
        yield clock
    finally:
        has_ended.set()
        thread.join()
