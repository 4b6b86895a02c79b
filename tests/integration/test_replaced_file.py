"""Files that upstream replaces while nodes read them."""

from functools import partial

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import Node, wait_until_agreed
from tests.support.origin import Origin, file
from tests.support.waiting import wait_until
from tests.support.wire import End
from tests.support.wire import Wire as Client
from tests.upstream.conversation import Asked, Wire

pytestmark = pytest.mark.system

MIB = 1 << 20


@pytest.fixture(scope="module")
def nodes(cluster: Cluster) -> list[Node]:
    """They never notice a new version by the mere passing of time."""
    return cluster(3, "--no-prefetch", "--tag-ttl", "1h")


def test_new_version_is_served_after_one_aborted_response(nodes: list[Node], origin: Origin) -> None:
    versions = [made.content(f"replaced {number}", 4 * MIB) for number in range(2)]
    current = 0

    async def script(asked: Asked, wire: Wire) -> None:
        await file(versions[current], ETag=f'"{current}"')(asked, wire)

    target = f"/blobs/{origin.at('/replaced', script)}"
    for node in nodes:  # Afterwards, each node has cached the version and a part of the file.
        assert node.ask(target, headers={"Range": "bytes=0-99"}).body == versions[0][:100]
    wait_until_agreed(nodes)
    current = 1
    first = nodes[0].ask(target)
    assert first.end is End.EARLY
    assert versions[0].startswith(first.body)
    resumed = nodes[0].ask(target, headers={"Range": f"bytes={len(first.body)}-"})
    assert resumed.status == 412, "wget would append the new version to the old one"
    for node in nodes:
        node.program.wait_until(
            partial(node.ask, target, method="HEAD"),
            "told of the version",
            holds=lambda head: head.headers["etag"] == '"1"',
        )
        reply = node.ask(target)
        assert (node.name, reply.correct, reply.body == versions[1]) == (node.name, True, True)
    for range_ in (f"bytes={len(first.body)}-{4 * MIB - 1}", "bytes=100-"):
        assert nodes[0].ask(target, headers={"Range": range_}).status == 412, "that may have been another client"
    assert nodes[0].ask(target, headers={"Range": "bytes=100-199"}).body == versions[1][100:200], "a random read"


@pytest.mark.parametrize("is_cached", [False, True])
def test_client_that_left_gets_no_rest_of_another_version(nodes: list[Node], origin: Origin, is_cached: bool) -> None:
    node, path = nodes[0], f"/left/{is_cached}"
    target = "/blobs/" + origin.at(path, file(bytes(16 * MIB), ETag='"old"'))
    if is_cached:
        assert node.ask(target).correct
    with Client(node.host, node.http_port) as client:
        client.begin(target)
    origin.at(path, file(b"another version", ETag='"new"'))
    resuming = {"Range": "bytes=5-", "Cache-Control": "no-cache"}
    wait_until(lambda: node.ask(target, headers=resuming).status == 412, "the refusal")
    for range_, part in ("bytes=2-6", b"other"), ("bytes=8-14", b"version"):
        assert node.ask(target, headers=resuming | {"Range": range_}).body == part, "a random read"


def test_file_with_new_etag_in_each_response_is_served(nodes: list[Node], origin: Origin) -> None:
    data, responses = made.content("restless", 3 * MIB), 0

    async def script(asked: Asked, wire: Wire) -> None:
        nonlocal responses
        responses += 1
        await file(data, ETag=f'"{responses}"')(asked, wire)

    target = f"/blobs/{origin.at('/restless', script)}"
    replies = [nodes[0].ask(target) for _ in range(4)]
    assert [reply.body for reply in replies if reply.correct] == [data] * 4
