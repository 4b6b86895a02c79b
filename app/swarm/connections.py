"""Persistent HTTP/1.1 connections to other nodes, with mutual TLS if there are certificates. Blocking, for use in threads.

This module decides which connections are kept, and for how long.
"""

import contextlib
import math
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPException

from app.errors import SourceUnavailable
from app.http1 import Response, ask, is_quiet
from app.server.certificates import Certificates
from peerd_gossip import Member

CONNECT_SECONDS = 1.0
"""For TCP only, which the kernel of the other machine accepts even if its processors are busy."""

HANDSHAKE_SECONDS = 10.0
"""Maximum for TLS; the other node's listener uses the same limit (`app/server/for_peers.py`)."""

KEPT_PER_MEMBER = 8
KEPT_SECONDS = 60.0
"""Connections that were idle for this time are not used again. They are closed when the next one is opened, as the other node may be gone for
good. The other node keeps them longer (`app/server/limits.py`), so that it does not close one just when a request is sent."""

Endpoint = tuple[str, int]
"""The node's address, and the generation of the certificates that this node used."""


class NotThere(SourceUnavailable):
    """No connection to the node could be established, so no request was sent."""


class MemberConnection:
    """A connection, established on first use. The certificate must belong to the expected node, whatever its address."""

    def __init__(self, member: Member, endpoint: Endpoint, tls: ssl.SSLContext | None) -> None:
        self.member = member.name
        self.address = member.peer_addr
        self.endpoint = endpoint
        self.used_at = 0.0
        self._tls = tls
        self._wire: socket.socket | None = None
        self._is_aborted = False

    def connected(self, handshake_seconds: float = HANDSHAKE_SECONDS) -> socket.socket:
        """Return the connected socket. Raises OSError, also if the TLS handshake takes longer than `handshake_seconds`."""
        if self._wire is None:
            host, _, port = self.address.rpartition(":")
            plain = socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._wire = plain if self._tls is None else self._encrypted(plain, self._tls)
            if self._is_aborted:  # During the TCP connect, when `interrupt` had no socket to shut down.
                raise ConnectionAbortedError("the request was aborted")
            if isinstance(self._wire, ssl.SSLSocket):
                self._wire.settimeout(min(handshake_seconds, HANDSHAKE_SECONDS))
                self._wire.do_handshake()
        return self._wire

    def _encrypted(self, plain: socket.socket, tls: ssl.SSLContext) -> ssl.SSLSocket:
        """Prepare TLS without the handshake, so that `interrupt` can interrupt the handshake."""
        try:
            return tls.wrap_socket(plain, server_hostname=f"{self.member}.peerd", do_handshake_on_connect=False)
        except BaseException:
            plain.close()
            raise

    @property
    def is_quiet(self) -> bool:
        """Whether nothing has arrived since the last response, neither data nor the end of the connection."""
        return self._wire is not None and is_quiet(self._wire)

    def interrupt(self) -> None:
        """Wake the thread that reads from the connection; it sees the end of the data. Any thread may call this."""
        self._is_aborted = True  # Set this first: `connected` checks it after establishing the connection.
        if self._wire is not None:
            # SSLSocket.shutdown would first discard the TLS state, and the thread would read encrypted data as if it were the body.
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self._wire, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        if self._wire is not None:
            self._wire.close()


class Connections:
    """The connections to all nodes. It is thread-safe."""

    def __init__(self, certificates: Certificates | None) -> None:
        self._certificates = certificates
        self._kept: dict[str, list[MemberConnection]] = {}
        self._in_use: dict[MemberConnection, object] = {}
        self._lock = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Close all connections, and wake the threads that read from them, so that none keeps running after the node has stopped."""
        with self._lock:
            self._closed = True
            for connection in self._in_use:
                connection.interrupt()
            for kept in self._kept.values():
                _close(kept)
            self._kept.clear()

    def abort(self, asker: object) -> None:
        """Wake the thread that waits for `asker`'s response. A node that sends a byte now and then could otherwise hold it for hours."""
        with self._lock:
            for connection, used_by in self._in_use.items():
                if used_by is asker:
                    connection.interrupt()

    @contextmanager
    def answer(
        self,
        member: Member,
        method: str,
        path: str,
        *,
        body: bytes | None,
        headers: Mapping[str, str],
        silence_seconds: float,
        whole_seconds: float = math.inf,
        asker: object = None,
    ) -> Iterator[Response]:
        """Send a request; yields the response. The connection is kept if the body was read completely.

        The TLS handshake of a new connection may also take `silence_seconds`, because a busy node is not a dead one. `asker` identifies the
        request for `abort`. If it is not given, the response must be complete within `whole_seconds`.

        Raises NotThere if the node cannot be reached, and SourceUnavailable if it is silent for too long or takes too long. Connection
        errors within the block are converted in the same way; other exceptions are not changed.
        """
        connection = self._take(member)
        failure: type[SourceUnavailable] = NotThere
        try:
            with self._used(connection, asker):
                wire, failure = connection.connected(silence_seconds), SourceUnavailable
                wire.settimeout(silence_seconds)
                until = time.monotonic() + whole_seconds
                response = ask(wire, method, path, {"Host": connection.address, **headers}, body, until=until)
                yield response
        except BaseException as error:
            connection.close()
            # UnicodeError: the address that a node announces may not be a valid host name.
            if isinstance(error, (HTTPException, OSError, UnicodeError)):
                raise failure(str(error) or type(error).__name__) from error
            raise
        if response.is_reusable:
            self._keep(connection)
        else:
            connection.close()

    def _take(self, member: Member) -> MemberConnection:
        """Return a connection that was used recently and has no unread data, or a new one."""
        tls = self._certificates.client() if self._certificates is not None else None
        endpoint = member.peer_addr, self._certificates.generation if self._certificates is not None else 0
        while True:
            with self._lock:
                kept = self._kept.get(member.name)
                connection = kept.pop() if kept else None
            if connection is None:
                self._close_unused()
                return MemberConnection(member, endpoint, tls)
            is_recent = time.monotonic() - connection.used_at < KEPT_SECONDS
            if is_recent and connection.endpoint == endpoint and connection.is_quiet:
                return connection
            connection.close()

    @contextmanager
    def _used(self, connection: MemberConnection, asker: object) -> Iterator[None]:
        with self._lock:
            self._in_use[connection] = asker
            if self._closed:
                connection.interrupt()
        try:
            yield
        finally:
            with self._lock:
                del self._in_use[connection]

    def _close_unused(self) -> None:
        since = time.monotonic() - KEPT_SECONDS
        with self._lock:
            unused = [one for kept in self._kept.values() for one in kept if one.used_at < since]
            for one in unused:
                self._kept[one.member].remove(one)
            self._kept = {member: kept for member, kept in self._kept.items() if kept}
        _close(unused)

    def _keep(self, connection: MemberConnection) -> None:
        connection.used_at = time.monotonic()
        with self._lock:
            kept = self._kept.setdefault(connection.member, [])
            kept.append(connection)
            surplus = kept[:] if self._closed else kept[:-KEPT_PER_MEMBER]
            del kept[: len(surplus)]
        _close(surplus)


def _close(connections: list[MemberConnection]) -> None:
    for connection in connections:
        connection.close()
