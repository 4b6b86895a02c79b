"""The memory of a node while many clients of `--hub-addr` ask for large responses, and do not read them."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, always, file
from tests.support.seeds import sized
from tests.upstream.conversation import response

pytestmark = [pytest.mark.system, pytest.mark.stress]

MIB, CLIENTS = 1 << 20, 24
SIZE_MIB = sized(10, soak=20)
COMMIT = "c" * 40
LARGE = made.content("large", SIZE_MIB * MIB)
PAGE = json.dumps({"sha": COMMIT, "text": "x" * SIZE_MIB * MIB}).encode()
JSON = {"Content_Type": "application/json"}


@pytest.fixture
def node(origin: Origin, tmp_path: Path) -> Iterator[Node]:
    with running_alone(tmp_path, "--hub", f"hf={origin.url}", "--hub-addr", "127.0.0.1:0") as node:
        yield node


def peak_mib(node: Node) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.program.pid}/status").read_text())[0]) >> 10


@pytest.mark.parametrize(
    "target",
    [
        pytest.param("buckets/org/data/resolve/{}.bin", id="a file that is passed on"),
        pytest.param("api/buckets/org/data/tree/{}", id="a page that is passed on"),
        pytest.param(f"api/models/org/model/tree/{COMMIT}/{{}}", id="a page that is cached"),
        pytest.param(f"org/model/resolve/{COMMIT}/{{}}.bin", id="a file without a hash"),
    ],
)
def test_large_responses_are_not_held_for_each_client(node: Node, origin: Origin, target: str) -> None:
    origin.at(f"/api/models/org/model/revision/{COMMIT}", always(response(200, b'{"sha": "%b"}' % COMMIT.encode())))
    script = file(PAGE, **JSON) if target.startswith("api/") else file(LARGE, ETag='"1"', X_Repo_Commit=COMMIT)
    port = int(json.loads(node.ask("/api/v1/status").body)["node"]["doors"]["hub"].rpartition(":")[2])
    before = peak_mib(node)
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 120)) for _ in range(CLIENTS)]
        for number, client in enumerate(clients):
            origin.at(f"/{target.format(number)}", script)
            client.sendall(f"GET /hf/{target.format(number)} HTTP/1.1\r\nHost: node\r\n\r\n".encode())
        statuses = {client.recv(12, socket.MSG_WAITALL)[-3:] for client in clients}
        assert b"200" in statuses
        assert statuses <= {b"200", b"429"}
        assert peak_mib(node) - before < CLIENTS * SIZE_MIB / 2


def test_response_that_is_passed_on_keeps_its_range_and_length(node: Node, origin: Origin) -> None:
    origin.at("/raw/large", file(LARGE, ETag='"1"'))
    assert node.ask("/hf/raw/large", method="HEAD").headers["content-length"] == str(len(LARGE))
    part = node.ask("/hf/raw/large", headers={"Range": "bytes=5-9"})
    assert (part.status, part.body, part.headers["content-range"]) == (206, LARGE[5:10], f"bytes 5-9/{len(LARGE)}")
    assert node.ask("/hf/raw/large").body == LARGE
