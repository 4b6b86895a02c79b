"""Encrypts and sends parts of responses. Large parts are sent by threads, one piece at a time.

A piece is as much as fits into a buffer, and includes the response's head, which would otherwise wake the client too
early. If a socket accepts no more, the thread serves another connection, and the piece is read from the file again
later. So a slow client occupies neither a thread nor memory.
"""

import os
import select
import ssl

from app.concurrency.buffers import borrowed
from app.linux import read_without_waiting
from app.server.parts import FilePart

SMALL_BYTES = 128 << 10
"""Waking a thread takes as long as encrypting this many bytes."""

WAIT_MS = 1
"""How long a thread waits for space in a socket. If the client is reading, there is space sooner, and returning to
the connection later would cost more than filling that space."""


def is_small(part: FilePart) -> bool:
    """Whether the rest is too small to be passed to a thread."""
    return part.count <= SMALL_BYTES and not part.unfinished_bytes


def encrypt(part: FilePart, connection: ssl.SSLSocket, *, may_wait: bool) -> bool:
    """Send the next piece. Returns False if the socket accepts no more now.

    Raises OSError, and EOFError if the file is too short. Without `may_wait`, it also raises the errors of
    `read_without_waiting`.
    """
    with borrowed() as buffer:
        return _encrypt_piece(part, connection, buffer, may_wait=may_wait)


def _encrypt_piece(part: FilePart, connection: ssl.SSLSocket, buffer: memoryview, *, may_wait: bool) -> bool:
    buffer = buffer[: part.unfinished_bytes or len(part.head) + part.count]
    head = part.head[: len(buffer)]
    buffer[: len(head)] = head
    body = buffer[len(head) :]
    got = os.preadv(part.fd, [body], part.offset) if may_wait else read_without_waiting(part.fd, body, part.offset)
    piece = buffer[: len(head) + got]
    if len(piece) < part.unfinished_bytes or (not got and len(piece) < len(buffer)):
        raise EOFError
    # An incomplete write must be repeated with the same bytes. OpenSSL continues where it stopped (SSL_write(3)).
    while (sent := _send(connection, piece)) is None:
        if not may_wait or not _is_writable_soon(connection):
            part.unfinished_bytes = len(piece)
            return False
    part.unfinished_bytes = 0
    part.head = part.head[sent:]
    file_bytes = max(0, sent - len(head))
    part.offset += file_bytes
    part.count -= file_bytes
    return True


def _send(connection: ssl.SSLSocket, piece: memoryview) -> int | None:
    try:
        return connection.send(piece)
    except ssl.SSLWantWriteError:
        return None


def _is_writable_soon(connection: ssl.SSLSocket) -> bool:
    """Whether the socket accepts more within WAIT_MS."""
    writable = select.poll()
    writable.register(connection, select.POLLOUT)
    return bool(writable.poll(WAIT_MS))
