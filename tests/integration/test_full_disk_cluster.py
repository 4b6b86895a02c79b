"""Nodes whose disks are fuller than `--cache-min-free` allows."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.nodes import PATIENT, running_nodes

pytestmark = pytest.mark.system

SIZE = 12 << 20


def test_crowd_still_shares_one_download(tmp_path: Path, blob_store: BlobStore) -> None:
    made.write(blob_store.files / "crowd", "crowd", SIZE)
    options = "--cache-min-free", "1000TiB", *PATIENT
    with running_nodes(tmp_path, 3, *options) as nodes, ThreadPoolExecutor(3) as clients:
        bodies = clients.map(lambda node: node.ask(f"/blobs/{blob_store.url}/crowd").body, nodes)
        assert set(bodies) == {made.content("crowd", SIZE)}
        assert sum(node.settled_metric("peerd_received_bytes_total", source="upstream") for node in nodes) < 1.5 * SIZE
        node = nodes[0]
        node.wait_for_metric("peerd_cache_disk_full", 1)
        cache = json.loads(node.ask("/api/v1/status").body)["cache"]
        assert (cache["limit_bytes"], cache["dir"]) == (16 << 20, str(tmp_path / node.name))
        node.wait_for_metric("peerd_cache_bytes", 0)
        assert len(node.program.wait_for_log("--cache-min-free")) == 1
