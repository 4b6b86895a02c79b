"""Nodes with certificates of the same CA exchange chunks. Other clients get nothing."""

import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.conftest import Cluster
from tests.security.certificates import client_context
from tests.support import made
from tests.support.certificates import certify, tls_options
from tests.support.nodes import PATIENT, AtLeast, Node, wait_until_agreed
from tests.support.registry import Registry

pytestmark = pytest.mark.system

SIZE = 5_000_000


@pytest.fixture(scope="module")
def another_authority(new_folder: Callable[[], Path]) -> Path:
    """The folder of another CA, with a certificate for the same node name."""
    folder = new_folder()
    certify(folder, {"node-2": "127.0.0.2"})
    return folder


@pytest.fixture(scope="module")
def trust(authority: Path) -> list[list[str]]:
    return [tls_options(authority, name) for name in ("node-1", "node-2")]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, trust: list[list[str]], registry: Registry) -> list[Node]:
    return cluster(2, "--registry", f"reg.test={registry.url}", trust=trust)


def received(node: Node, target: str, tls: ssl.SSLContext | None) -> bytes:
    """The response of the peer listener to a request for a chunk; empty if the connection fails."""
    request = f"GET {target} HTTP/1.1\r\nHost: peer\r\nRange: bytes=0-999\r\nConnection: close\r\n\r\n".encode()
    got = b""
    try:
        plain = socket.create_connection((node.host, node.peer_port), timeout=20)
        with plain, tls.wrap_socket(plain) if tls is not None else plain as connection:
            connection.sendall(request)
            while piece := connection.recv(65536):
                got += piece
    except ssl.SSLError, ConnectionError:
        pass
    return got


def cache_blob(nodes: list[Node], registry: Registry) -> tuple[str, bytes]:
    """Download a blob to the first node. Returns its digest and its bytes."""
    data = made.content("over mutual TLS", SIZE)
    digest = registry.push_blob("team/app", data)
    assert nodes[0].ask(f"/v2/team/app/blobs/{digest}?ns=reg.test").body == data
    wait_until_agreed(nodes)
    return digest, data


@pytest.fixture(scope="module")
def shared(nodes: list[Node], registry: Registry) -> tuple[str, bytes]:
    return cache_blob(nodes, registry)


@pytest.mark.smoke
def test_nodes_exchange_chunks(cluster: Cluster, trust: list[list[str]], registry: Registry) -> None:
    nodes = cluster(2, "--registry", f"reg.test={registry.url}", *PATIENT, trust=trust)
    digest, data = cache_blob(nodes, registry)
    with registry.program.stopped():
        reply = nodes[1].ask(f"/v2/team/app/blobs/{digest}?ns=reg.test")
    assert reply.correct
    assert reply.body == data
    nodes[1].wait_for_metric("peerd_received_bytes_total", AtLeast(1), source="peer")


def test_peer_listener_accepts_certificate_of_cluster(
    nodes: list[Node], shared: tuple[str, bytes], authority: Path
) -> None:
    digest, data = shared
    answer = received(nodes[0], f"/contents/{quote(digest, safe='')}", client_context(authority / "node-2"))
    assert answer.startswith(b"HTTP/1.1 206 ")
    assert answer.endswith(b"\r\n\r\n" + data[:1000])


@pytest.mark.smoke
@pytest.mark.parametrize("who", ["without TLS", "without a certificate", "with a certificate of another CA"])
def test_client_without_valid_certificate_gets_nothing(
    nodes: list[Node], shared: tuple[str, bytes], another_authority: Path, who: str
) -> None:
    digest, _ = shared
    tls = {
        "without TLS": None,
        "without a certificate": client_context(None),
        "with a certificate of another CA": client_context(another_authority / "node-2"),
    }[who]
    for target in (f"/contents/{quote(digest, safe='')}", f"/contents/{quote(digest, safe='')}/stat", "/"):
        assert received(nodes[0], target, tls) == b""


def test_peer_headers_have_no_effect_on_client_listener(nodes: list[Node], shared: tuple[str, bytes]) -> None:
    digest, _ = shared
    peer_headers = {"X-MS-Peerd-RequestFromPeer": "true", "X-MS-Peerd-Node": "node-2"}
    assert nodes[0].ask(f"/contents/{quote(digest, safe='')}", headers=peer_headers).status == 404
    reply = nodes[0].ask(f"/v2/team/app/blobs/{digest}?ns=reg.test", headers=peer_headers)
    assert (reply.status, reply.headers["x-ms-peerd-node"]) == (200, "node-1")
