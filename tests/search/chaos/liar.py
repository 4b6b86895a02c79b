"""A node that sends faulty responses: a proxy between its peer listener, which is on loopback, and the other nodes.

The proxy has the node's certificate, forwards requests, and falsifies the responses. Wrong bytes do not match the
checksums in the response: ranges of a node with a valid certificate that also forges checksums cannot be detected
(docs/security.md, "Not protected").
"""

import contextlib
import itertools
import random
import re
import socket
import socketserver
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum
from pathlib import Path
from typing import BinaryIO, assert_never

from tests.containerd.network import Host
from tests.support.hosted import PEER_PORT

_PIECE_BYTES = 64 << 10
_SILENCE_SECONDS_MAX = 20.0
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_RANGE = re.compile(rb"\r\ncontent-range: *bytes (\d+)-", re.IGNORECASE)

Message = tuple[bytes, bytes]
"""Head and body of a request or response."""


class Lie(Enum):
    """How the proxy changes a response."""

    TRUE = "unchanged"
    WRONG_BYTES = "wrong bytes"
    WRONG_RANGE = "wrong range"
    SHORT = "too short"
    SLOW = "4 KiB a second"
    ENDLESS = "endless"
    SILENT = "silent"
    NONSENSE = "not HTTP"
    DISCONNECTED = "disconnected"


_FOR_RANGES = {Lie.WRONG_BYTES, Lie.WRONG_RANGE}
"""Only for ranges of content, whose checksums other nodes verify."""


class Deck:
    """Lies in random order. Every kind occurs once before any is repeated.

    Other nodes avoid a node for a while after they detect a lie. Therefore all responses with ranges of content are
    false, but only one in five of the others, which lead to them.
    """

    def __init__(self, rng: random.Random) -> None:
        self.counts: Counter[Lie] = Counter()
        self._rng = rng
        lies = [lie for lie in Lie if lie is not Lie.TRUE]
        general = [lie for lie in lies if lie not in _FOR_RANGES]
        self._lies = {True: lies, False: [*general, *[Lie.TRUE] * 4 * len(general)]}
        # The worst first, because a short run may request few ranges.
        self._remaining: dict[bool, list[Lie]] = {True: [Lie.WRONG_BYTES], False: []}
        self._lock = threading.Lock()

    def draw(self, request: Message, response: Message) -> Lie:
        """Choose the lie for a response."""
        is_range = response[0].startswith(b"HTTP/1.1 206") and b"/contents/" in request[0]
        with self._lock:
            remaining = self._remaining[is_range]
            if not remaining:
                remaining += self._rng.sample(self._lies[is_range], len(self._lies[is_range]))
            lie = remaining.pop()
            self.counts[lie] += 1
        return lie

    def pieces(self, lie: Lie, response: Message) -> Iterable[bytes]:
        """The bytes to send instead of the response."""
        (head, body), whole = response, b"".join(response)
        match lie:
            case Lie.WRONG_BYTES:
                position = self._rng.randrange(len(body))
                return [
                    head,
                    body[:position],
                    bytes(255 - byte for byte in body[position : position + 16]),
                    body[position + 16 :],
                ]
            case Lie.WRONG_RANGE:
                return [_RANGE.sub(rb"\r\nContent-Range: bytes 1\1-", head), body]
            case Lie.SHORT:
                return [whole[: len(whole) // 2]]
            case Lie.SLOW:
                return (whole[start : start + 1024] for start in range(0, len(whole), 1024))
            case Lie.ENDLESS:
                return itertools.chain([whole], itertools.repeat(bytes(_PIECE_BYTES)))
            case Lie.NONSENSE:
                return [b"220 mail.example ESMTP\r\n"]
            case Lie.SILENT | Lie.DISCONNECTED:
                return []
            case Lie.TRUE:
                return [whole]
        assert_never(lie)


class _Proxy(socketserver.ThreadingTCPServer):
    """The proxy's server. Closing it waits for its threads."""

    allow_reuse_address = True

    def __init__(self, address: str, name: str, certificates: Path, deck: Deck) -> None:
        super().__init__((address, PEER_PORT), socketserver.BaseRequestHandler)
        self._deck = deck
        self._name = f"{name}.peerd"
        self._certificates = certificates
        self._server_context = self._context(ssl.PROTOCOL_TLS_SERVER, self._name)
        self._open: set[socket.socket] = set()

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        """Handle a connection in a separate thread."""
        request.settimeout(_SILENCE_SECONDS_MAX)
        with (
            contextlib.suppress(OSError),  # The client or the node has disconnected.
            self._server_context.wrap_socket(request, server_side=True) as client,
        ):
            self._open.add(client)
            try:
                self._answer_requests(client)
            finally:
                self._open.discard(client)

    def disconnect_all(self) -> None:
        """Close all connections."""
        for client in list(self._open):
            with contextlib.suppress(OSError):
                socket.socket.shutdown(client, socket.SHUT_RDWR)

    def _answer_requests(self, client: ssl.SSLSocket) -> None:
        ((_, name),) = (one for one in client.getpeercert()["subjectAltName"] if one[0] == "DNS")
        with client.makefile("rb") as requests:
            while (request := _message(requests)) is not None and (
                response := self._real_response(name, request)
            ) is not None:
                lie = self._deck.draw(request, response)
                for piece in self._deck.pieces(lie, response):
                    client.sendall(piece)
                    if lie is Lie.SLOW:
                        time.sleep(0.25)
                if lie is Lie.SILENT:
                    client.recv(1)
                if lie is not Lie.TRUE:
                    return

    def _real_response(self, client: str, request: Message) -> Message | None:
        """The node's real response. The proxy uses the client's certificate, because the node checks it."""
        context = self._context(ssl.PROTOCOL_TLS_CLIENT, client)
        with ExitStack() as stack:
            plain = stack.enter_context(socket.create_connection(("127.0.0.1", PEER_PORT), _SILENCE_SECONDS_MAX))
            member = stack.enter_context(context.wrap_socket(plain, server_hostname=self._name))
            member.sendall(b"".join(request))
            return _message(stack.enter_context(member.makefile("rb")))

    def _context(self, protocol: int, name: str) -> ssl.SSLContext:
        """TLS with the certificate of `<node-name>.peerd`."""
        context, files = ssl.SSLContext(protocol), self._certificates / name.removesuffix(".peerd")
        context.load_cert_chain(files.with_suffix(".crt"), files.with_suffix(".key"))
        context.load_verify_locations(self._certificates / "ca.crt")
        context.verify_mode = ssl.CERT_REQUIRED
        return context


def _message(stream: BinaryIO) -> Message | None:
    """The next message; None at the end of the stream."""
    head = bytearray()
    while not head.endswith(b"\r\n\r\n"):
        line = stream.readline()
        if not line:
            return None
        head += line
    length = _LENGTH.search(head)
    size = int(length[1]) if length else 0
    body = stream.read(size)
    return (bytes(head), body) if len(body) == size else None


@contextmanager
def lying(host: Host, name: str, certificates: Path, rng: random.Random) -> Iterator[Counter[Lie]]:
    """Let the node `name` on `host` lie within this block. Yields the number of lies of each kind.

    The node's peer listener must be on loopback. `certificates` is the folder with the certificates of all nodes.
    """
    deck = Deck(rng)
    proxy = host.inside(lambda: _Proxy(host.address, name, certificates, deck))
    thread = threading.Thread(target=host.inside, args=(proxy.serve_forever,), name="liar")
    thread.start()
    try:
        yield deck.counts
    finally:
        proxy.shutdown()
        thread.join()
        proxy.disconnect_all()
        proxy.server_close()
