"""Parallel ranges, as containerd 2.x requests them for a layer.

Each request is for the rest of the layer, and aborted when its range is complete.

See core/remotes/docker/fetcher.go in containerd: `Range: bytes=<offset>-`, `max_concurrent_layer_downloads` ranges at a
time.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from app.download import range_sizes
from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import PATIENT, Node, wait_until_agreed
from tests.support.registry import Registry

pytestmark = pytest.mark.system

MIB = 1 << 20
SIZE_BYTES = 62 * MIB + 12_345
FRAGMENT_BYTES = range_sizes.length_if_alone(SIZE_BYTES, MIB, may_expire=False) * MIB
"""A part is as long as a run, so that the count of bytes does not depend on the speed of the runs.

A client that begins within a slow run does not wait for it, and upstream then sends the rest of that run twice.
`tests/download/test_range_fetch.py` has such clients.
"""

CONCURRENT_READS = 8


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, registry: Registry) -> list[Node]:
    return cluster(2, "--registry", f"registry.test={registry.url}", *PATIENT)


def read_part(node: Node, target: str, start: int) -> bytes:
    """Request all bytes from `start` on, read one part of them, and close the connection."""
    count = min(FRAGMENT_BYTES, SIZE_BYTES - start)
    with node.connect() as wire:
        head = wire.begin(target, headers={"Range": f"bytes={start}-", "Accept-Encoding": "zstd;q=1.0, gzip;q=0.5"})
        assert head.status == 206
        assert head.headers["content-range"] == f"bytes {start}-{SIZE_BYTES - 1}/{SIZE_BYTES}"
        assert "content-encoding" not in head.headers
        body, _ = wire.read(count)
    return bytes(body)


def read_in_parts(node: Node, target: str) -> bytes:
    with ThreadPoolExecutor(CONCURRENT_READS) as threads:
        return b"".join(threads.map(lambda start: read_part(node, target, start), range(0, SIZE_BYTES, FRAGMENT_BYTES)))


def test_parallel_ranges_fetch_each_byte_once(nodes: list[Node], registry: Registry) -> None:
    data = made.content("open-ended", SIZE_BYTES)
    digest = registry.push_blob("team/app", data)
    target = f"/v2/team/app/blobs/{digest}?ns=registry.test"
    assert read_in_parts(nodes[0], target) == data
    assert registry.sent_of(digest) <= SIZE_BYTES + CONCURRENT_READS, (
        "the registry sends the blob once, and one byte for each request that comes before its size is certain"
    )
    wait_until_agreed(nodes)
    assert read_in_parts(nodes[1], target) == data
    assert registry.sent_of(digest) <= SIZE_BYTES + CONCURRENT_READS
    for node in nodes:
        log = node.program.log.read_text()
        assert not [line for line in log.splitlines() if " ERROR " in line or " WARNING " in line], log
