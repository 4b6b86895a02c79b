"""Certificates of unknown clients, and two nodes whose CA was replaced while they ran."""

import datetime as dt
import ipaddress
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from app.cli.authority import Credentials, issue, new_authority
from tests.support.certificates import tls_options
from tests.support.nodes import Node, running_nodes

NOW = dt.datetime.now(dt.UTC)
LONG_AGO = NOW - dt.timedelta(days=400)
LATER = NOW + dt.timedelta(days=30)
NAMES = ("node-1", "node-2")


def authority() -> Credentials:
    return new_authority(days=1000, now=LONG_AGO)


def issue_certificate(
    folder: Path, ca: Credentials, name: str, *, days: int = 500, now: dt.datetime = LONG_AGO
) -> Path:
    """Create a certificate and its key, `<folder>/<name>.crt` and `.key`. Returns their path without the extension."""
    folder.mkdir(exist_ok=True)
    address = ipaddress.ip_address(f"127.0.0.{NAMES.index(name) + 1 if name in NAMES else 9}")
    issue(ca, name, [address], days=days, now=now).write(folder / f"{name}.crt", folder / f"{name}.key")
    return folder / name


def client_context(certificate_path: Path | None, *, tls_1_2: bool = False) -> ssl.SSLContext:
    """Client TLS that accepts any server, with or without a client certificate."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.set_alpn_protocols(["h2", "http/1.1"])
    if tls_1_2:
        tls.maximum_version = ssl.TLSVersion.TLSv1_2
    if certificate_path is not None:
        tls.load_cert_chain(f"{certificate_path}.crt", f"{certificate_path}.key")
    return tls


@dataclass(frozen=True)
class Cluster:
    """Two running nodes whose CA was replaced.

    Attributes:
        nodes: the nodes, with certificates of the new CA.
        folder: for certificates.
        new, old: the current CA, and the previous one.
        sessions: TLS sessions of node-2 with node-1 from before the replacement, by listener, each with its context.
    """

    nodes: list[Node]
    folder: Path
    new: Credentials
    old: Credentials
    sessions: dict[str, tuple[ssl.SSLContext, ssl.SSLSession | None]]

    def port(self, listener: str) -> tuple[str, int]:
        node = self.nodes[0]
        return node.host, node.peer_port if listener == "peer" else node.gossip_port


@contextmanager
def running_cluster(folder: Path) -> Iterator[Cluster]:
    """Run the two nodes within this block."""
    old, new = authority(), authority()
    trust = []
    for name in NAMES:
        node_folder = folder / f"of-{name}"
        issue_certificate(node_folder, old, name)
        old.write(node_folder / "ca.crt", folder / "old-ca.key")
        trust.append(tls_options(node_folder, name))
    with running_nodes(folder, len(NAMES), trust=trust) as nodes:
        cluster = Cluster(nodes, folder, new, old, {})
        old_certificate = issue_certificate(folder / "former", old, "node-2")
        for listener in ("peer", "gossip"):
            tls = client_context(old_certificate)
            cluster.sessions[listener] = tls, tls_session(cluster.port(listener), tls)
        for name in NAMES:
            node_folder = folder / f"of-{name}"
            issue_certificate(node_folder, new, name)
            new.write(node_folder / "ca.crt", folder / "new-ca.key")
        yield cluster


def tls_session(address: tuple[str, int], tls: ssl.SSLContext) -> ssl.SSLSession | None:
    """Connect to a listener that accepts the certificate.

    Returns the session, with which TLS can resume the connection.
    """
    with tls.wrap_socket(socket.create_connection(address, timeout=20)) as connection:
        connection.sendall(first_request(connection))
        assert connection.recv(65536), "the listener does not respond"
        return connection.session


def first_request(connection: ssl.SSLSocket, headers: str = "", target: str = "/load") -> bytes:
    """The first bytes that a client sends: HTTP/2's if the listener uses it, otherwise a request."""
    if connection.selected_alpn_protocol() == "h2":
        return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
    return f"GET {target} HTTP/1.1\r\nHost: x\r\n{headers}Connection: close\r\n\r\n".encode()


def first_bytes(
    address: tuple[str, int], tls: ssl.SSLContext | None, session: ssl.SSLSession | None = None, headers: str = ""
) -> bytes:
    """The first bytes of a listener's response; empty if it closes the connection."""
    try:
        plain = socket.create_connection(address, timeout=20)
        if tls is None:
            with plain:
                plain.sendall(b"GET /load HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                return plain.recv(65536)
        with plain, tls.wrap_socket(plain, session=session) as connection:
            connection.sendall(first_request(connection, headers))
            return connection.recv(65536)
    except ssl.SSLError, ConnectionError:
        return b""
