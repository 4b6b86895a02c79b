"""What nodes answer while the hub is down, hangs or is slow."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from app.access.outages import SILENT_SECONDS
from app.routes.responses.fast_path import PLAN_SECONDS
from tests.hub.conftest import options
from tests.hub.repositories import ACCEPTED, ALWAYS_ASKING, FILES, RIGHT, WRONG, document
from tests.support.forked import forked_peerd
from tests.support.hub import Hub, running_hub
from tests.support.hub_client import Client
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed
from tests.support.side_by_side import side_by_side

pytestmark = pytest.mark.system


@contextmanager
def hub_and_nodes(folder: Path, *more: str) -> Iterator[tuple[Hub, list[Node]]]:
    with running_hub() as hub, running_nodes(folder, 2, *options(hub), *ALWAYS_ASKING, *more) as nodes:
        yield hub, nodes


@contextmanager
def outage(hub: Hub, nodes: list[Node]) -> Iterator[None]:
    wait_until_agreed(nodes)
    time.sleep(PLAN_SECONDS)  # Until then, a node repeats its responses without a new decision.
    hub.stop()
    try:
        yield
    finally:
        hub.start()


@side_by_side
def test_one_file_is_enough_to_answer_other_reads_in_an_outage(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path, *PATIENT) as (hub, nodes):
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


@side_by_side
def test_branch_of_a_preheated_commit_is_known(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path) as (hub, nodes):
        commit = hub.repository("org/pinned").push(FILES)
        operator = Client(f"http://{nodes[0].netloc}/hf", tmp_path / "operator")
        preheat = operator.run(forked_peerd(), "preheat", "--node", nodes[0].netloc, f"hf://org/pinned@{commit}")
        assert preheat.returncode == 0, preheat.stderr
        with outage(hub, nodes):
            assert nodes[1].ask("/hf/org/pinned/resolve/main/w.bin").body == FILES["w.bin"]
            assert document(nodes[1], "org/pinned?expand=tags")["tags"] == ["from the hub"]


@side_by_side
@pytest.mark.parametrize("kind", ["gated", "hidden", "private"])
def test_revoked_token_gets_nothing_in_an_outage(tmp_path: Path, kind: str) -> None:
    with hub_and_nodes(tmp_path) as (hub, nodes):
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


@side_by_side
def test_repository_that_is_gated_later_gives_only_its_card_in_an_outage(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path, *PATIENT) as (hub, nodes):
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


@side_by_side
def test_response_of_another_node_is_served_while_the_hub_hangs(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path, *PATIENT) as (hub, nodes):
        hub.repository("org/card").push({"README.md": b"# Only a card"})
        assert nodes[0].ask("/hf/org/card/resolve/main/README.md").status == 200
        wait_until_agreed(nodes)
        with delaying(hub, "org/card", 600):
            assert nodes[1].ask("/hf/org/card/resolve/main/README.md").body == b"# Only a card"


@side_by_side
def test_file_does_not_wait_for_the_one_that_shows_access(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path) as (hub, nodes):
        hub.repository("org/quants").push({"q2.gguf": b"2", "q4.gguf": b"four"})
        with delaying(hub, "q2.gguf", 600):
            assert nodes[0].ask("/hf/org/quants/resolve/main/q4.gguf").body == b"four"


@side_by_side
def test_page_of_a_slow_hub_is_not_derived(tmp_path: Path) -> None:
    with hub_and_nodes(tmp_path) as (hub, nodes):
        commit = hub.repository("org/slow").push(FILES)
        assert nodes[0].ask("/hf/org/slow/resolve/main/config.json").status == 200
        with delaying(hub, f"revision/{commit}", SILENT_SECONDS + 1):
            assert document(nodes[0], f"org/slow/revision/{commit}")["tags"] == ["from the hub"]


@side_by_side
@pytest.mark.parametrize(("method", "seconds"), [("HEAD", 32), ("GET", 38)])
def test_mirror_that_fetches_a_file_before_it_answers(tmp_path: Path, method: str, seconds: float) -> None:
    """Longer than the 30 s of a short request, and the 35 s of all attempts for a chunk."""
    weights = FILES["w.bin"]
    with running_hub() as mirror, running_alone(tmp_path, *options(mirror)) as node:
        mirror.is_mirror, mirror.fetch_seconds = True, {method: seconds}
        mirror.repository("org/slow").push({"w.bin": weights} | ({"config.json": b""} if method == "GET" else {}))
        url = f"http://{node.netloc}/hf/org/slow/resolve/main/w.bin"
        assert httpx.get(url, timeout=120, trust_env=False).content == weights
