"""What nodes know about a repository: answers in any spelling, the requests that it saves, and who may use it."""

import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from app.consent.outages import SILENT_SECONDS
from app.routes.responses.shortcut import PLAN_SECONDS
from tests.hub.conftest import options
from tests.support.forked import forked_peerd
from tests.support.hub import Hub, running_hub
from tests.support.hub_client import Client, contents
from tests.support.nodes import Node, running_alone, running_nodes, wait_until_agreed

pytestmark = pytest.mark.system

RNG = random.Random(38)
FILES = {"config.json": b"{}", "a b/c.txt": b"c", "a b/d/e.txt": b"e", "w.bin": RNG.randbytes(200_000)}
RIGHT, WRONG = {"Authorization": "Bearer hf_right"}, {"Authorization": "Bearer hf_wrong"}
ACCEPTED = frozenset({"hf_right"})


@pytest.fixture(scope="module")
def nodes(hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """They ask the hub for each request."""
    with running_nodes(tmp_path_factory.mktemp("nodes"), 2, *options(hub), "--tag-ttl=0s", "--consent-ttl=0s") as nodes:
        yield nodes


@contextmanager
def outage(hub: Hub, nodes: list[Node]) -> Iterator[None]:
    wait_until_agreed(nodes)
    time.sleep(PLAN_SECONDS)  # Until then, a node repeats its responses without a new decision.
    hub.stop()
    try:
        yield
    finally:
        hub.start()


def document(node: Node, target: str, headers: dict[str, str] | None = None) -> Any:
    reply = node.ask(f"/hf/api/models/{target}", headers=headers)
    assert reply.status == 200, reply.body
    return json.loads(reply.body)


def test_one_file_is_enough_to_answer_other_reads_in_an_outage(hub: Hub, nodes: list[Node]) -> None:
    commit = hub.repository("org/known").push(FILES)
    assert nodes[0].ask("/hf/org/known/resolve/main/a%20b/c.txt").body == b"c"
    node = nodes[1]

    def paths(target: str) -> list[str]:
        return [entry["path"] for entry in document(node, f"org/known/tree/{target}")]

    with outage(hub, nodes):
        assert node.ask(f"/hf/org/known/resolve/{commit}/a%20b%2F%63.txt?download=true").body == b"c"
        assert paths("main") == ["a b", "config.json", "w.bin"]
        assert paths(f"{commit}/a%20b?recursive=False&expand=True") == ["a b/d", "a b/c.txt"]
        assert paths("main/a%20b%2Fd/?recursive=1") == ["a b/d/e.txt"]
        described = document(node, "org/known?blobs=True")
        assert (described["id"], described["sha"]) == ("org/known", commit)
        assert {one["rfilename"]: one["size"] for one in described["siblings"]} == {
            path: len(data) for path, data in FILES.items()
        }
        assert [one["targetCommit"] for one in document(node, "org/known/refs")["branches"]] == [commit]
        for body in (b"paths=w.bin&paths=none&expand=True", b'{"paths": ["w.bin", "none"]}'):
            with node.connect() as wire:
                reply = wire.ask("/hf/api/models/org/known/paths-info/main", method="POST", body=body)
            assert [entry["size"] for entry in json.loads(reply.body)] == [200_000]
        for target in ("org/known/resolve/main/none.json", "api/models/org/known/tree/main/none"):
            reply = node.ask(f"/hf/{target}")
            assert (reply.status, reply.headers["x-error-code"]) == (404, "EntryNotFound")
            assert reply.headers["x-repo-commit"] == commit
        assert node.ask("/hf/org/known/resolve/main/config.json").status == 502


def test_branch_of_a_preheated_commit_is_known(hub: Hub, nodes: list[Node], client: Callable[..., Client]) -> None:
    commit = hub.repository("org/pinned").push(FILES)
    assert (
        client(nodes[0])
        .run(forked_peerd(), "preheat", "--node", nodes[0].netloc, f"hf://org/pinned@{commit}")
        .returncode
        == 0
    )
    with outage(hub, nodes):
        assert nodes[1].ask("/hf/org/pinned/resolve/main/w.bin").body == FILES["w.bin"]
        assert document(nodes[1], "org/pinned?expand=tags")["tags"] == ["from the hub"]


@pytest.mark.parametrize("files", [FILES, {"README.md": FILES["w.bin"]}], ids=["with a listing", "without"])
def test_hashes_are_masked_only_without_access(hub: Hub, nodes: list[Node], files: dict[str, bytes]) -> None:
    name = f"org/masked{len(files)}"
    hub.repository(name, tokens=ACCEPTED).push(files)
    for headers in ({}, RIGHT, WRONG):
        (entry,) = (one for one in document(nodes[0], f"{name}/tree/main", headers) if "lfs" in one)
        assert ("*" in entry["lfs"]["oid"]) == (headers != RIGHT)


@pytest.mark.parametrize("kind", ["gated", "hidden", "private"])
def test_revoked_token_gets_nothing_in_an_outage(hub: Hub, nodes: list[Node], kind: str) -> None:
    repository = hub.repository(
        f"org/{kind}", tokens=ACCEPTED, hides_files=kind == "hidden", is_private=kind == "private"
    )
    commit = repository.push(FILES)
    by_branch, by_commit = (f"/hf/org/{kind}/resolve/{revision}/w.bin" for revision in ("main", commit))
    assert nodes[0].ask(by_branch, headers=RIGHT).body == FILES["w.bin"]
    assert {nodes[0].ask(by_commit, headers=headers).status for headers in ({}, WRONG)} <= {401, 403, 404}
    repository.tokens = frozenset()
    assert nodes[0].ask(by_commit, headers=RIGHT).status in (403, 404)
    with outage(hub, nodes):
        assert nodes[0].ask(by_branch, headers=RIGHT).status == 502


def test_repository_that_is_gated_later_gives_only_its_card_in_an_outage(hub: Hub, nodes: list[Node]) -> None:
    repository = hub.repository("org/later")
    files = f"/hf/org/later/resolve/{repository.push({**FILES, 'README.md': b'#'})}"
    assert [nodes[0].ask(f"{files}/{path}").status for path in ("config.json", "README.md")] == [200, 200]
    repository.tokens = ACCEPTED
    assert nodes[0].ask(f"{files}/w.bin").status == 401
    with outage(hub, nodes):
        for node in nodes:
            assert [node.ask(f"{files}/{path}").status for path in ("config.json", "README.md")] == [502, 200]


@contextmanager
def delaying(hub: Hub, part: str, seconds: float) -> Iterator[None]:
    """Requests whose target contains `part` wait for that long, or until the end of this block."""
    ended, before = threading.Event(), hub.before

    def wait(target: str, _token: str | None) -> None:
        ended.wait(seconds if part in target else 0)

    hub.before = wait
    try:
        yield
    finally:
        hub.before = before
        ended.set()


def test_response_of_another_node_is_served_while_the_hub_hangs(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/card").push({"README.md": b"# Only a card"})
    assert nodes[0].ask("/hf/org/card/resolve/main/README.md").status == 200
    wait_until_agreed(nodes)
    with delaying(hub, "org/card", 600):
        assert nodes[1].ask("/hf/org/card/resolve/main/README.md").body == b"# Only a card"


def test_file_does_not_wait_for_the_one_that_shows_access(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/quants").push({"q2.gguf": b"2", "q4.gguf": b"four"})
    with delaying(hub, "q2.gguf", 600):
        assert nodes[0].ask("/hf/org/quants/resolve/main/q4.gguf").body == b"four"


def test_page_of_a_slow_hub_is_not_derived(hub: Hub, nodes: list[Node]) -> None:
    commit = hub.repository("org/slow").push(FILES)
    assert nodes[0].ask("/hf/org/slow/resolve/main/config.json").status == 200
    with delaying(hub, f"revision/{commit}", SILENT_SECONDS + 1):
        assert document(nodes[0], f"org/slow/revision/{commit}")["tags"] == ["from the hub"]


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
    with running_hub() as hub, running_nodes(tmp_path, 3, *options(hub), "--tag-ttl=30s") as nodes:
        hub.page_files = 1000
        hub.repository("org/llama", tokens=ACCEPTED).push(files)

        def cost(endpoint: str, home: str, *, is_old: bool = False) -> int:
            """Requests to the hub itself, without its storage."""
            hub.requests.clear()
            client = Client(endpoint, tmp_path / home, "hf_right", is_old)
            assert contents(client.call("snapshot_download", repo_id="org/llama")) == files
            return sum(not target.startswith("/storage/") for _, target, _ in hub.requests)

        hub.offers_xet = False
        alone, first = cost(hub.url, "alone"), cost(f"http://{nodes[0].netloc}/hf", "first")
        wait_until_agreed(nodes)
        second = cost(f"http://{nodes[1].netloc}/hf", "second")
        third = cost(f"http://{nodes[2].netloc}/hf", "third", is_old=True)
    print(f"requests: a client alone {alone}, the first node {first}, the second {second}, the third (0.34) {third}")
    assert first < alone
    assert max(second, third) <= alone / 2
