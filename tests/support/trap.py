"""A listener on loopback that the code under test must not connect to.

Tests of the guard name a trap as the forbidden upstream. If the guard breaks, the request then reaches the test and not
a service of the machine's network. tests/upstream/test_addresses.py checks the classification of all other addresses.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

FORBIDDEN_HOST = "127.0.0.2"
"""The tests allow only 127.0.0.1 as an upstream."""


@contextmanager
def trap(host: str = FORBIDDEN_HOST) -> Iterator[int]:
    """Listen at `host` and yield the port. Fails at the end if a client has connected."""
    with socket.create_server((host, 0)) as listener:
        listener.setblocking(False)
        port = listener.getsockname()[1]
        yield port
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            return
        connection.close()
        raise AssertionError(f"a client has connected to the forbidden address {host}:{port}")
