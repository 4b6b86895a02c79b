"""Purges on real nodes."""

import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from urllib.parse import quote

import pytest

from app.access.records.store import keys_of
from app.access.rules.facts import PUBLIC
from app.api_client import api
from app.api_client.node import NodeRefused
from app.content.names import Name
from app.content.url_names import public_name
from app.demo.image import DemoImage, ImagePart
from app.peer_rpc.calls import LARGE_SIZE_MAX
from tests.admin.conftest import client
from tests.admin.images import NAME, GatedRegistry, image, layer, pull
from tests.support.blob_store import BlobStore
from tests.support.made import write
from tests.support.nodes import Node, wait_until_agreed
from tests.support.wire import Wire

pytestmark = pytest.mark.system


def held(node: Node) -> set[str]:
    """Return the cache keys of a node."""
    contents = json.loads(node.ask("/api/v1/contents?limit=1000").body)["contents"]
    return {one["digest"] or one["key"] for one in contents if one["held_bytes"]}


def keys_known(nodes: list[Node]) -> list[list[int]]:
    """Return, for each node, how many keys it knows of each node."""
    return [[member["keys"] for _, member in sorted(node.members().items())] for node in nodes]


def digests(*documents: ImagePart) -> set[str]:
    return {str(document.digest) for document in documents}


@pytest.fixture
def pushed(images: GatedRegistry, request: pytest.FixtureRequest) -> tuple[str, DemoImage]:
    """Push an image into its own repository; returns both."""
    name = request.node.name.replace("_", "-").lower()
    return name, images.publish(name, layer(name))


@pytest.fixture(autouse=True)
def _empty_caches(nodes: list[Node]) -> Iterator[None]:
    """Empty the caches after each test."""
    yield
    for node in nodes:
        for key in held(node):
            # A node that was stopped when it received the instruction may carry it out now.
            with suppress(NodeRefused):
                api.purge(client(node), key, all_nodes=True)
        assert held(node) == set()


def test_an_image_is_purged_on_this_node_only(nodes: list[Node], pushed: tuple[str, DemoImage]) -> None:
    name, built = pushed
    pull(nodes[0], name, built)
    pull(nodes[1], name, built)
    everything = digests(built.index, built.manifest, *built.blobs)
    assert everything <= held(nodes[0])
    before = api.status(client(nodes[0])).cache
    purge = api.purge(client(nodes[0]), f"{NAME}/{name}:1", all_nodes=False)
    after = api.status(client(nodes[0])).cache
    assert [one.name for one in purge.nodes] == ["node-1"]
    assert purge.forgotten_contents == before.contents - after.contents >= len(everything)
    assert purge.forgotten_bytes == before.used_bytes - after.used_bytes >= built.size
    assert not everything & held(nodes[0])
    assert everything <= held(nodes[1])


def test_layers_of_other_images_are_not_purged(nodes: list[Node], images: GatedRegistry) -> None:
    base, own, other = (layer(f"shared/{part}") for part in ("base", "own", "other"))
    one, two = image("one", [base, own]), image("two", [base, other])
    for name, built in (("shared/one", one), ("shared/two", two)):
        images.push(name, "1", built)
        pull(nodes[0], name, built)
    api.purge(client(nodes[0]), f"{NAME}/shared/one:1", all_nodes=False)
    left = held(nodes[0])
    assert digests(two.index, two.manifest, *two.blobs) <= left
    assert not digests(one.index, one.manifest, own) & left


@pytest.mark.smoke
def test_after_a_purge_on_all_nodes_no_node_advertises_the_image(
    nodes: list[Node], pushed: tuple[str, DemoImage], images: GatedRegistry
) -> None:
    name, built = pushed
    wait_until_agreed(nodes)
    keys_before = keys_known(nodes)
    for node in nodes:
        pull(node, name, built)
    copies = images.copies_of(built)
    purge = api.purge(client(nodes[2]), f"{NAME}/{name}:1", all_nodes=True)
    assert purge.nodes[0].name == "node-3"
    assert {one.name for one in purge.nodes} == {"node-1", "node-2", "node-3"}
    assert all(one.error is None and one.forgotten_bytes >= built.size for one in purge.nodes)
    assert purge.forgotten_bytes == sum(one.forgotten_bytes for one in purge.nodes)
    assert not any(digests(built.index, built.manifest, *built.blobs) & held(node) for node in nodes)
    wait_until_agreed(nodes)
    of_verdict = len(keys_of(Name.of_scope(f"{NAME}/{name}"), PUBLIC))  # The repository is still known to be public.
    of_names = 3  # Two for what the tag has resolved to, and one for the repository's last pull. None offers content.
    assert keys_known(nodes) == [[count + of_verdict + of_names for count in counts] for counts in keys_before]
    pull(nodes[0], name, built)
    assert images.copies_of(built) >= copies + 1


