"""Any host can claim any digest. Its word covers only the bytes that it sends, and those that are public now."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from app.access.checks.authorizer import STILL_PUBLIC_MS
from app.access.records.local import PUBLIC_MS
from app.access.records.peers import Question
from app.access.records.store import now_ms
from app.access.rules.decision import ANONYMOUS
from app.access.rules.facts import DOWNLOADER, PUBLIC, Contains, content_id
from app.content.key import ContentKey
from app.content.names import Name
from tests.access import authorizers as model
from tests.access.in_process import local_node
from tests.access.pulls import gets
from tests.access.world import ALICE, World
from tests.support import made
from tests.support.nodes import PATIENT, running_nodes, wait_until_agreed
from tests.support.origin import file
from tests.upstream.conversation import Asked, Wire, response


def blob(repository: str, layer: bytes, registry: str = "reg.test") -> str:
    return f"/v2/{repository}/blobs/{made.digest_of(layer)}?ns={registry}"


@pytest.mark.system
def test_copy_that_arrives_during_the_download_is_not_used(world: World, tmp_path: Path) -> None:
    layer = world.images["alice/app"].layer
    is_downloading, has_arrived = threading.Event(), threading.Event()

    async def stall(asked: Asked, wire: Wire) -> None:
        if asked.method == "HEAD" or asked.headers.get("range") == "bytes=0-0":
            await file(bytes(len(layer)))(asked, wire)
            return
        is_downloading.set()
        await asyncio.to_thread(has_arrived.wait, 60)
        await wire.send(response(503))

    world.own.at(f"/v2/own/app/blobs/{made.digest_of(layer)}", stall)
    options = *world.options, "--registry", f"own.test={world.own.url}", "--mirror-timeout", "25s", *PATIENT
    with running_nodes(tmp_path, 2, *options) as nodes, ThreadPoolExecutor(1) as thread:
        claimed = thread.submit(gets, nodes[0], blob("own/app", layer, "own.test"))
        assert is_downloading.wait(60)
        try:
            assert gets(nodes[1], blob("alice/app", layer), ALICE) == layer
            wait_until_agreed(nodes)
        finally:
            has_arrived.set()

        assert claimed.result() != layer


@pytest.mark.parametrize("is_fresh", [True, False])
def test_only_a_fresh_verdict_makes_a_layer_public_for_other_hosts(
    world: World, tmp_path: Path, is_fresh: bool
) -> None:
    layer, began = world.images["open/app"].layer, now_ms()
    with local_node(tmp_path, *world.options) as node:
        assert gets(node, blob("open/app", layer)) == layer

        with patch("app.access.records.local.now_ms", return_value=began if is_fresh else now_ms() + 2 * PUBLIC_MS):
            assert (gets(node, blob("own/app", layer, world.own.netloc)) == layer) == is_fresh


@pytest.mark.parametrize(("shown_to", "is_vouched"), [(PUBLIC, True), (DOWNLOADER, False)])
async def test_label_in_containerd_counts_unless_the_node_has_downloaded_the_blob_elsewhere(
    authorizers: model.Authorizers, shown_to: str, is_vouched: bool
) -> None:
    node = authorizers.node()
    node.hold(model.held_image(model.MANIFEST, model.LAYER))
    local, content = node.facts.local, content_id(ContentKey.of_digest(model.LAYER))

    claim = Contains(content, shown_to, now_ms(), host=local.host_id("own.test"))
    node.store.add(Name.of_scope("own.test/own/app"), [claim])

    assert local.vouches(model.LAYER, model.HOST) == is_vouched


async def test_pulls_with_a_secret_notice_that_a_repository_has_become_private(authorizers: model.Authorizers) -> None:
    node = authorizers.node()
    authorizers.accept(ANONYMOUS, model.ALICE)
    assert await node.pulls()
    authorizers.accept(model.ALICE)
    authorizers.now += STILL_PUBLIC_MS / 1000

    assert await node.pulls(model.ALICE)

    assert await authorizers.in_outage(ANONYMOUS, model.ALICE) == [False, True]


async def test_forged_pull_on_a_node_with_the_layer_does_not_change_its_origin(authorizers: model.Authorizers) -> None:
    """containerd then labels the layer with both hosts."""
    node = authorizers.node()
    image = replace(model.held_image(model.MANIFEST, model.LAYER), labelled=frozenset(), from_host=frozenset())
    node.hold(image, replace(image, location=replace(image.location, registry="own.test")))
    download = Question(model.SCOPE, ContentKey.of_digest(model.LAYER), model.HOST)

    node.facts.local.note_use(download, is_here=False, is_vouched=False)

    assert [node.facts.local.vouches(model.LAYER, host) for host in (model.HOST, "own.test")] == [True, False]
