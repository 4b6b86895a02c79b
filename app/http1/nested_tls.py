"""TLS within TLS, for an `https` server behind an `https` proxy. Python's `SSLSocket` can only wrap a plain socket."""

import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

Result = TypeVar("Result")

_RECORD_BYTES = 16 << 10


class NestedTls:
    """The methods of `ssl.SSLSocket` that peerd uses. They block, time out or raise `SSLWant…Error` as `outer` does."""

    def __init__(self, outer: socket.socket, context: ssl.SSLContext, server_hostname: str) -> None:
        self.outer = outer
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_hostname)
        self._unsent = b""
        self._encrypted_bytes = 0
        self.fileno, self.close = outer.fileno, outer.close
        self.gettimeout, self.settimeout = outer.gettimeout, outer.settimeout
        self.cipher = self._tls.cipher

    def do_handshake(self) -> None:
        """Begin or continue the handshake."""
        self._receiving(self._tls.do_handshake)
        self._flush()

    def send(self, data: bytes) -> int:
        """Send the beginning of `data`, and return its length. After `SSLWantWriteError`, call again with the same."""
        self._encrypted_bytes = self._encrypted_bytes or self._tls.write(data[:_RECORD_BYTES])
        self._flush()
        count, self._encrypted_bytes = self._encrypted_bytes, 0
        return count

    def sendall(self, data: bytes) -> None:
        """Send all of `data`."""
        while data:
            data = data[self.send(data) :]

    def recv(self, size: int) -> bytes:
        """Receive up to `size` bytes; none at the end of the connection."""
        try:
            return self._receiving(lambda: self._tls.read(size))
        except ssl.SSLEOFError:  # Many servers close without an alert. `SSLSocket` accepts that too.
            return b""

    def recv_into(self, buffer: memoryview, size: int) -> int:
        """As `recv`, into `buffer`. Returns the number of bytes."""
        data = self.recv(min(size, _RECORD_BYTES))
        buffer[: len(data)] = data
        return len(data)

    def pending(self) -> int:
        """About how many bytes were taken from `outer` and not read yet."""
        return self._tls.pending() + self._incoming.pending

    def _receiving(self, operation: Callable[[], Result]) -> Result:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                pass
            self._flush()
            if data := self.outer.recv(_RECORD_BYTES):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()

    def _flush(self) -> None:
        self._unsent += self._outgoing.read()
        while self._unsent:
            self._unsent = self._unsent[self.outer.send(self._unsent) :]


Wire = socket.socket | NestedTls
"""A connection, with or without TLS."""


def socket_of(wire: Wire) -> socket.socket:
    """The socket that carries `wire`."""
    return wire.outer if isinstance(wire, NestedTls) else wire
