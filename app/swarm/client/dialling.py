"""Opens TCP connections to peers within a short timeout, even if a packet is lost.

The kernel repeats a lost SYN only after a second, which is too late. So this module starts a second attempt itself.
"""

import os
import select
import socket
from contextlib import ExitStack, suppress

ATTEMPTS = 2
"""The number of connection attempts, which begin at equal intervals within the timeout. When the next attempt begins,
the earlier attempt continues, because it may still succeed if the peer is far away."""


def dial(host: str, port: int, seconds: float) -> socket.socket:
    """Return a socket that is connected to the first address of `host` that accepts within `seconds`.

    The call blocks. Raises OSError if no address accepts.
    """
    *others, last = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, *_, address in others:
        try:
            return _dial(family, address, seconds)
        except OSError:
            continue
    return _dial(last[0], last[-1], seconds)


def _dial(family: int, address: tuple[object, ...], seconds: float) -> socket.socket:
    attempts: dict[int, socket.socket] = {}
    ended = select.poll()
    with ExitStack() as stack:
        for _ in range(ATTEMPTS):
            attempt = stack.enter_context(socket.socket(family))
            attempt.setblocking(False)
            with suppress(BlockingIOError):
                attempt.connect(address)
            attempts[attempt.fileno()] = attempt
            ended.register(attempt, select.POLLOUT)
            # Count only this wait. Until here, the thread may have waited for CPU time, which is not the peer's fault.
            if events := ended.poll(1000 * seconds / ATTEMPTS):
                first = attempts[events[0][0]]
                if code := first.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(code, os.strerror(code))
                return socket.socket(fileno=first.detach())
    raise TimeoutError("timed out")
