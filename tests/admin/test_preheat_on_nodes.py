"""Preheats on real nodes."""

import json
import signal
from collections.abc import Callable
from functools import partial

import pytest

from app.api.models import Preheat
from app.api_client import api
from app.api_client.byte_counter import ByteCounter
from app.api_client.node import NodeRefused
from app.api_client.pull import pull_image
from app.content.image_walk import INDEX_DEPTH_MAX
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.content.url_names import public_name
from tests.admin.conftest import client, wait_until_ended
from tests.admin.images import MIB, NAME, GatedRegistry, image, layer, push_nested
from tests.conftest import Cluster
from tests.support.blob_store import BlobStore
from tests.support.nodes import Node

pytestmark = pytest.mark.system

NAMES = {"node-1", "node-2", "node-3"}


def preheat_at(node: Node, *references: str, onto: int | str = "all") -> Preheat:
    """Run a preheat on a node until it ends."""
    return wait_until_ended(node, api.start_preheat(client(node), list(references), onto))


@pytest.fixture
def preheat(nodes: list[Node]) -> Callable[..., Preheat]:
    """Return a function that runs a preheat on the first node until it ends."""
    return partial(preheat_at, nodes[0])


def contents(node: Node) -> dict[str, dict[str, object]]:
    return {one["key"]: one for one in json.loads(node.ask("/api/v1/contents?limit=1000").body)["contents"]}


@pytest.mark.parametrize("platform", [Platform.here(), None], ids=["entries with a platform", "entries without"])
def test_preheat_follows_nested_indexes_as_pull_does(
    platform: Platform | None, nodes: list[Node], preheat: Callable[..., Preheat], images: GatedRegistry
) -> None:
    repository = "nested" if platform else "nested-plainly"
    built = image(repository, [layer(repository)], other_platform=[layer("unused")])
    size = push_nested(images, repository, built, INDEX_DEPTH_MAX - 1, platform)
    reference = f"{NAME}/{repository}:1"
    assert {(node.state, node.done_bytes, node.error) for node in preheat(reference).nodes} == {
        ("finished", size - sum(len(blob.data) for blob in built.blobs[2:]), None)
    }
    pulled = pull_image(client(nodes[2]), ImageReference.parse(reference), ByteCounter(), platform=Platform.here())
    assert [part.digest for part in pulled.parts[-3:]] == [one.digest for one in (built.manifest, *built.blobs[:2])]
    assert images.bytes_sent_of(built.blobs[-1]) == 0


def test_indexes_that_are_nested_too_deeply_fail(preheat: Callable[..., Preheat], images: GatedRegistry) -> None:
    push_nested(images, "deep", image("deep", [layer("deep")]), INDEX_DEPTH_MAX, Platform.here())
    (node,) = preheat(f"{NAME}/deep:1", onto=1).nodes
    assert "more than 3 levels of nested indexes" in (node.error or "")


