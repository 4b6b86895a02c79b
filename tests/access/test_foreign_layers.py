"""A manifest can give any URL for any digest, so a foreign layer's URL proves only the bytes that it sends."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.pulls import NOW, gets
from tests.access.world import ALICE, World
from tests.keep.lists import write_list
from tests.support import made
from tests.support.oci import CONFIG, LAYER, descriptor, document
from tests.support.origin import always, file
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Wire, response


def push(world: World, layer: bytes, url: str) -> None:
    """Push a public image with a layer that its repository lacks."""
    config = b"{}"
    world.origin.blob(config)
    manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, layer) | {"urls": [url]}])
    world.origin.manifest("team/app", manifest, "v1")


def keep(node: LocalNode, keep_file: Path) -> int:
    """Keep that image, and return the size of the kept copy."""

    def ready() -> list[int]:
        goals = json.loads(node.ask("/api/v1/goals").body)["goals"]
        return [goal["size_bytes"] for goal in goals if goal["ready_nodes"]]

    write_list(keep_file, ["reg.test/team/app:v1"])
    wait_until(ready)
    return ready()[0]


def blob_in(repository: str, layer: bytes) -> str:
    return f"/v2/{repository}/blobs/{made.digest_of(layer)}?ns=reg.test"


@pytest.mark.parametrize("place", ["another blob", "a file", "a cached file", "an encoded file"])
def test_url_with_other_bytes_does_not_expose_a_private_layer(world: World, tmp_path: Path, place: str) -> None:
    private = world.images["alice/app"].layer
    other = bytes(len(private))
    path = f"/v2/team/app/blobs/{made.digest_of(other)}" if place == "another blob" else "/other"
    encoding = {"Content_Encoding": "gzip"} if place == "an encoded file" else {}
    url = world.origin.at(path, file(other, ETag='"1"', **encoding))
    push(world, private, url)
    write_list(keep_file := tmp_path / "keep.yaml", [])
    with local_node(tmp_path, *world.options, *NOW, "--keep-file", str(keep_file)) as node:
        assert gets(node, blob_in("alice/app", private), ALICE) == private
        if place == "a cached file":
            assert gets(node, f"/blobs/{url}") == other

        kept_bytes = keep(node, keep_file)

        assert gets(node, blob_in("team/app", private)) is None
        assert kept_bytes < len(private)
        assert gets(node, blob_in("alice/app", private), ALICE) == private


def test_url_that_stands_for_another_blob_does_not_expose_a_private_layer(world: World, tmp_path: Path) -> None:
    private = world.images["alice/app"].layer
    other = bytes(len(private))
    encodings: list[dict[str, str]] = []

    async def stored(asked: Asked, wire: Wire) -> None:
        await file(other, ETag='"1"', **(encodings.pop() if encodings else {}))(asked, wire)

    url = world.origin.at(f"/store/{made.digest_of(other)}", stored)
    world.origin.blob(other, always(response(307, Location=url)))
    push(world, private, url)
    write_list(keep_file := tmp_path / "keep.yaml", [])
    with local_node(tmp_path, *world.options, *NOW, "--keep-file", str(keep_file)) as node:
        assert gets(node, blob_in("alice/app", private), ALICE) == private
        assert gets(node, blob_in("team/app", other)) == other
        encodings.append({"Content_Encoding": "gzip"})  # So that the node reads the URL as a file, without the digest.

        kept_bytes = keep(node, keep_file)

        assert not encodings
        assert gets(node, blob_in("team/app", private)) is None
        assert kept_bytes < len(private)


@pytest.mark.parametrize("place", ["the registry's API", "the registry's host", "another host"])
def test_honest_layer_is_downloaded_once_and_kept(world: World, tmp_path: Path, place: str) -> None:
    layer = made.content(place, 20_000)
    host = world.own if place == "another host" else world.origin
    path = f"/v2/base/os/blobs/{made.digest_of(layer)}" if place == "the registry's API" else "/layer"

    async def after_a_moment(asked: Asked, wire: Wire) -> None:
        await asyncio.sleep(0.01)  # The registry's 404 for the layer must be the older fact.
        await file(layer)(asked, wire)

    push(world, layer, host.at(path, after_a_moment))
    write_list(keep_file := tmp_path / "keep.yaml", [])
    with local_node(tmp_path, *world.options, "--keep-file", str(keep_file)) as node:
        assert keep(node, keep_file) > len(layer)
        ranges = [asked.headers.get("range") for asked in host.asked_for(path) if asked.method == "GET"]
        assert len([one for one in ranges if one != "bytes=0-0"]) == 1
        if host is world.origin:
            host.at(path, always(response(500)))
            assert gets(node, "/v2/team/app/manifests/v1?ns=reg.test")
            assert gets(node, blob_in("team/app", layer)) == layer
