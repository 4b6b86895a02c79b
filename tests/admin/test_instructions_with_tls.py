"""Instructions between nodes with certificates."""

import json
import socket
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from app.api_client import api
from app.api_client.node import NodeRefused
from tests.admin.conftest import client, wait_until_ended
from tests.admin.images import NAME, GatedRegistry, layer
from tests.conftest import Cluster
from tests.support.certificates import certify
from tests.support.nodes import Node

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def certificates(new_folder: Callable[[], Path]) -> Path:
    return new_folder()


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, certificates: Path, images: GatedRegistry) -> list[Node]:
    trust = list(certify(certificates, {"node-1": "127.0.0.1", "node-2": "127.0.0.2"}).values())
    return cluster(2, "--registry", f"{NAME}=http://127.0.0.1:{images.port}", trust=trust)


def test_instructions_are_only_accepted_from_nodes_of_the_cluster(
    nodes: list[Node], images: GatedRegistry, certificates: Path
) -> None:
    built = images.publish("tls", layer("with tls"))
    reference = f"{NAME}/tls:1"
    begun = api.start_preheat(client(nodes[0]), [reference], "all")
    done = wait_until_ended(nodes[0], begun)
    assert {(node.name, node.state, node.error) for node in done.nodes} == {
        ("node-1", "finished", None),
        ("node-2", "finished", None),
    }

    answer = ordered_without_certificate(nodes[1], reference)
    assert b"HTTP/1.1" not in answer

    for wrong_key in (None, (certificates / "node-2.key").read_bytes()):
        with pytest.raises(NodeRefused, match="needs proof of this node's key") as refusal:
            api.purge(client(nodes[0]), reference, all_nodes=True, key=wrong_key)
        assert refusal.value.status == 403

    purge = api.purge(client(nodes[0]), reference, all_nodes=True, key=(certificates / "node-1.key").read_bytes())
    assert {(node.name, node.error) for node in purge.nodes} == {("node-1", None), ("node-2", None)}
    assert all(node.forgotten_bytes == built.size for node in purge.nodes)


def test_purge_on_one_node_needs_no_key(nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("local", layer("purged locally"))
    wait_until_ended(nodes[0], api.start_preheat(client(nodes[0]), [f"{NAME}/local:1"], "all"))
    assert api.purge(client(nodes[0]), f"{NAME}/local:1", all_nodes=False).forgotten_bytes == built.size


def ordered_without_certificate(node: Node, target: str) -> bytes:
    """Send a purge instruction to the peer listener without a certificate, and return the response."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    body = json.dumps({"target": target, "roots": [], "parts": []}).encode()
    head = (
        "POST /orders/purge HTTP/1.1\r\nHost: peer\r\nX-MS-Peerd-RequestFromPeer: true\r\nConnection: close\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    received = b""
    try:
        with (
            socket.create_connection((node.host, node.peer_port), timeout=10) as plain,
            tls.wrap_socket(plain) as connection,
        ):
            connection.sendall(head.encode() + body)
            while piece := connection.recv(4096):
                received += piece
    except ssl.SSLError, ConnectionError:
        pass
    return received
