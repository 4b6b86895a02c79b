"""Programs that start from a lazily loaded layer, on real nodes: blocks are shared, and the next node reads ahead."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from app.download.random_reads import BLOCK_BYTES
from tests.support.blob_store import BlobStore
from tests.support.nodes import Node, wait_until_agreed
from tests.support.overlaybd import RemoteFile

pytestmark = pytest.mark.system

SIZE = 40 << 20
READS = [(0, 512), *((start, 9000) for start in random.Random(1).sample(range(0, SIZE - 9000, 5000), 40))]


def start_program(node: Node, url: str, data: bytes, reads: list[tuple[int, int]] = READS) -> None:
    with closing(RemoteFile(node.host, node.http_port, url)) as file:
        for start, count in reads:
            assert file.read(start, count) == data[start : start + count]
        assert not file.problems


def test_next_node_fetches_what_the_program_read_on_the_first(patient_nodes: list[Node], blob_store: BlobStore) -> None:
    first, second, _ = patient_nodes
    url, data = blob_store.publish("in-turn", SIZE)
    start_program(first, url, data)
    first.wait_for_metric("peerd_cache_bytes", SIZE)
    assert next(line.count for line in blob_store.log() if line.count > 1) == BLOCK_BYTES
    assert blob_store.sent_of("/in-turn") < SIZE + 100
    wait_until_agreed(patient_nodes)

    start_program(second, url, data, READS[:1])
    second.wait_for_metric("peerd_cache_bytes", SIZE)
    beyond_chunks = second.settled_metric("peerd_received_bytes_total", source="peer") - SIZE
    assert beyond_chunks > 3 * BLOCK_BYTES, "parts that the program has not read here"
    assert blob_store.sent_of("/in-turn") < SIZE + 100


def test_nodes_that_start_at_once_share_blocks(patient_nodes: list[Node], blob_store: BlobStore) -> None:
    url, data = blob_store.publish("at-once", SIZE)
    cached = [node.metric("peerd_cache_bytes") for node in patient_nodes]
    with ThreadPoolExecutor(len(patient_nodes)) as programs:
        list(programs.map(lambda node: start_program(node, url, data), patient_nodes))
    for node, before in zip(patient_nodes, cached, strict=True):
        node.wait_for_metric("peerd_cache_bytes", before + SIZE)
    assert blob_store.sent_of("/at-once") < 1.15 * SIZE, "the blocks of three nodes would be 0.39 copies"
