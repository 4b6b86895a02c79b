"""Requests to other nodes, with mutual TLS if there are certificates. Blocking, for use in threads."""

import math
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from app.errors import SourceUnavailable
from app.http1 import Connection, Pool, Response, ask
from app.server.certificates import Certificates
from peerd_gossip import Member

CONNECT_SECONDS = 1.0
"""For TCP only, which the kernel of the other machine accepts even if its processors are busy."""

HANDSHAKE_SECONDS = 10.0
"""Maximum for TLS; the other node's listener uses the same limit."""

_IDLE_MAX = 512


class NotThere(SourceUnavailable):
    """No connection to the node could be established, so no request was sent."""


class Connections(Pool):
    """The connections to all nodes. A certificate must belong to the expected node, whatever its address."""

    def __init__(self, certificates: Certificates | None) -> None:
        super().__init__(idle_max=_IDLE_MAX)
        self._certificates = certificates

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

        The TLS handshake of a new connection may also take `silence_seconds`, because a busy node is not a dead one.
        `asker` identifies the request for `abort`. The response must be complete within `whole_seconds`.

        Raises NotThere if the node cannot be reached, and SourceUnavailable if it is silent for too long or takes too
        long. Connection errors within the block are converted in the same way; other exceptions are not changed.
        """
        tls = self._certificates.client() if self._certificates is not None else None
        key = member.name, member.peer_addr, self._certificates and self._certificates.generation
        failure: type[SourceUnavailable] = NotThere
        try:
            with self.using(key, lambda: self.take(key) or _connect(member, tls), asker) as connection:
                if not connection.is_reusable:  # It is new.
                    connection.in_thread(connection.shake_hands, min(silence_seconds, HANDSHAKE_SECONDS))
                failure, until = SourceUnavailable, time.monotonic() + whole_seconds
                headers = {"Host": member.peer_addr, **headers}
                yield ask(connection, method, path, headers, body, silence_seconds=silence_seconds, until=until)
        except (OSError, UnicodeError) as error:  # The address that a node announces may not be a valid host name.
            raise failure(str(error) or type(error).__name__) from error


def _connect(member: Member, tls: ssl.SSLContext | None) -> Connection:
    """Without the TLS handshake, which takes place where `abort` can interrupt it."""
    host, _, port = member.peer_addr.rpartition(":")
    connection = Connection(socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS))
    if tls is not None:
        connection.start_tls(tls, f"{member.name}.peerd")
    return connection