def test_the_purge_of_a_digest_removes_only_this_blob(nodes: list[Node], pushed: tuple[str, DemoImage]) -> None:
    name, built = pushed
    pull(nodes[0], name, built)
    purged = str(built.blobs[1].digest)
    purge = api.purge(client(nodes[0]), purged, all_nodes=False)
    assert (purge.target, purge.forgotten_contents) == (purged, 1)
    assert held(nodes[0]) >= digests(built.index, built.manifest, built.blobs[0])
    assert purged not in held(nodes[0])


def test_the_purge_of_a_url_removes_all_versions_and_ignores_signatures(
    nodes: list[Node], blob_store: BlobStore
) -> None:
    url = f"{blob_store.url}/versions.bin"
    for age, version in ((200, "first"), (100, "second")):
        file = write(blob_store.files / "versions.bin", version, 2_500_000 + len(version))
        # A file changed within this second could change again with the same timestamp, so it is not cached.
        os.utime(file, (time.time() - age,) * 2)
        # Wait until --tag-ttl has passed. Otherwise the second version would not be noticed: another signature is the
        # same name.
        node = nodes[0]
        node.program.wait_until(
            partial(_reads, node, f"{url}?sv=1&sig=one", 2_500_000 + len(version)), f"reading {version}"
        )
    assert len(held(nodes[0])) == 2
    purge = api.purge(client(nodes[0]), f"{url}?sv=2&sig=two", all_nodes=True)
    assert purge.target == f"{public_name(url)}?…"
    assert purge.nodes[0].forgotten_contents == 2
    assert [held(node) for node in nodes] == [set()] * 3


def _reads(node: Node, url: str, size: int) -> bool:
    answer = node.ask(f"/blobs/{url}")
    return answer.correct and len(answer.body) == size


def test_a_silent_node_does_not_stop_a_purge(nodes: list[Node], pushed: tuple[str, DemoImage]) -> None:
    name, built = pushed
    for node in nodes:
        pull(node, name, built)
    nodes[2].program.send(signal.SIGSTOP)
    try:
        purge = api.purge(client(nodes[0]), f"{NAME}/{name}:1", all_nodes=True)
    finally:
        nodes[2].program.send(signal.SIGCONT)
    errors = {one.name: one.error for one in purge.nodes}
    assert errors["node-1"] is errors["node-2"] is None
    assert errors["node-3"]
    for node in nodes:
        node.program.wait_until(partial(node.sees_alive, 3), "seeing all alive again")


@pytest.mark.parametrize(
    ("all_nodes", "advice"), [(False, "to remove it from all nodes, use all_nodes=true"), (True, None)]
)
def test_a_purge_of_unknown_content_is_not_found(nodes: list[Node], *, all_nodes: bool, advice: str | None) -> None:
    answer = nodes[0].ask(
        f"/api/v1/contents/{quote('https://host/a?sig=secret', safe='')}?all_nodes={str(all_nodes).lower()}",
        method="DELETE",
    )
    document = json.loads(answer.body)
    assert (answer.status, answer.headers["content-type"]) == (404, "application/problem+json")
    assert document.get("advice") == advice
    assert "secret" not in bytes(answer.body).decode()


def test_invalid_targets_are_rejected(nodes: list[Node]) -> None:
    with pytest.raises(NodeRefused, match="invalid image reference") as refused:
        api.purge(client(nodes[0]), "Not An Image", all_nodes=True)
    assert refused.value.status == 400


def test_the_peer_listener_accepts_instructions_only_from_nodes(
    nodes: list[Node], pushed: tuple[str, DemoImage]
) -> None:
    name, built = pushed
    pull(nodes[0], name, built)
    instruction = json.dumps({"target": f"{NAME}/{name}:1", "roots": [], "parts": []}).encode()
    listener = nodes[0].host, nodes[0].peer_port
    with Wire(*listener) as wire:
        # As a web page in a browser on this machine could send it: without peerd's header.
        assert wire.ask("/orders/purge", method="POST", body=instruction).status == 403
        assert wire.ask("/orders/purge").status == 405
    assert digests(built.index) <= held(nodes[0])
    with Wire(*listener) as wire:
        own = {"X-MS-Peerd-RequestFromPeer": "true"}
        assert wire.ask("/orders/purge", method="POST", headers=own, body=b"no instruction").status == 400
        assert wire.ask("/orders/purge", method="POST", headers=own, body=b" " * (LARGE_SIZE_MAX + 1)).status == 400
        assert wire.ask("/orders/purge", method="POST", headers=own, body=instruction).status == 200
    assert not digests(built.index) & held(nodes[0])
