"""TLS 1.3 for the load generator: decrypts the headers of responses, and only counts the bytes of bodies.

Decrypting a body takes as long as encrypting it, and OpenSSL needs two system calls and a Python call for each 16 KiB,
so the client would be the bottleneck. Each record can be decrypted independently with its number (RFC 8446, section
5.3), so the others can be skipped.
"""

import socket
import ssl
import struct
import tempfile
from collections.abc import Callable, Iterator

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256, SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

BUFFER_BYTES = 256 << 10
_HEADER = struct.Struct("!BHH")
_APPLICATION_DATA = 23
_TYPE_AND_TAG_BYTES = 1 + 16


def shake_hands(plain: socket.socket, context: ssl.SSLContext) -> tuple[ssl.SSLSocket, Records]:
    """Connect with TLS.

    Returns the socket for writing, and the received records. `context` must not be used for another handshake
    meanwhile.
    """
    with tempfile.NamedTemporaryFile("r") as log:
        context.keylog_filename = log.name
        connection = context.wrap_socket(plain)
        [secret] = [line.split()[2] for line in log if line.startswith("SERVER_TRAFFIC_SECRET_0 ")]
    cipher = connection.cipher()
    assert cipher is not None
    return connection, Records(connection, bytes.fromhex(secret), cipher[2] // 8)


class Records:
    """The records that a server sends.

    Args:
        connection: a socket after its handshake; nothing else may read from it.
        secret: `server_application_traffic_secret_0` (RFC 8446, section 7.1).
        key_bytes: size of the AES-GCM key.
    """

    def __init__(self, connection: socket.socket, secret: bytes, key_bytes: int) -> None:
        def derived(label: bytes, count: int) -> bytes:
            info = struct.pack("!HB", count, len(label)) + label + b"\0"
            return HKDFExpand(SHA384() if key_bytes == 32 else SHA256(), count, info).derive(secret)

        self._connection = connection
        self._cipher = AESGCM(derived(b"tls13 key", key_bytes))
        self._iv = int.from_bytes(derived(b"tls13 iv", 12), "big")
        self._number = 0
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._filled = 0

    def read(self, is_text_wanted: Callable[[], bool]) -> Iterator[memoryview]:
        """Yield the available records: decrypted if `is_text_wanted` returns True, otherwise as many other bytes.

        Raises BlockingIOError if no data is available, and ConnectionError at the end.
        """
        # The method of the SSL socket would decrypt the data.
        count = socket.socket.recv_into(self._connection, self._buffer[self._filled :])
        if not count:
            raise ConnectionError("the server closed the connection")
        self._filled += count
        at = 0
        while self._filled - at >= _HEADER.size:
            body = at + _HEADER.size
            end = body + _HEADER.unpack_from(self._buffer, at)[2]
            if end > self._filled:
                break
            if is_text_wanted():
                yield self._decrypted(self._buffer[at:body], self._buffer[body:end])
            else:
                yield self._buffer[body : end - _TYPE_AND_TAG_BYTES]
            self._number += 1
            at = end
        self._buffer[: self._filled - at] = self._buffer[at : self._filled]
        self._filled -= at

    def _decrypted(self, header: memoryview, data: memoryview) -> memoryview:
        """Decrypt a record; returns nothing for messages of TLS itself, such as session tickets."""
        nonce = (self._iv ^ self._number).to_bytes(12, "big")
        text = self._cipher.decrypt(nonce, data, header).rstrip(b"\0")
        return memoryview(text)[:-1] if text[-1] == _APPLICATION_DATA else memoryview(b"")
