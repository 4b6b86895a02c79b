"""A load generator over persistent connections: one thread, epoll and large reads, so the server is the bottleneck."""

import re
import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from bench.records import Records, shake_hands

READ_BYTES = 256 << 10
_LENGTH = re.compile(rb"\r\ncontent-length:\s*(\d+)", re.IGNORECASE)
_STALLED_SECONDS = 30

Request = tuple[str, Mapping[str, str]]
"""Request target and headers."""


@dataclass
class Load:
    """Result of a measurement."""

    seconds: float = 0.0
    body_bytes: int = 0
    latencies: list[float] = field(default_factory=list)

    @property
    def gib_per_second(self) -> float:
        """Throughput of response bodies."""
        return self.body_bytes / (1 << 30) / self.seconds

    @property
    def requests_per_second(self) -> float:
        """Request rate over all connections."""
        return len(self.latencies) / self.seconds

    def latency(self, part: float) -> float:
        """Return the time in seconds within which the share `part` of all requests completed."""
        return sorted(self.latencies)[min(len(self.latencies) - 1, int(part * len(self.latencies)))]


class _Connection:
    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        plain = socket.create_connection(("127.0.0.1", port))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket: socket.socket = plain
        self.records: Records | None = None
        if tls is not None:
            self.socket, self.records = shake_hands(plain, tls)
        self.socket.setblocking(False)
        self.head: bytearray | None = None
        self.left = 0
        self.was_busy = False
        self.began = 0.0

    def read(self, buffer: memoryview) -> Iterator[memoryview]:
        """Yield the available data.

        Over TLS, only headers are decrypted; other data has the right length but is encrypted.
        """
        if self.records is not None:
            yield from self.records.read(lambda: self.left < 0)
            return
        count = len(buffer)
        while count == len(buffer):
            count = self.socket.recv_into(buffer)
            if not count:
                raise ConnectionError("the server closed the connection")
            yield buffer[:count]

    def send(self, request: Request, port: int) -> None:
        target, headers = request
        lines = [f"GET {target} HTTP/1.1", f"Host: 127.0.0.1:{port}", *(f"{k}: {v}" for k, v in headers.items())]
        self.began, self.head, self.left = time.monotonic(), bytearray(), -1
        self.socket.sendall(("\r\n".join(lines) + "\r\n\r\n").encode())


def load(
    port: int,
    next_request: Callable[[], Request | None],
    *,
    connections: int,
    seconds: float = 1e9,
    tls: ssl.SSLContext | None = None,
    may_be_busy: bool = False,
) -> Load:
    """Send requests over several connections, one at a time on each, until the time is over or none is left.

    With `may_be_busy`, a 503 response counts only as elapsed time, and the next request follows. Raises RuntimeError
    for any other status than 200 and 206, and ConnectionError if the server closes the connection.
    """
    statuses = (b"200", b"206", b"503") if may_be_busy else (b"200", b"206")
    result, buffer = Load(), memoryview(bytearray(READ_BYTES))
    pool = {(connection := _Connection(port, tls)).socket.fileno(): connection for _ in range(connections)}
    began = time.monotonic()

    def send_next(connection: _Connection) -> bool:
        request = next_request() if time.monotonic() - began < seconds else None
        if request is not None:
            connection.send(request, port)
        return request is not None

    with select.epoll() as poll:
        for fd in pool:
            poll.register(fd, select.EPOLLIN)
        busy = sum(map(send_next, pool.values()))
        while busy:
            ready = poll.poll(_STALLED_SECONDS)
            if not ready:
                raise RuntimeError("the server stalled")
            for fd, _ in ready:
                busy -= _read(pool[fd], buffer, result, send_next, statuses)
    result.seconds = time.monotonic() - began
    for connection in pool.values():
        connection.socket.close()
    return result


def _read(
    connection: _Connection,
    buffer: memoryview,
    result: Load,
    send_next: Callable[[_Connection], bool],
    statuses: Sequence[bytes],
) -> bool:
    """Process the available data; returns whether this connection has finished."""
    try:
        return any(
            _process(connection, piece, result, statuses) and not send_next(connection)
            for piece in connection.read(buffer)
        )
    except BlockingIOError:
        return False


def _process(connection: _Connection, piece: memoryview, result: Load, statuses: Sequence[bytes]) -> bool:
    """Process a piece of a response; returns whether the response is complete."""
    count = len(piece)
    if connection.left < 0:
        head = connection.head
        assert head is not None
        before = len(head)
        end = piece.tobytes() if not before else bytes(head) + piece.tobytes()
        at = end.find(b"\r\n\r\n")
        if at < 0:
            head += piece
            return False
        if end[9:12] not in statuses:
            raise RuntimeError(f"the server answered {end[:500]!r}")
        length = _LENGTH.search(end, 0, at + 2)
        if length is None:
            raise RuntimeError(f"a response without Content-Length: {end[:at]!r}")
        connection.left = int(length[1])
        connection.was_busy = end[9:12] == b"503"
        result.body_bytes += connection.left
        count = len(end) - at - 4
    connection.left -= count
    if connection.left < 0:
        raise RuntimeError("the server sent more than its Content-Length")
    if connection.left:
        return False
    if not connection.was_busy:
        result.latencies.append(time.monotonic() - connection.began)
    connection.left = -1
    return True