@pytest.mark.smoke
def test_an_image_is_preheated_on_all_nodes_from_one_copy(patient_nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("all", layer("all/1", 5 * MIB), layer("all/2"))
    done = preheat_at(patient_nodes[0], f"{NAME}/all:1")
    assert done.state == "finished"
    assert {node.name for node in done.nodes} == NAMES
    assert {(node.state, node.done_bytes, node.total_bytes, node.error) for node in done.nodes} == {
        ("finished", built.size, built.size, None)
    }
    assert images.copies_of(built) == 1
    for node in patient_nodes:
        held = contents(node)
        for document in (built.index, built.manifest, *built.blobs):
            one = held[str(document.digest)]
            assert one["whole"], one
            assert one["verified"], one
        # The node now serves clients from its cache.
        with node.counting("peerd_served_bytes_total", sum(len(blob.data) for blob in built.blobs), source="cache"):
            for blob in built.blobs:
                answer = node.ask(f"/v2/all/blobs/{blob.digest}?ns={NAME}")
                assert answer.body == blob.data
                assert answer.headers["cache-status"] == "peerd; hit"


def test_only_the_manifest_of_this_platform_is_preheated(
    nodes: list[Node], preheat: Callable[..., Preheat], images: GatedRegistry
) -> None:
    own, other = layer("platforms/own"), layer("platforms/other")
    images.push("platforms", "1", image("platforms", [own], other_platform=[other]))
    assert preheat(f"{NAME}/platforms:1", onto=1).state == "finished"
    assert len(own.data) <= images.bytes_sent_of(own) <= len(own.data) + 1
    assert images.bytes_sent_of(other) == 0


def test_layers_that_images_share_count_once(preheat: Callable[..., Preheat], images: GatedRegistry) -> None:
    base = layer("common/base")
    one, two = image("common one", [base, base]), image("common two", [base, layer("common/two")])
    images.push("common/one", "1", one)
    images.push("common/two", "1", two)
    done = preheat(f"{NAME}/common/one:1", f"{NAME}/common/two:1", onto=1)
    assert done.state == "finished"
    documents = {
        one.digest: len(one.data) for built in (one, two) for one in (built.index, built.manifest, *built.blobs)
    }
    assert [(node.done_bytes, node.total_bytes) for node in done.nodes] == [(sum(documents.values()),) * 2]


def test_an_image_is_preheated_on_the_requested_number_of_nodes(
    nodes: list[Node], preheat: Callable[..., Preheat], images: GatedRegistry
) -> None:
    built = images.publish("two-nodes", layer("two nodes"))
    done = preheat(f"{NAME}/two-nodes:1", onto=2)
    names = [node.name for node in done.nodes]
    assert len(names) == 2
    assert names[0] == "node-1"
    whole = {node.name for node in nodes if contents(node).get(str(built.blobs[1].digest), {}).get("whole")}
    assert whole == set(names)


def test_a_file_is_preheated_on_all_nodes(patient_nodes: list[Node], blob_store: BlobStore) -> None:
    url, data = blob_store.publish("preheated.bin", 5 * MIB + 1)
    done = preheat_at(patient_nodes[0], f"{url}?sv=1&sig=secret")
    assert (done.state, done.references) == ("finished", [f"{public_name(url)}?…"])
    assert {(node.done_bytes, node.total_bytes) for node in done.nodes} == {(len(data), len(data))}
    for node in patient_nodes:
        assert node.ask(f"/blobs/{url}").body == data
    # One copy. Each node requests one byte with the signature, and another for its client without one.
    assert len(data) <= blob_store.sent_of("/preheated.bin") <= len(data) + 2 * len(patient_nodes)


def test_cached_content_is_not_fetched_again(
    nodes: list[Node], preheat: Callable[..., Preheat], images: GatedRegistry
) -> None:
    built = images.publish("twice", layer("twice"))
    assert preheat(f"{NAME}/twice:1").state == "finished"
    received = [node.settled_metric("peerd_received_bytes_total") for node in nodes]
    again = preheat(f"{NAME}/twice:1")
    assert {node.done_bytes for node in again.nodes} == {built.size}
    assert [node.settled_metric("peerd_received_bytes_total") for node in nodes] == received


def test_a_wrong_reference_does_not_affect_the_others(
    nodes: list[Node], preheat: Callable[..., Preheat], images: GatedRegistry
) -> None:
    built = images.publish("half", layer("half"))
    done = preheat(f"{NAME}/nothing:1", f"{NAME}/half:1")
    assert done.state == "failed"
    for node in done.nodes:
        assert node.state == "failed"
        assert f"{NAME}/nothing:1" in str(node.error)
        assert "half" not in str(node.error)
    assert all(contents(node)[str(built.blobs[1].digest)]["whole"] for node in nodes)


def test_a_file_that_cannot_be_cached_is_reported(preheat: Callable[..., Preheat], blob_store: BlobStore) -> None:
    assert "404" in str(preheat(f"{blob_store.url}/nothing.bin", onto=1).nodes[0].error)


def test_the_error_for_a_full_cache_names_the_option(cluster: Cluster, images: GatedRegistry) -> None:
    images.publish("large", layer("large", 12 * MIB))
    [small] = cluster(
        1, "--registry", f"{NAME}=http://127.0.0.1:{images.port}", "--cache-size", "8MiB", "--chunk-size", "1MiB"
    )
    done = wait_until_ended(small, api.start_preheat(client(small), [f"{NAME}/large:1"], "all"))
    assert done.state == "failed"
    assert "--cache-size" in str(done.nodes[0].error)


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        pytest.param({"references": ["Not An Image"]}, 400, "invalid image reference", id="an invalid reference"),
        pytest.param({"references": []}, 422, "references", id="no reference"),
        pytest.param({"references": ["a"] * 101}, 422, "references", id="too many references"),
        pytest.param({"references": ["a"], "nodes": 0}, 422, "nodes", id="zero nodes"),
        pytest.param({"references": ["a"], "nodes": "some"}, 422, "nodes", id="neither all nor a number"),
    ],
)
def test_invalid_preheat_requests_are_rejected(nodes: list[Node], body: object, status: int, message: str) -> None:
    with nodes[0].connect() as wire:
        headers = {"Content-Type": "application/json"}
        answer = wire.ask("/api/v1/preheat", method="POST", headers=headers, body=json.dumps(body).encode())
    assert (answer.status, answer.headers["content-type"]) == (status, "application/problem+json")
    assert message in json.loads(answer.body)["detail"]


def test_an_unknown_preheat_is_not_found(nodes: list[Node]) -> None:
    with pytest.raises(NodeRefused, match="no preheat unknown"):
        api.preheat(client(nodes[0]), "unknown")


def test_progress_is_reported_and_a_dead_node_does_not_affect_others(nodes: list[Node], images: GatedRegistry) -> None:
    built = images.publish("slow", layer("slow", 6 * MIB))
    killed = nodes[2]
    with images.shut():
        begun = api.start_preheat(client(nodes[0]), [f"{NAME}/slow:1"], "all")
        assert (begun.state, begun.finished_at) == ("running", None)
        images.wait_for_request()
        now = api.preheat(client(nodes[0]), begun.id)
        assert [node.state for node in now.nodes] == ["running", "waiting", "waiting"]
        assert now.nodes[0].total_bytes == built.size
        assert now.nodes[0].done_bytes < built.size
        killed.program.end(signal.SIGKILL)
    done = wait_until_ended(nodes[0], begun)
    killed.program.start_again()
    assert done.state == "failed"
    assert {node.name: node.state for node in done.nodes} == {
        "node-1": "finished",
        "node-2": "finished",
        "node-3": "failed",
    }
    for node in nodes:
        node.program.wait_until(partial(node.sees_alive, 3), "seeing all alive again")


def test_a_node_stops_without_waiting_for_its_preheats(nodes: list[Node], images: GatedRegistry) -> None:
    images.publish("never", layer("never"))
    with images.shut():
        api.start_preheat(client(nodes[1]), [f"{NAME}/never:1"], 1)
        images.wait_for_request()
        with nodes[1].program.stopped():
            pass
    for node in nodes:
        node.program.wait_until(partial(node.sees_alive, 3), "seeing all alive again")
