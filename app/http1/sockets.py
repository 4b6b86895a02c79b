"""Tells what has arrived at a socket, with or without TLS, without reading it."""

import fcntl
import math
import select
import socket
import ssl
import struct
import termios

from app.http1.nested_tls import NestedTls, Wire, socket_of

_RECORD_BYTES = (16 << 10) + 512
"""The largest TLS record with its header, rounded up (RFC 8446, section 5.2)."""


def wait_for(wire: Wire, count: int, seconds: float, *, is_drained: bool) -> None:
    """Sleep until about `count` bytes can be read, the connection has ended, or `seconds` have passed.

    `count` must not exceed the bytes that are still to come. `is_drained`: whether the last read found nothing, so that TLS holds no
    complete record.
    """
    outer = socket_of(wire)
    if type(wire) is not socket.socket:
        # TLS may have taken a record from the socket already. Within TLS, each end of the inner buffer adds one.
        count -= _RECORD_BYTES if outer is wire else 4 * _RECORD_BYTES
        if count <= 0 and not is_drained:
            return
    readable = select.poll()
    readable.register(outer, select.POLLIN)
    outer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, max(1, count))  # Readable from then on (socket(7)).
    try:
        readable.poll(None if seconds == math.inf else max(0.0, seconds * 1000))
    finally:
        outer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


def unread_bytes(wire: Wire) -> int:
    """How many bytes wait in the socket (ioctl FIONREAD); 0 if it is closed."""
    try:
        (count,) = struct.unpack("i", fcntl.ioctl(wire, termios.FIONREAD, bytes(4)))
    except (OSError, ValueError):
        return 0
    return int(count)


def is_quiet(wire: Wire) -> bool:
    """Whether an idle connection is still open, with no unexpected data from the server."""
    # Data that TLS has already read from the socket.
    if any(isinstance(layer, ssl.SSLSocket | NestedTls) and layer.pending() for layer in (wire, socket_of(wire))):
        return False
    looking = select.poll()
    looking.register(wire, select.POLLIN)
    return not looking.poll(0)
