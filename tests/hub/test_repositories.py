"""What nodes know about a repository: answers in any spelling, the requests that it saves, and who may use it."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hub.conftest import options
from tests.hub.repositories import ACCEPTED, ALWAYS_ASKING, FILES, RIGHT, WRONG, document
from tests.support.hub import Hub, running_hub
from tests.support.hub_client import Client, contents
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed

pytestmark = pytest.mark.system

RNG = random.Random(38)


@pytest.fixture(scope="module")
def nodes(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with running_nodes(tmp_path_factory.mktemp("nodes"), 2, *options(hub), *ALWAYS_ASKING) as nodes:
        yield nodes


@pytest.mark.parametrize("files", [FILES, {"README.md": FILES["w.bin"]}], ids=["with a listing", "without"])
def test_hashes_are_masked_only_without_access(hub: Hub, nodes: list[Node], files: dict[str, bytes]) -> None:
    name = f"org/masked{len(files)}"
    hub.repository(name, tokens=ACCEPTED).push(files)
    for headers in ({}, RIGHT, WRONG):
        (entry,) = (one for one in document(nodes[0], f"{name}/tree/main", headers) if "lfs" in one)
        assert ("*" in entry["lfs"]["oid"]) == (headers != RIGHT)


def test_derived_list_is_counted_and_continued(hub: Hub, nodes: list[Node], monkeypatch: pytest.MonkeyPatch) -> None:
    hub.repository("org/paged").push(FILES)
    target, stale = (
        "org/paged/tree/main?expand=true&limit=2",
        nodes[0].metric("peerd_stale_responses_total", kind="model"),
    )
    with monkeypatch.context() as patch:
        patch.setattr(hub, "before", lambda target, _: 500 if "expand" in target else None)
        assert [entry["path"] for entry in document(nodes[0], target)] == ["a b", "config.json"]
    assert nodes[0].metric("peerd_stale_responses_total", kind="model") == stale + 1
    assert [entry["path"] for entry in document(nodes[0], f"{target}&cursor=peerd-2")] == ["w.bin"]
    assert not [asked for _, asked, _ in hub.requests if "peerd-" in asked]


def test_invalid_token_does_not_hide_a_masked_list_from_others(tmp_path: Path) -> None:
    with running_hub() as hub, running_alone(tmp_path, *options(hub), "--tag-ttl=0s") as node:
        hub.page_files, hub.before = 1000, lambda _, token: 401 if token else None
        hub.repository("org/gated", tokens=ACCEPTED).push(FILES)
        assert node.ask("/hf/api/models/org/gated/tree/main", headers=WRONG).status == 401
        hub.failing = 500
        assert len(document(node, "org/gated/tree/main")) == 3


def test_repository_that_is_no_longer_gated_becomes_public_for_a_client_with_a_token(tmp_path: Path) -> None:
    with running_hub() as hub, running_alone(tmp_path, *options(hub), "--tag-ttl=0s") as node:
        repository = hub.repository("org/open", tokens=ACCEPTED)
        commit = repository.push(FILES)
        assert node.ask("/hf/org/open/resolve/main/w.bin").status == 401
        repository.tokens = None
        assert node.ask("/hf/org/open/resolve/main/w.bin", headers=RIGHT).body == FILES["w.bin"]
        hub.requests.clear()
        assert node.ask(f"/hf/org/open/resolve/{commit}/w.bin", headers=RIGHT).body == FILES["w.bin"]
        assert not hub.requests
        hub.failing = 500
        for headers in (RIGHT, {}):
            assert node.ask("/hf/org/open/resolve/main/w.bin", headers=headers).body == FILES["w.bin"]


def test_token_that_gets_only_public_files_gets_no_others(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/partly", tokens=ACCEPTED, public=("config.json",)).push({**FILES, "config.json": b""})
    for path in ("w.bin", "a%20b/c.txt"):
        target = f"/hf/org/partly/resolve/main/{path}"
        assert [nodes[0].ask(target, headers=headers).status for headers in (RIGHT, WRONG, {})] == [200, 403, 401]


def test_small_file_of_another_node_must_match_the_listing(hub: Hub, nodes: list[Node]) -> None:
    repository = hub.repository("org/changed", tokens=ACCEPTED)
    commit = repository.push({"config.json": b"wrong"})
    assert nodes[0].ask("/hf/org/changed/resolve/main/config.json", headers=RIGHT).body == b"wrong"
    wait_until_agreed(nodes)
    repository.commits[commit] = {"config.json": b"right"}
    assert nodes[1].ask("/hf/org/changed/resolve/main/config.json", headers=RIGHT).body == b"right"


def test_gated_model_costs_the_hub_fewer_requests_than_a_client_alone(tmp_path: Path) -> None:
    files = {f"shard-{n}.safetensors": RNG.randbytes(150_000) for n in range(30)}
    files |= {f"small-{n}.json": b"%d" % n for n in range(13)} | {"README.md": b"#"}
    with running_hub() as hub, running_nodes(tmp_path, 3, *options(hub), "--tag-ttl=30s", *PATIENT) as nodes:
        hub.page_files = 1000
        hub.repository("org/llama", tokens=ACCEPTED).push(files)

        def cost(endpoint: str, home: str, *, is_old: bool = False) -> int:
            """Requests to the hub itself, without its storage."""
            hub.requests.clear()
            client = Client(endpoint, tmp_path / home, "hf_right", is_old)
            assert contents(client.call("snapshot_download", repo_id="org/llama")) == files
            return sum(not target.startswith("/storage/") for _, target, _ in hub.requests)

        hub.candidates_xet = False
        alone, first = cost(hub.url, "alone"), cost(f"http://{nodes[0].netloc}/hf", "first")
        wait_until_agreed(nodes)
        second = cost(f"http://{nodes[1].netloc}/hf", "second")
        third = cost(f"http://{nodes[2].netloc}/hf", "third", is_old=True)
    print(f"requests: a client alone {alone}, the first node {first}, the second {second}, the third (0.34) {third}")
    assert first < alone
    assert max(second, third) <= alone / 2
