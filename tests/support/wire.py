"""HTTP/1.1 on a raw socket, for details that libraries hide: how a body ended, and unchanged request targets."""

import io
import re
import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Self

SILENCE_SECONDS_MAX = 40.0
"""The time-out of sockets, which is longer than all time-outs of a node."""

_PIECE_BYTES = 256 << 10


class End(Enum):
    """How a body ended."""

    WHOLE = "as its framing said"
    EARLY = "by an orderly close before its end (FIN)"
    RESET = "by a reset (RST)"


@dataclass(frozen=True)
class Head:
    """Status and headers of a response. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]


@dataclass(frozen=True)
class Reply:
    """A response, with the body as far as it was received."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    end: End

    @property
    def correct(self) -> bool:
        """Whether the status is a success and the body is complete."""
        return self.status in (200, 206) and self.end is End.WHOLE


class Wire:
    """A connection."""

    def __init__(self, host: str, port: int) -> None:
        self._socket = socket.create_connection((host, port), timeout=SILENCE_SECONDS_MAX)
        self._buffer = bytearray()

    def allow_silence(self, seconds: float) -> None:
        """Replace SILENCE_SECONDS_MAX from now on."""
        self._socket.settimeout(seconds)

    def start_tls(self, context: ssl.SSLContext, server_name: str, seconds_max: float) -> None:
        """Continue with TLS. Raises TimeoutError if the whole handshake takes longer than `seconds_max`."""
        silence_seconds = self._socket.gettimeout()
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # A request follows the handshake at once.
        self._socket.settimeout(seconds_max)
        self._socket = context.wrap_socket(self._socket, server_hostname=server_name)
        self._socket.settimeout(silence_seconds)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def ask(
        self, target: str, *, method: str = "GET", headers: Mapping[str, str] | None = None, body: bytes | None = None
    ) -> Reply:
        """Send a request, and read the complete response."""
        head = self.begin(target, method=method, headers=headers, body=body)
        content, end = self._body(head, method)
        return Reply(head.status, head.headers, content, end)

    def begin(
        self, target: str, *, method: str = "GET", headers: Mapping[str, str] | None = None, body: bytes | None = None
    ) -> Head:
        """Send a request, and read only the head of the response."""
        lines = [f"{method} {target} HTTP/1.1"]
        lines += [f"{name}: {value}" for name, value in {"Host": "localhost", **(headers or {})}.items()]
        if body is not None:
            lines.append(f"Content-Length: {len(body)}")
        self._socket.sendall("\r\n".join(lines).encode("latin-1") + b"\r\n\r\n" + (body or b""))
        status_line, *fields = self._until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        assert re.match(r"HTTP/1\.1 \d{3} ", status_line), status_line
        pairs = [field.split(":", 1) for field in fields if field]
        return Head(int(status_line.split()[1]), {name.lower(): value.strip() for name, value in pairs})

    def read(self, count: int) -> tuple[bytearray, End]:
        """Read the next `count` bytes of a body, or fewer if it ends early. Also returns how the body ended."""
        body = bytearray(count)
        with memoryview(body) as view:
            received, end = self._read_into(view)
        del body[received:]
        return body, end

    def _read_into(self, view: memoryview) -> tuple[int, End]:
        count = len(view)
        at = min(count, len(self._buffer))
        view[:at] = self._buffer[:at]
        del self._buffer[:at]
        try:
            while at < count:
                got = self._socket.recv_into(view[at : at + _PIECE_BYTES])
                if not got:
                    return at, End.EARLY
                at += got
        except ConnectionResetError:
            return at, End.RESET
        return at, End.WHOLE

    def _body(self, head: Head, method: str) -> tuple[bytes, End]:
        if method == "HEAD" or head.status in (204, 304):
            return b"", End.WHOLE
        if head.headers.get("transfer-encoding") == "chunked":
            chunks, end = self._chunked()
            return bytes(chunks), end
        # BytesIO gives its buffer away as bytes. A copy of a large body would cost as much as receiving it.
        body = io.BytesIO(bytes(int(head.headers["content-length"])))
        with body.getbuffer() as view:
            received, end = self._read_into(view)
        body.truncate(received)
        return body.getvalue(), end

    def _chunked(self) -> tuple[bytearray, End]:
        """Read a chunked body (RFC 9112, section 7.1). Without the last chunk, it is incomplete."""
        body = bytearray()
        try:
            while count := int(self._until(b"\r\n"), 16):
                piece, end = self.read(count + 2)
                body += piece[:count]
                if end is not End.WHOLE:
                    return body, end
            self._until(b"\r\n")
        except EOFError:
            return body, End.EARLY
        except ConnectionResetError:
            return body, End.RESET
        return body, End.WHOLE

    def _until(self, mark: bytes) -> bytes:
        while mark not in self._buffer:
            piece = self._socket.recv(_PIECE_BYTES)
            if not piece:
                raise EOFError(f"closed before {mark!r}; so far: {bytes(self._buffer[:200])!r}")
            self._buffer += piece
        found, _, rest = bytes(self._buffer).partition(mark)
        self._buffer = bytearray(rest)
        return found


def byteranges(reply: Reply) -> list[tuple[str, bytes]]:
    """The Content-Range and the bytes of each part of a multipart/byteranges body (RFC 9110, section 14.6)."""
    match = re.fullmatch(r"multipart/byteranges; boundary=([0-9A-Za-z]+)", reply.headers["content-type"])
    assert match, reply.headers
    border = b"--" + match[1].encode()
    body, at = reply.body, 0
    parts: list[tuple[str, bytes]] = []
    while not body.startswith(border + b"--", at):
        assert body.startswith(border + b"\r\n", at), body[at : at + 80]
        head_end = body.index(b"\r\n\r\n", at)
        fields = dict(line.split(": ", 1) for line in body[at:head_end].decode().split("\r\n")[1:])
        first, last = map(int, re.findall(r"\d+", fields["Content-Range"])[:2])
        start, stop = head_end + 4, head_end + 4 + last - first + 1
        parts.append((fields["Content-Range"], body[start:stop]))
        assert body[stop : stop + 2] == b"\r\n", body[stop : stop + 80]
        at = stop + 2
    assert body[at:] == border + b"--\r\n", body[at:]
    return parts
