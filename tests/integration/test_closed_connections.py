"""Clients that close the connection before a response ends.

The node counts the bytes sent, and reports who closed the connection.
"""

from typing import Any

import pytest

from tests.support import made
from tests.support.nodes import AtLeast, Node
from tests.support.origin import Origin
from tests.support.wire import End

pytestmark = pytest.mark.system

SIZE = 24 << 20
"""More than the buffers of the sockets hold."""
READ = 1 << 20
DATA = made.content("left", SIZE)


@pytest.fixture(scope="module")
def target(node: Node, origin: Origin) -> str:
    """A layer that the node has cached."""
    path = origin.blob(DATA)
    assert node.ask(f"{path}?ns=origin.test").body == DATA
    return f"{path}?ns=origin.test"


def transfers(node: Node, correlation_id: str) -> list[dict[str, Any]]:
    return [one for one in node.transfers() if one["correlation_id"] == correlation_id]


@pytest.mark.parametrize(
    ("name", "headers"),
    [
        pytest.param("repeated", {}, id="same request as before"),
        pytest.param("condition", {"If-None-Match": '"other"'}, id="conditional request"),
    ],
)
def test_partly_read_response_is_reported(node: Node, target: str, name: str, headers: dict[str, str]) -> None:
    """containerd closes connections like this when it downloads a layer in parallel."""
    with node.connect() as wire:
        assert wire.ask(target, headers={"Range": "bytes=0-0"}).status == 206
    before = node.settled_metric("peerd_served_bytes_total")
    with node.connect() as wire:
        head = wire.begin(target, headers={"Range": "bytes=100-", "X-MS-Peerd-CorrelationId": name, **headers})
        assert head.status == 206
        assert wire.read(READ) == (DATA[100 : 100 + READ], End.WHOLE)
    node.wait_for_metric("peerd_served_bytes_total", AtLeast(before + READ))
    node.program.wait_until(
        lambda: any(one["state"] == "finished" for one in transfers(node, name)), "reporting the transfer as finished"
    )
    (transfer,) = transfers(node, name)
    assert transfer["closed_by_client"]
    assert READ <= transfer["done_bytes"] < SIZE
    assert node.metric("peerd_served_bytes_total") - before == transfer["done_bytes"]
    line = node.program.wait_for_log("206 closed by the client")[0]
    assert "/v2/team/app/blobs/" in line
