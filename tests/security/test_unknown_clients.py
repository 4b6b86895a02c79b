"""Listeners reject clients with invalid certificates, and log each reason once a minute."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from peerd_gossip.formats import GREET
from peerd_gossip.member import Member
from peerd_gossip.replication.messages import Greeting, encode_greeting
from tests.security.certificates import (
    LATER,
    LONG_AGO,
    Cluster,
    authority,
    client_context,
    first_bytes,
    issue_certificate,
    running_cluster,
)

pytestmark = pytest.mark.system

ATTEMPTS = 12


@pytest.fixture(scope="module")
def cluster(new_folder: Callable[[], Path]) -> Iterator[Cluster]:
    with running_cluster(new_folder()) as cluster:
        yield cluster


@pytest.fixture
def member_certificate(cluster: Cluster, tmp_path: Path) -> Path:
    """A certificate for node-2 from the current CA."""
    return issue_certificate(tmp_path / "member_certificate", cluster.new, "node-2")


@pytest.mark.parametrize("listener", ["peer", "gossip"])
def test_member_is_accepted(cluster: Cluster, member_certificate: Path, listener: str) -> None:
    assert first_bytes(cluster.port(listener), client_context(member_certificate))


UNKNOWN_CLIENTS = {
    "without TLS": "http request",
    "without a certificate": "did not return a certificate",
    "of another CA": "signature|issuer|self-signed",
    "that has expired": "expired",
    "that is not valid yet": "not yet valid",
    "of the CA that was replaced": "signature|issuer|self-signed",
}
"""Kinds of clients, with a pattern for OpenSSL's error in the log of the peer listener. gRPC does not report its
handshakes."""


def certificate_of(client_kind: str, cluster: Cluster, folder: Path) -> Path | None:
    match client_kind:
        case "of another CA":
            return issue_certificate(folder, authority(), "node-2")
        case "that has expired":
            return issue_certificate(folder, cluster.new, "node-2", days=1, now=LONG_AGO)
        case "that is not valid yet":
            return issue_certificate(folder, cluster.new, "node-2", now=LATER)
        case "of the CA that was replaced":
            return issue_certificate(folder, cluster.old, "node-2")
    return None


@pytest.mark.parametrize("listener", ["peer", "gossip"])
@pytest.mark.parametrize("client_kind", UNKNOWN_CLIENTS)
def test_unknown_client_gets_no_response(cluster: Cluster, tmp_path: Path, client_kind: str, listener: str) -> None:
    tls = None if client_kind == "without TLS" else client_context(certificate_of(client_kind, cluster, tmp_path))
    for _ in range(ATTEMPTS):
        assert first_bytes(cluster.port(listener), tls) == b""
    if listener == "peer":
        matching_lines = cluster.nodes[0].program.wait_until(
            lambda: rejections_matching(cluster, UNKNOWN_CLIENTS[client_kind]), "logging the rejection"
        )
        assert len(matching_lines) == len(set(matching_lines)), "each reason is logged once a minute"


def rejections_matching(cluster: Cluster, pattern: str) -> list[str]:
    """Matching lines about rejected connections in node-1's log, without the time."""
    log = cluster.nodes[0].program.log.read_text()
    rejections = [
        line.partition("rejected a connection to the peer listener: ")[2]
        for line in log.splitlines()
        if "rejected a connection" in line
    ]
    return [line for line in rejections if re.search(pattern, line)]


@pytest.mark.parametrize("listener", ["peer", "gossip"])
def test_tls_session_is_not_resumed_after_ca_was_replaced(cluster: Cluster, listener: str) -> None:
    """TLS does not check certificates again when it resumes a session, so listeners must not support that."""
    tls, session = cluster.sessions[listener]
    assert first_bytes(cluster.port(listener), tls, session) == b""


def test_peer_listener_refuses_tls_1_2(cluster: Cluster, member_certificate: Path) -> None:
    for _ in range(ATTEMPTS):
        assert first_bytes(cluster.port("peer"), client_context(member_certificate, tls_1_2=True)) == b""
    assert len(rejections_matching(cluster, "unsupported protocol")) == 1


def test_peer_listener_refuses_non_member(cluster: Cluster, tmp_path: Path) -> None:
    removed = client_context(issue_certificate(tmp_path, cluster.new, "removed"))
    for _ in range(3):
        response = first_bytes(cluster.port("peer"), removed)
        assert response.startswith(b"HTTP/1.1 403 ")
        assert b"cache" not in response, "the response does not contain the node's load"
    assert len(rejections_matching(cluster, "names no member")) == 1


def test_member_cannot_use_name_of_another(cluster: Cluster, member_certificate: Path) -> None:
    tls = client_context(member_certificate)
    assert first_bytes(cluster.port("peer"), tls, headers="X-MS-Peerd-Node: node-2\r\n").startswith(b"HTTP/1.1 200 ")
    assert first_bytes(cluster.port("peer"), tls, headers="X-MS-Peerd-Node: node-1\r\n").startswith(b"HTTP/1.1 403 ")
    assert rejections_matching(cluster, "does not belong to the node")


@pytest.mark.parametrize("name", ["node-1", "node-2", "node-3"])
def test_gossip_listener_refuses_name_of_another(cluster: Cluster, tmp_path: Path, name: str) -> None:
    certificate_path = issue_certificate(tmp_path, cluster.new, "removed")
    host, port = cluster.port("gossip")
    credentials = grpc.ssl_channel_credentials(
        cluster.new.certificate.public_bytes(Encoding.PEM),
        certificate_path.with_suffix(".key").read_bytes(),
        certificate_path.with_suffix(".crt").read_bytes(),
    )
    me = Member(name, 1, "127.0.0.9:1", "127.0.0.9:2")
    with (
        grpc.secure_channel(
            f"{host}:{port}", credentials, options=[("grpc.ssl_target_name_override", "node-1.peerd")]
        ) as channel,
        pytest.raises(grpc.RpcError) as refusal,
    ):
        channel.unary_unary(GREET)(encode_greeting(Greeting(me)), timeout=20)
    assert "does not belong to" in refusal.value.details()
