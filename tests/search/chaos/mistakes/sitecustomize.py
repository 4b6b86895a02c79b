"""Raises exceptions in a node's event loop after SIGUSR1, as bugs would.

Python imports this module before the node's own code.

Every 10 ms of CPU time it raises an exception between two instructions of `app`.
"""

import signal
from types import FrameType

SECONDS = 0.01


class Mistake(Exception):
    """An exception that no code expects."""


def raise_mistake(_signal: int, frame: FrameType | None) -> None:
    """Raise an exception in the interrupted code, if it belongs to `app` and not to the server's main loop."""
    name = frame.f_globals.get("__name__", "") if frame is not None else ""
    if name.startswith("app.") and name != "app.main":
        raise Mistake


def start(_signal: int, _frame: FrameType | None) -> None:
    """Start the timer. It counts CPU time of all threads; Python handles its signal in the main thread."""
    signal.setitimer(signal.ITIMER_PROF, SECONDS, SECONDS)


signal.signal(signal.SIGPROF, raise_mistake)
signal.signal(signal.SIGUSR1, start)
