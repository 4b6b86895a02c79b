"""How many copies of the same bytes upstream has sent, according to the nodes and to upstream's own log."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from app.content.url_names import hidden_path
from tests.conftest import Cluster
from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.events import events_of
from tests.support.nodes import PATIENT, Node
from tests.support.registry import Registry

pytestmark = pytest.mark.system

SIZE = 24 << 20
PROBES = 0.01
"""The share of bytes in upstream's log that are not part of chunks. Nodes find the size of a file by requesting its
first bytes."""


@pytest.fixture(scope="module")
def options(registry: Registry) -> list[str]:
    return ["--registry", f"reg.test={registry.url}", "--tag-ttl", "1s"]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options, *PATIENT)


def download(nodes: list[Node], target: str, data: bytes) -> None:
    """Download the content through all nodes concurrently."""
    with ThreadPoolExecutor(len(nodes)) as clients:
        for reply in clients.map(lambda node: node.ask(target), nodes):
            assert (reply.status, reply.body == data) == (200, True)


def image_in_events(node: Node, name: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Read a node's events until they include all members, and `holds` is true for the image. Returns the image."""
    with events_of(node) as events:
        for event, document in events:
            if event == "images" and document["members"] == 3:
                for image in document["images"]:
                    if image["name"] == name and holds(image):
                        return dict(image)
    raise AssertionError(f"{node.name} ended its events")


@pytest.mark.parametrize(
    ("path", "query", "shown"),
    [("/disk.img", "", hidden_path("/disk.img")), ("/signed.img", "?sig=secret&sv=2024-01-01", "")],
)
def test_file_on_three_nodes_is_one_copy(
    patient_nodes: list[Node], blob_store: BlobStore, path: str, query: str, shown: str
) -> None:
    """The path of a file that needs a signature is not shown to all clients."""
    data = made.content(path, SIZE)
    (blob_store.files / path[1:]).write_bytes(data)
    download(patient_nodes, f"/blobs/{blob_store.url}{path}{query}", data)
    name = f"127.0.0.1:{blob_store.port}{shown}"
    for node in patient_nodes:
        image = image_in_events(node, name, lambda image: bool(image["distinct_bytes"] == SIZE))
        assert image["size_bytes"] == SIZE
        logged = blob_store.sent_of(path)
        assert logged * (1 - PROBES) <= image["upstream_bytes"] <= logged
        assert image["copies"] == pytest.approx(logged / SIZE, rel=PROBES)
        assert image["copies"] < 1.05
        assert b"secret" not in node.ask("/api/v1/images").body


def test_second_pull_after_purge_is_second_copy(patient_nodes: list[Node], registry: Registry) -> None:
    layers = [made.content(f"layer {number}", SIZE // 4) for number in range(2)]
    digests = [registry.push_blob("team/app", layer) for layer in layers]

    def pull() -> None:
        for digest, layer in zip(digests, layers, strict=True):
            download(patient_nodes, f"/v2/team/app/blobs/{digest}?ns=reg.test", layer)

    pull()
    size = sum(map(len, layers))
    once = image_in_events(patient_nodes[1], "reg.test/team/app", lambda image: bool(image["distinct_bytes"] == size))
    assert once["copies"] < 1.05
    for digest in digests:
        assert patient_nodes[0].ask(f"/api/v1/contents/{digest}?all_nodes=true", method="DELETE").status == 200
    pull()
    twice = image_in_events(
        patient_nodes[1], "reg.test/team/app", lambda image: bool(image["upstream_bytes"] >= 2 * size)
    )
    assert twice["distinct_bytes"] == twice["size_bytes"] == size
    logged = sum(map(registry.sent_of, digests))
    assert logged * (1 - PROBES) <= twice["upstream_bytes"] <= logged
    assert twice["copies"] == pytest.approx(twice["upstream_bytes"] / size, abs=0.001)


def test_images_without_event_stream_are_of_one_node(nodes: list[Node], registry: Registry) -> None:
    data = made.content("one node's", 1 << 20)
    digest = registry.push_blob("team/alone", data)
    download(nodes[:1], f"/v2/team/alone/blobs/{digest}?ns=reg.test", data)
    assert '"members":1' in nodes[2].ask("/api/v1/images").body.decode()
