"""A registry with a slow connection.

Nodes forward received bytes immediately, and count each as progress, even if a piece takes long to complete.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import Node
from tests.support.origin import Origin
from tests.upstream.conversation import Asked, Wire, part

pytestmark = pytest.mark.system

KIB = 1 << 10
PIECE = 512 * KIB
"""How many bytes a node reads at once if the connection is fast."""
BYTES_A_SECOND = 64 * KIB
TIMEOUT_SECONDS = 2
STEPS_A_SECOND = 20


class SlowLine:
    """A script that sends `data` at 64 KiB/s until the line is `widened`, and counts what it has sent."""

    def __init__(self, data: bytes) -> None:
        self.sent = 0
        self.widened = threading.Event()
        self._data = data

    async def __call__(self, asked: Asked, wire: Wire) -> None:
        answer, step = part(self._data, asked), BYTES_A_SECOND // STEPS_A_SECOND
        for at in range(0, len(answer), step):
            await wire.send(answer[at : at + step])
            self.sent += step
            if not self.widened.is_set():
                await asyncio.sleep(1 / STEPS_A_SECOND)


@pytest.fixture(scope="module")
def options(origin: Origin) -> list[str]:
    return ["--registry", f"origin.test={origin.url}", "--mirror-timeout", f"{TIMEOUT_SECONDS}s"]


def test_first_byte_is_sent_before_piece_is_complete(node: Node, origin: Origin) -> None:
    data = made.content("the first byte of a slow line", 3 * 1024 * KIB)
    line = SlowLine(data)
    path = origin.blob(data, line)
    with node.connect() as client:
        assert client.begin(f"{path}?ns=origin.test").status == 200
        first, _ = client.read(1)
        sent_by_then = line.sent
        line.widened.set()
        rest, _ = client.read(len(data) - 1)
    assert first + rest == data
    assert sent_by_then < PIECE


def test_slow_progress_prevents_timeout(node: Node, origin: Origin) -> None:
    """The node sends no byte before it has verified this small blob. Without progress, the request would time out."""
    data = made.content("a slow line", 2 * TIMEOUT_SECONDS * BYTES_A_SECOND)
    path = origin.blob(data, SlowLine(data))
    reply = node.ask(f"{path}?ns=origin.test")
    assert (reply.status, reply.body) == (200, data)


@pytest.mark.stress
def test_slow_blob_is_downloaded_once_for_two_nodes(cluster: Cluster, origin: Origin, options: list[str]) -> None:
    nodes = cluster(2, *options)
    data = made.content("a slow line to one of two", 3 * TIMEOUT_SECONDS * BYTES_A_SECOND)
    line = SlowLine(data)
    path = origin.blob(data, line)
    with ThreadPoolExecutor(len(nodes)) as clients:
        for reply in clients.map(lambda node: node.ask(f"{path}?ns=origin.test"), nodes):
            assert (reply.status, reply.body) == (200, data)
    assert line.sent < 1.5 * len(data)
