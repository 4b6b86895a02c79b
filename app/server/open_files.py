"""Limits the number of open files and connections of this process.

Container runtimes start processes with a soft limit of 1,024 files, because programs that use select(2) fail above it.
Other programs are expected to raise it. The hard limit stays as it is. Child processes inherit both limits, which suits
Serf: as a Go program, it would raise the soft limit itself.

Each listener gets a share of the limit. The rest is for cache files, peers and upstreams, so that clients of one
listener can exhaust neither these nor another listener. Memory limits the connections too, however many files there are.
"""

import logging
import resource
import time
from collections.abc import Callable, Collection
from typing import Protocol

log = logging.getLogger(__name__)

OPEN_FILES_MAX = 1 << 20
"""Used if the hard limit is higher or missing, because some programs loop over all possible descriptors."""

SHARE = 10
"""One listener may use this fraction (1/10) of all files. There are up to four listeners, and a connection without TLS
takes two files."""

CONNECTIONS_MAX = 2048
"""Of one listener without TLS. A connection with a request in progress takes about 35 KiB."""

PEER_CONNECTIONS_MAX = 6144
"""Of the listener with TLS, which only nodes of the cluster can use: two for each of 3,000 nodes."""

LOG_SECONDS = 60.0


def set_soft_limit() -> None:
    """Allow this process as many open files as its hard limit does, but OPEN_FILES_MAX at most."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft == wanted:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError) as error:
        log.warning("the limit of open files stays at %d: %s", soft, error)


def connections_max(most: int = CONNECTIONS_MAX) -> int:
    """How many connections one listener may have under the current soft limit; not more than `most`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return most if soft == resource.RLIM_INFINITY else min(soft // SHARE, most)


class OpenConnection(Protocol):
    """A connection as its listener sees it.

    Attributes:
        deadline: the event loop's time at which `expire` must be called.
    """

    deadline: float

    @property
    def is_idle(self) -> bool:
        """Whether it may be closed: it is open, no response is in flight, and no request is about to arrive."""

    def shutdown(self) -> None:
        """Close it as soon as it is idle."""

    def expire(self) -> None:
        """Its deadline has passed."""

    def abort(self) -> None:
        """Close it immediately."""


class ConnectionLimit:
    """The most connections that one listener has at a time.

    Args:
        name: the listener's option.
        most: how many connections it may have.
        clock: returns seconds.
    """

    def __init__(self, name: str, most: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.most = most
        self._name = name
        self._clock = clock
        self._logged_at = -LOG_SECONDS
        self._closed = self._refused = 0

    def admits(self, connections: Collection[OpenConnection], responses: int = 0) -> bool:
        """Whether a new connection may stay.

        `connections` are all connections of the listener, including the new one. A full listener closes an idle
        connection for the new one. If none is idle, it refuses the new one.

        `responses` is the number of responses in progress. They have the same limit, because they may outlast their
        connections.
        """
        idle: OpenConnection | None = None
        if responses < self.most:
            if len(connections) <= self.most:
                return True
            idle = next((one for one in connections if one.is_idle), None)
        if idle is None:
            self._refused += 1
        else:
            self._closed += 1
            idle.shutdown()
        self._log()
        return idle is not None

    def _log(self) -> None:
        now = self._clock()
        if now - self._logged_at < LOG_SECONDS:
            return
        log.warning(
            "%s is full: it has %d connections; closed %d idle ones and refused %d new ones since the last such message. %s",
            self._name,
            self.most,
            self._closed,
            self._refused,
            "Have clients keep fewer connections"
            if self.most in (CONNECTIONS_MAX, PEER_CONNECTIONS_MAX)
            else "Raise the hard limit of open files (systemd: LimitNOFILE, Docker: --ulimit nofile), or have clients keep fewer",
        )
        self._logged_at = now
        self._closed = self._refused = 0
