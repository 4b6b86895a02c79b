"""TLS for a client's connection, on top of the event loop's TCP transport.

The event loop's own TLS transport does not suit `for_clients`. It hides a connection until the handshake has ended, so
the listener's limits would not apply. It also leaves the TCP transport's buffer out of `get_write_buffer_size`, so a
draining listener would close a connection that still has the end of a response to send.
"""

import asyncio
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

_RECORD_BYTES = 16 << 10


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

    def decrypt(self, data: bytes) -> bytes:
        """Return the plain bytes that the received `data` completes, and respond to the client's handshake.

        If the client violates TLS or rejects the certificate, the connection is closed, and the result is empty.
        """
        self._incoming.write(data)
        plain = bytearray()
        try:
            with suppress(ssl.SSLWantReadError):
                while record := self._tls.read(_RECORD_BYTES):
                    plain += record
        except ssl.SSLError:
            self._transport.write(self._outgoing.read())  # The alert tells the client what has failed.
            self._transport.close()
            return b""
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())
        return bytes(plain)

    def write(self, data: bytes) -> None:
        """Encrypt and send `data`."""
        self.writelines((data,))

    def writelines(self, parts: Iterable[bytes]) -> None:
        """Encrypt `parts`, and send them together."""
        for part in parts:
            self._tls.write(part)
        self._transport.write(self._outgoing.read())
