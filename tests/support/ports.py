"""Finds free ports for servers that cannot choose one themselves and report it."""

import os
import random
import socket
from itertools import cycle, islice

# Below Linux' ephemeral ports (ip_local_port_range begins at 32768), so that no client connection uses the port before
# the server listens.
_FIRST, _LAST = 15_000, 32_000


def _own_ports() -> list[int]:
    """This process's share of the ports, in random order.

    A port looks free until its server has started. So the parallel processes of a run must not choose among the same.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    ports = range(_FIRST + worker, _LAST, workers)
    return random.Random(os.getpid()).sample(ports, len(ports))


_ports = cycle(_own_ports())
"""A port comes again only after all others, because its server may not listen yet."""


def free_port(host: str = "127.0.0.1") -> int:
    """A port on which no server listens."""
    for port in islice(_ports, 100):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError:
                continue
            return port
    raise RuntimeError(f"no free port at {host}")


def listens(host: str, port: int) -> bool:
    """Whether a server accepts connections at this address."""
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError:
        return False
    return True
