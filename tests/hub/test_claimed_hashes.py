"""A hub can list any hash. Like a registry's word, its word covers only the bytes that it sends itself."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.access.token_registry import Pull, TokenRegistry
from tests.access.world import ALICE, Image
from tests.hub.conftest import TOKEN
from tests.support import made
from tests.support.hub import LARGE_BYTES, Hub, running_hub
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed
from tests.support.origin import Origin

pytestmark = pytest.mark.system

LOGIN = {"Authorization": f"Bearer {TOKEN}"}
TOKENS = pytest.mark.parametrize("tokens", [None, frozenset({TOKEN})], ids=["public", "private"])


@pytest.fixture
def own() -> Iterator[Hub]:
    """A hub that another team runs."""
    with running_hub() as hub:
        yield hub


def hub_options(**hubs: Hub) -> list[str]:
    named = [word for name, hub in hubs.items() for word in ("--hub", f"{name}={hub.url}")]
    return [*named, "--upstream-allow", "localhost:*", *PATIENT]


def received(node: Node, target: str, headers: dict[str, str]) -> bytes:
    with suppress(ConnectionError):
        return node.ask(target, headers=LOGIN | headers).body
    return b""


@TOKENS
@pytest.mark.parametrize("has_lists", [True, False], ids=["listed", "in a header"])
def test_hub_gets_no_private_layer_by_claiming_its_digest(
    tmp_path: Path, origin: Origin, own: Hub, tokens: frozenset[str] | None, has_lists: bool
) -> None:
    image = Image.of("private", LARGE_BYTES)
    registry = TokenRegistry(origin, rights={ALICE: {"red/app"}})
    registry.push("red/app", image)
    own.has_lists = has_lists
    own.repository("blue/model", tokens=tokens).push({"w.bin": image.layer})
    own.stored = lambda _digest: bytes(len(image.layer))
    with running_nodes(tmp_path, 2, *registry.options, *hub_options(own=own)) as (holder, other):
        assert Pull(holder, "red/app", ALICE).image() == image
        wait_until_agreed([holder, other])
        target = "/own/blue/model/resolve/main/w.bin"
        for node in (other, holder):
            assert node.ask(target, method="HEAD", headers=LOGIN).status == 200
            for headers in ({"Range": "bytes=0-99"}, {}):
                assert image.layer[:100] not in received(node, target, headers)
        assert Pull(other, "red/app", ALICE).image() == image


@TOKENS
def test_two_hubs_with_the_same_file_send_one_copy_each_and_both_outlast_an_outage(
    tmp_path: Path, own: Hub, tokens: frozenset[str] | None
) -> None:
    files = {"w.bin": made.content("weights", LARGE_BYTES), "config.json": b"{}", "empty": b""}
    with running_hub() as first, running_nodes(tmp_path, 3, *hub_options(hf=first, own=own)) as nodes:
        first.repository("org/model").push(files)
        own.repository("org/model", tokens=tokens).push(files)

        def load(node: Node) -> None:
            for name in ("hf", "own"):
                targets = {path: f"/{name}/org/model/resolve/main/{path}" for path in files}
                assert {path: received(node, target, {}) for path, target in targets.items()} == files
            wait_until_agreed(nodes)

        load(nodes[0])
        load(nodes[1])
        first.stop()
        own.failing = 503
        load(nodes[2])
        assert [hub.copies(files["w.bin"]) for hub in (first, own)] == [1, 1]
