"""A node that is alone with a file fetches it in runs, and upstream still sends one copy if others join it."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.blob_store import BlobStore
from tests.support.nodes import Node, wait_until_agreed
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

SIZE = 160 << 20
"""Of the file that others join: its download must still run when they do."""


def test_requests_to_upstream_and_to_a_peer_have_several_chunks(
    patient_nodes: list[Node], blob_store: BlobStore
) -> None:
    first, second, _ = patient_nodes
    chunks = 48
    size = chunks << 20
    url, data = blob_store.publish("alone", size)
    target = f"/blobs/{url}"
    assert first.ask(target).body == data
    assert max(line.count for line in blob_store.log()) > 1 << 20
    wait_until_agreed(patient_nodes)
    assert second.ask(target).body == data
    second.wait_for_metric("peerd_received_bytes_total", size, source="peer")
    assert second.settled_metric("peerd_peer_response_speed_mib_per_second_count") < chunks
    assert blob_store.sent_of("/alone") < size + 100


def copies_when_others_join(nodes: list[Node], blob_store: BlobStore, name: str) -> float:
    """Let the first node download a new file, and the others join it after a quarter."""
    wait_until_agreed(nodes)
    first, *others = nodes
    url, data = blob_store.publish(name, SIZE)
    target = f"/blobs/{url}"
    with ThreadPoolExecutor(len(nodes)) as clients:
        replies = [clients.submit(first.ask, target)]
        wait_until(lambda: blob_store.sent_of(f"/{name}") >= SIZE // 4, pause=0.005)
        replies += [clients.submit(node.ask, target) for node in others]
        assert all(reply.result().body == data for reply in replies)
    return blob_store.sent_of(f"/{name}") / SIZE


def test_nodes_that_join_a_running_download_cause_no_second_copy(
    patient_nodes: list[Node], blob_store: BlobStore
) -> None:
    """On a busy machine, nodes may give up a connection or a peer as stalled, so the best of three downloads counts."""
    for attempt in range(3):
        if (copies := copies_when_others_join(patient_nodes, blob_store, f"joined-{attempt}")) < 1.05:
            return
    pytest.fail(f"three downloads cost more than one copy, the last {copies:.2f}")
