"""A hub can list any hash. Like a registry's word, its word covers only the bytes that it sends itself."""

import gzip
import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, repeat
from pathlib import Path

import pytest

from tests.access.pulling import Pull
from tests.access.world import ALICE, Image
from tests.hub.commands import peerd
from tests.hub.conftest import TOKEN
from tests.support import made
from tests.support.fake_registry import FakeRegistry
from tests.support.hub import LARGE_BYTES, Hub, running_hub
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import Asked, Wire, response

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
    registry = FakeRegistry(origin, rights={ALICE: {"red/app"}})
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


@TOKENS
def test_preheat_takes_a_file_from_each_hub_that_has_it(
    tmp_path: Path, own: Hub, tokens: frozenset[str] | None
) -> None:
    weights = made.content("weights", LARGE_BYTES)
    with running_hub() as first, running_alone(tmp_path, *hub_options(hf=first, own=own)) as node:
        first.repository("org/model").push({"w.bin": weights})
        own.repository("org/model", tokens=tokens).push({"w.bin": weights})
        preheat = peerd(node, "preheat", "hf://org/model", "own://org/model", token=TOKEN)
        assert preheat.returncode == 0, preheat.stderr
        assert [hub.copies(weights) for hub in (first, own)] == [1, 1]
        first.failing = own.failing = 503
        for name in ("hf", "own"):
            assert received(node, f"/{name}/org/model/resolve/main/w.bin", {}) == weights


@pytest.mark.parametrize(
    ("names", "cause"),
    [(["encoded", "plain"], "hashes to"), (["changing"], "no longer sent as")],
    ids=["two files", "one file changes"],
)
def test_download_fails_unless_a_hub_sends_each_digest_that_it_has_claimed(
    tmp_path: Path, origin: Origin, names: list[str], cause: str
) -> None:
    """An encoded file is cached by its URL. A kept copy must not take a cached layer for the digest instead."""
    image, commit = Image.of("private"), "c" * 40
    registry = FakeRegistry(origin, rights={ALICE: {"red/app"}})
    registry.push("red/app", image)
    plain, encoded = file(bytes(len(image.layer))), file(gzip.compress(b"x"), Content_Encoding="gzip", ETag='"1"')
    versions = chain([plain], repeat(encoded))

    async def changing(asked: Asked, wire: Wire) -> None:
        await next(versions)(asked, wire)

    files = {"plain": plain, "encoded": encoded, "changing": changing}
    # With an empty directory, the list seems incomplete, so the hashes come from the headers.
    listed = [{"type": "directory", "path": "d"}, *({"type": "file", "path": name, "size": 1} for name in names)]
    claim = {"X_Linked_Etag": f'"{hashlib.sha256(image.layer).hexdigest()}"', "X_Repo_Commit": commit}
    with Origin.running() as hub, running_alone(tmp_path, *registry.options, "--hub", f"hf={hub.url}") as node:
        assert Pull(node, "red/app", ALICE).image() == image
        hub.at(f"/api/models/org/m/revision/{commit}", always(response(200, json.dumps({"sha": commit}).encode())))
        hub.at(f"/api/models/org/m/tree/{commit}", always(response(200, json.dumps(listed).encode())))
        for name in names:
            hub.at(f"/org/m/resolve/{commit}/{name}", always(response(302, Location=f"{hub.url}/{name}", **claim)))
            hub.at(f"/{name}", files[name])
        preheat = peerd(node, "preheat", f"hf://org/m@{commit}")
        assert (preheat.returncode, cause in preheat.stderr) == (1, True), preheat.stderr
