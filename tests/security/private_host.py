"""Servers in a network namespace: a listener that no client may reach, DNS with changing answers, and redirects."""

import socket
import struct
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address

from tests.containerd.network import Host
from tests.support.http_server import Handler, Server

DNS_ADDRESS = "127.0.0.53"
_A, _AAAA = 1, 28


@dataclass
class Listener:
    """Accepts connections at several addresses, records the addresses and closes the connections."""

    connections: list[tuple[str, int]] = field(default_factory=list)

    def accept(self, server_socket: socket.socket) -> None:
        while True:
            try:
                connection, _ = server_socket.accept()
            except OSError:
                return
            self.connections.append(connection.getsockname()[:2])
            connection.close()


@contextmanager
def running_listener(host: Host, addresses: Sequence[str], port: int) -> Iterator[Listener]:
    """Run a listener at all these addresses of `host` within this block."""
    listener = Listener()
    with ExitStack() as stack:
        for address in addresses:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            server_socket = host.inside(lambda a=address, f=family: socket.create_server((a, port), family=f))
            thread = threading.Thread(target=listener.accept, args=(server_socket,))
            thread.start()
            stack.callback(thread.join)
            stack.callback(server_socket.close)
            stack.callback(server_socket.shutdown, socket.SHUT_RDWR)
        yield listener


class Dns:
    """A DNS server (RFC 1035, section 4).

    `table` has the successive answers for each name; the last one is repeated.
    """

    def __init__(self, table: Mapping[str, Sequence[Sequence[str]]]) -> None:
        self._answers = table
        self.query_counts: Counter[str] = Counter()
        self.stopped = threading.Event()

    def serve(self, udp_socket: socket.socket) -> None:
        while not self.stopped.is_set():
            try:
                query, client = udp_socket.recvfrom(512)
            except TimeoutError:
                continue
            udp_socket.sendto(self._answer(query), client)

    def _answer(self, query: bytes) -> bytes:
        labels, position = [], 12
        while length := query[position]:
            labels.append(query[position + 1 : position + 1 + length].decode("latin-1"))
            position += 1 + length
        (record_type,) = struct.unpack(">H", query[position + 1 : position + 3])
        name = ".".join(labels).lower()
        answers = self._answers.get(name)
        packed_addresses: list[bytes] = []
        if answers is not None:
            addresses = [ip_address(text) for text in answers[min(self.query_counts[name], len(answers) - 1)]]
            packed_addresses = [one.packed for one in addresses if one.version == (6 if record_type == _AAAA else 4)]
            # Resolvers request IPv4 and IPv6 addresses together, IPv4 first. This counts as one query.
            self.query_counts[name] += record_type == _AAAA
        flags = 0x8180 if answers is not None else 0x8183  # A response without an error, or NXDOMAIN.
        head = query[:2] + struct.pack(">HHHHH", flags, 1, len(packed_addresses), 0, 0)
        records = [
            struct.pack(">HHHIH", 0xC00C, record_type, 1, 0, len(packed)) + packed for packed in packed_addresses
        ]
        return head + query[12 : position + 5] + b"".join(records)


@contextmanager
def running_dns(host: Host, table: Mapping[str, Sequence[Sequence[str]]]) -> Iterator[Dns]:
    """Run a DNS server at DNS_ADDRESS of `host` within this block."""
    dns = Dns(table)

    def open_socket() -> socket.socket:
        udp_socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp_socket.bind((DNS_ADDRESS, 53))
        return udp_socket

    with host.inside(open_socket) as udp_socket:
        udp_socket.settimeout(0.2)
        thread = threading.Thread(target=dns.serve, args=(udp_socket,))
        thread.start()
        try:
            yield dns
        finally:
            dns.stopped.set()
            thread.join()


FILE = b"what is public"
_REDIRECTS = (301, 302, 303, 307, 308)


class RedirectHandler(Handler):
    """`/hop/<hops>/<n>` redirects to target n after this number of other redirects.

    `/v2/realm<n>/…` requires a token from target n. Other paths are a file.
    """

    def respond(self) -> None:
        kind, *rest = self.path.partition("?")[0].strip("/").split("/")
        if kind == "hop":
            remaining_hops, number = int(rest[0]), int(rest[1])
            location = self.server.owner[number] if remaining_hops == 0 else f"/hop/{remaining_hops - 1}/{number}"
            # http.server writes Latin-1; a target may have any character.
            self._send(_REDIRECTS[number % len(_REDIRECTS)], {"Location": location.encode().decode("latin-1")})
        elif kind == "v2" and rest[0].startswith("realm"):
            realm = self.server.owner[int(rest[0].removeprefix("realm"))].encode().decode("latin-1")
            self._send(401, {"WWW-Authenticate": f'Bearer realm="{realm}",service="x"'})
        else:
            self._send(200, {"ETag": '"1"'}, FILE)

    def _send(self, status: int, headers: Mapping[str, str], body: bytes = b"") -> None:
        self.send(status, body, {**headers, "Connection": "close"})  # So that the node resolves the name each time.


class ReferringHandler(RedirectHandler):
    """A registry whose blobs and tokens are at another host, the only target. Also serves as this other host."""

    def respond(self) -> None:
        (other,) = self.server.owner
        if self.path.startswith("/token?"):
            self._send(200, {}, b'{"token": "of-the-other-host"}')
        elif self.path == "/blob":
            self._send(200, {}, FILE)
        elif self.headers["Authorization"] != "Bearer of-the-other-host":
            self._send(401, {"WWW-Authenticate": f'Bearer realm="{other}/token",service="x"'})
        else:
            self._send(307, {"Location": f"{other}/blob"})


@contextmanager
def running_redirects(
    host: Host, address: str, port: int, targets: Sequence[str], handler_class: type[RedirectHandler] = RedirectHandler
) -> Iterator[None]:
    """Run an HTTP server at an address of `host` within this block."""
    with closing(host.inside(lambda: Server((address, port), handler_class, targets))):
        yield
