"""If a node fails while it sends a chunk to another node, the client still receives a complete and correct body."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import Node, running_nodes, wait_until_agreed
from tests.support.registry import Registry
from tests.support.seeds import sized
from tests.support.waiting import wait_until
from tests.support.wire import End

pytestmark = pytest.mark.system

MIB = 1 << 20
SIZE = 128 * MIB
"""Large enough that the transfer between the nodes is still in progress when the sender fails."""

READ_BEFORE = 4 * MIB
PAUSE_SECONDS = 2.6
"""Longer than a node waits for a silent peer before it asks another source."""


SIGNALS = {"is killed": signal.SIGKILL, "stalls": signal.SIGSTOP, "leaves": signal.SIGTERM}


@contextmanager
def failure_of(node: Node, how: str) -> Iterator[None]:
    node.program.send(SIGNALS[how])
    try:
        yield
    finally:
        if how == "stalls":
            node.program.send(signal.SIGCONT)
        else:
            node.program.end(SIGNALS[how])


@pytest.fixture(scope="module")
def blob(registry: Registry) -> tuple[bytes, str]:
    """A blob in the registry, and its digest."""
    data = made.content("lost peer", SIZE)
    return data, registry.push_blob("team/app", data)


@pytest.fixture
def nodes(new_folder: Callable[[], Path], registry: Registry) -> Iterator[list[Node]]:
    with running_nodes(new_folder(), 3, "--registry", f"reg.test={registry.url}") as nodes:
        yield nodes


@pytest.mark.parametrize(
    ("how", "other_source"),
    [
        ("stalls", "another node"),
        ("leaves", "upstream"),
        # tests/containerd/test_faults.py kills the only peer during a pull.
        *sized([], soak=[("is killed", "upstream"), ("is killed", "another node")]),
    ],
)
def test_download_survives_loss_of_sending_node(
    nodes: list[Node], registry: Registry, blob: tuple[bytes, str], how: str, other_source: str
) -> None:
    (sender, reader, other), (data, digest) = nodes, blob
    target = f"/v2/team/app/blobs/{digest}?ns=reg.test"
    for holder in [sender] if other_source == "upstream" else [sender, other]:
        assert holder.ask(target).body == data
    wait_until_agreed(nodes)
    # The reader is the owner of some chunks, so it has already downloaded these. Count only what it receives from now
    # on.
    received, from_registry = received_bytes(reader, "peer"), registry.sent_of(digest)

    with nullcontext() if other_source == "upstream" else registry.program.stopped(), reader.connect() as client:
        head = client.begin(target)
        body, _ = client.read(READ_BEFORE)
        with failure_of(sender, how):
            assert reader.metric("peerd_cache_bytes") < SIZE, "the sender must fail before it has sent everything"
            rest, end = client.read(SIZE - READ_BEFORE)

    assert (head.status, head.headers["content-length"], end) == (200, str(SIZE), End.WHOLE)
    assert body + rest == data
    assert received_bytes(reader, "peer") > received
    if how == "stalls":
        assert reader.metric("peerd_hedged_requests_total") > 0, "the other node was asked before the time-out"
    if other_source == "upstream" and how != "leaves":
        wait_until(lambda: registry.sent_of(digest) > from_registry, "upstream sends the remaining chunks")


def received_bytes(node: Node, source: str) -> float:
    return node.settled_metric("peerd_received_bytes_total", source=source)


def test_slow_peer_is_retried_if_it_is_the_only_source(cluster: Cluster, registry: Registry) -> None:
    sender, reader = cluster(2, "--registry", f"reg.test={registry.url}", "--no-prefetch")
    data = made.content("asked again", 2 * MIB)
    target = f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=reg.test"
    assert sender.ask(target).body == data
    wait_until_agreed([sender, reader])
    with registry.program.stopped():
        assert reader.ask(target, headers={"Range": "bytes=0-0"}).body == data[:1]
        sender.program.send(signal.SIGSTOP)
        resume_timer = threading.Timer(PAUSE_SECONDS, sender.program.send, [signal.SIGCONT])
        resume_timer.start()
        reply = reader.ask(target, headers={"Range": f"bytes={MIB}-"})
        resume_timer.join()
    assert (reply.status, reply.body) == (206, data[MIB:])
