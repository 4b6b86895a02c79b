"""Rates of real nodes. tests/download/test_bandwidth_limit.py has the exact ones, on a virtual clock."""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.nodes import Node, running_alone, running_nodes, wait_until_agreed
from tests.support.origin import Origin, always
from tests.support.registry import Registry

pytestmark = [pytest.mark.system, pytest.mark.stress]

RATE = 1 << 20
SIZE = 12 * RATE
LIMIT = str(RATE)
RATE_MIN, RATE_MAX = 0.55 * RATE, 1.1 * RATE
"""A busy machine lowers the rate. A limit that counted bytes twice, or gave shares to idle nodes, would halve it."""

CHUNKS = ("--chunk-size", "256KiB")


def seconds_to_read(reads: Sequence[tuple[Node, str, bytes]], headers: dict[str, str] | None = None) -> float:
    """Read these targets at the same time, and compare their bodies."""
    began = time.monotonic()
    with ThreadPoolExecutor(len(reads)) as clients:
        assert all(clients.map(lambda read: read[0].ask(read[1], headers=headers).body == read[2], reads))
    return time.monotonic() - began


def stored(blob_store: BlobStore, name: str, size: int) -> tuple[str, bytes]:
    made.write(blob_store.files / name, name, size)
    return f"/blobs/{blob_store.url}/{name}", made.content(name, size)


def received(nodes: Sequence[Node], source: str) -> float:
    return sum(node.settled_metric("peerd_received_bytes_total", source=source) for node in nodes)


def test_download_limit_covers_peers_and_upstream(tmp_path: Path, blob_store: BlobStore) -> None:
    at_peer, at_upstream = stored(blob_store, "at-peer", SIZE // 2), stored(blob_store, "at-upstream", SIZE // 2)
    with running_nodes(tmp_path, 2, *CHUNKS, each=[(), ("--download-limit", LIMIT)]) as (peer, node):
        peer.ask(at_peer[0])
        wait_until_agreed([peer, node])
        seconds = seconds_to_read([(node, *at_peer), (node, *at_upstream)])
        assert RATE_MIN < SIZE / seconds < RATE_MAX
        assert received([node], "peer") == received([node], "upstream") == SIZE // 2
        assert node.metric("peerd_limit_wait_seconds_total", limit="download") > 6


@pytest.mark.parametrize("fetching", [1, 3])
def test_cluster_shares_its_upstream_limit(tmp_path: Path, blob_store: BlobStore, fetching: int) -> None:
    files = [stored(blob_store, f"{number}-of-{fetching}", SIZE // fetching) for number in range(fetching)]
    with running_nodes(tmp_path, 3, *CHUNKS, "--cluster-upstream-limit", LIMIT) as nodes:
        seconds = seconds_to_read([(node, *file) for node, file in zip(nodes, files, strict=False)])
        assert RATE_MIN < received(nodes, "upstream") / seconds < RATE_MAX


@pytest.mark.parametrize("validator", [b'ETag: "1"\r\n', b""], ids=["no ranges", "not cacheable"])
def test_file_in_one_response_is_limited(tmp_path: Path, origin: Origin, validator: bytes) -> None:
    data = made.content("whole", SIZE)
    url = origin.at(
        f"/whole-{len(validator)}",
        always(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n%b\r\n" % (SIZE, validator) + data),
    )
    with running_alone(tmp_path, *CHUNKS, "--download-limit", LIMIT, "--cluster-upstream-limit", LIMIT) as node:
        assert RATE_MIN < SIZE / seconds_to_read([(node, f"/blobs/{url}", data)]) < RATE_MAX


def test_long_wait_is_no_failure(tmp_path: Path, registry: Registry) -> None:
    """The only chunk waits for 8 s: longer than --mirror-timeout, and than nodes wait for a silent lease holder."""
    data = made.content("layer", RATE)
    layer = f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=reg.test"
    options = ("--registry", f"reg.test={registry.url}", "--cluster-upstream-limit", "128KiB")
    with running_nodes(tmp_path, 3, *options) as nodes:
        seconds_to_read([(node, layer, data) for node in nodes], {"User-Agent": "containerd/v2.1.0"})
        assert received(nodes, "upstream") == len(data)


def test_response_that_waits_does_not_delay_the_shutdown(tmp_path: Path, origin: Origin) -> None:
    url = origin.at("/waits", always(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % RATE + bytes(RATE)))
    with ThreadPoolExecutor(1) as client, running_alone(tmp_path, "--download-limit", "100") as node:
        client.submit(node.ask, f"/blobs/{url}")
        node.program.wait_until(lambda: node.metric("peerd_limit_wait_seconds_total") > 0, "waiting for the limit")
        assert node.program.end() == 0
