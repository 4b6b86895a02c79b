"""Tells what has arrived at a socket, with or without TLS, without reading it."""

import select
import socket


def is_quiet(wire: socket.socket) -> bool:
    """Whether an idle connection is still open, with no unexpected data from the server."""
    # Data that TLS has already read from the socket: decrypted bytes, or encrypted ones in urllib3's TLS within TLS.
    pending = getattr(getattr(wire, "sslobj", wire), "pending", None)
    if pending is not None and pending():
        return False
    incoming = getattr(wire, "incoming", None)
    if incoming is not None and incoming.pending:
        return False
    looking = select.poll()
    looking.register(wire, select.POLLIN)
    return not looking.poll(0)
