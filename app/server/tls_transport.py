"""TLS for a client's connection, on top of the event loop's TCP transport.

The event loop's own TLS transport does not suit `for_clients`. It hides a connection until the handshake has ended, so
the listener's limits would not apply. It also leaves the TCP transport's buffer out of `get_write_buffer_size`, so a
draining listener would close a connection that still has the end of a response to send.
"""

import asyncio
import ssl
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

_RECORD_BYTES = 16 << 10
_PIECE_BYTES = 4 * _RECORD_BYTES
"""OpenSSL gets at most this many bytes at a time, because its buffers never shrink while the connection is open."""


class TlsTransport:
    """Encrypts what is written to `transport`, and buffers none of it. All other methods are those of `transport`."""

    def __init__(self, transport: asyncio.Transport, context: ssl.SSLContext) -> None:
        self._transport = transport
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def get_extra_info(self, name: str, default: object = None) -> Any:
        """Return a property of the connection. `sslcontext` tells uvicorn that the scheme is `https`."""
        return self._tls.context if name == "sslcontext" else self._transport.get_extra_info(name, default)

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Return the plain bytes that the received `data` completes, and respond to the client's handshake.

        If the client violates TLS or rejects the certificate, the connection is closed, and the result is empty.
        """
        try:
            plain = b"".join(record for piece in _pieces(data) for record in self._decrypted(piece))
        except ssl.SSLError:
            self._transport.write(self._outgoing.read())  # The alert tells the client what has failed.
            self._transport.close()
            return b""
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())
        return plain

    def write(self, data: bytes) -> None:
        """Encrypt and send `data`."""
        self.writelines((data,))

    def writelines(self, parts: Iterable[bytes]) -> None:
        """Encrypt `parts`, and send them together."""
        self._transport.writelines([self._encrypted(piece) for part in parts for piece in _pieces(part)])

    def _decrypted(self, piece: memoryview) -> Iterator[bytes]:
        self._incoming.write(piece)
        with suppress(ssl.SSLWantReadError):
            while record := self._tls.read(_RECORD_BYTES):
                yield record
            self._incoming.read()  # The client has ended TLS. OpenSSL would never read what it sends afterwards.

    def _encrypted(self, piece: memoryview) -> bytes:
        self._tls.write(piece)
        return self._outgoing.read()


def _pieces(data: bytes | memoryview) -> Iterator[memoryview]:
    view = memoryview(data)
    return (view[start : start + _PIECE_BYTES] for start in range(0, len(view), _PIECE_BYTES))
