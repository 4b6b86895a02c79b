"""A token in the path of a URL reaches no list, log or file. Only a client with the node's key sees the path."""

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from app.api_client import api
from app.content.url_names import public_name
from tests.admin.conftest import client, wait_until_ended
from tests.keep.lists import QUICK, wait, write_list
from tests.support.certificates import certify
from tests.support.nodes import Node, running_alone, running_nodes
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import response

pytestmark = pytest.mark.system

TOKEN = "made-up-6f1c0a9e"
LISTS = ("items", "items?all_nodes=true", "contents", "transfers", "images", "goals", "status", "findings")


@pytest.fixture
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


def names_in_cluster(node: Node, key: bytes | None) -> set[str | None]:
    """Repeats the request until all nodes have answered in time."""
    listed = node.program.wait_until(
        lambda: api.items(client(node), all_nodes=True, limit=10, key=key),
        "listing all nodes",
        holds=lambda listed: not listed.missing,
    )
    return {one.name for one in listed.items}


def test_only_a_client_with_the_key_sees_the_path(origin: Origin, tmp_path: Path) -> None:
    def serve(name: str) -> str:
        return origin.at(f"/t/{TOKEN}/{name}-{TOKEN}", file(name.encode(), ETag=f'"{name}"'))

    read, kept = serve("read"), serve("kept")
    failing = [origin.at(f"/t/{TOKEN}/{status}", always(response(status))) for status in (400, 403, 404)]
    failing.append(origin.at(f"/t/{TOKEN}/loop", always(response(302, Location=f"/t/{TOKEN}/loop"))))
    trust = list(certify(tmp_path / "certs", {"node-1": "127.0.0.1", "node-2": "127.0.0.2"}).values())
    options = (*write_list(tmp_path / "peerd.yaml", [kept, failing[1]]), *QUICK, "--log-level", "debug")
    (tmp_path / "nodes").mkdir()
    with running_nodes(tmp_path / "nodes", 2, *options, trust=trust) as nodes:
        first, second = nodes
        wait(first, kept)
        assert first.ask(f"/blobs/{read}").body == first.ask(f"/blobs/{quote(read, safe='')}").body == b"read"
        assert all(first.ask(f"/blobs/{url}").status >= 400 for url in failing)
        preheat = wait_until_ended(first, api.start_preheat(client(first), failing, "all"))

        shown = [node.ask(f"/api/v1/{one}").body.decode() for node in nodes for one in LISTS]
        key = (tmp_path / "certs/node-2.key").read_bytes()
        assert names_in_cluster(second, key) == {read, kept}
        assert api.goals(client(second), key=key).goals[0].name == kept
        assert names_in_cluster(second, None) == {public_name(read), public_name(kept)}

        shown += [preheat.model_dump_json(), api.purge(client(first), read, all_nodes=False).model_dump_json()]
    assert [text for text in shown if TOKEN in text] == []
    stored = [path for path in (tmp_path / "nodes").rglob("*") if path.is_file()]
    assert {".log", ".json"} <= {path.suffix for path in stored}
    assert [path for path in stored if TOKEN.encode() in path.read_bytes()] == []


@pytest.mark.parametrize(
    "reply",
    [response(501), response(404), response(200, b"no JSON"), response(200, b"x", Content_Encoding="br")],
    ids=["server error", "missing", "not a hub", "unknown encoding"],
)
def test_errors_of_a_hub_hide_the_token_in_its_url(origin: Origin, tmp_path: Path, reply: bytes) -> None:
    targets = ("org/model/resolve/main/config.json", "api/models/org/model/revision/main", "api/whoami-v2")
    for target in targets:
        origin.at(f"/t/{TOKEN}/{target}", always(reply))
    with running_alone(tmp_path, "--hub", f"hf={origin.url}/t/{TOKEN}", "--log-level", "debug") as node:
        replies = [node.ask(f"/hf/{target}") for target in targets]
        assert replies[0].status >= 400
        preheat = wait_until_ended(node, api.start_preheat(client(node), ["hf://org/model"], "all"))
        shown = [f"{one.headers} {one.body!r}" for one in replies]
        shown += [preheat.model_dump_json(), *(node.ask(f"/api/v1/{one}").body.decode() for one in LISTS)]
    shown += [path.read_text(errors="replace") for path in tmp_path.rglob("*") if path.is_file()]
    assert [line for text in shown for line in text.splitlines() if TOKEN in line] == []


@pytest.mark.parametrize("reply", [response(501), response(401), response(200, b"x")], ids=["501", "401", "200"])
def test_errors_of_a_registry_hide_the_token_in_its_url(origin: Origin, tmp_path: Path, reply: bytes) -> None:
    targets = ("app/manifests/1", f"app/blobs/sha256:{'a' * 64}", "app/tags/list")
    for target in targets:
        origin.at(f"/t/{TOKEN}/v2/{target}", always(reply))
    with running_alone(tmp_path, "--registry", f"origin.test={origin.url}/t/{TOKEN}", "--log-level", "debug") as node:
        replies = [
            node.ask(f"/v2/{target}?ns=origin.test", headers={"User-Agent": "containerd/2"}) for target in targets
        ]
        shown = [f"{one.headers} {one.body!r}" for one in replies]
        shown += [node.ask(f"/api/v1/{one}").body.decode() for one in LISTS]
    assert origin.asked_for(f"/t/{TOKEN}/v2/{targets[0]}")
    shown += [path.read_text(errors="replace") for path in tmp_path.rglob("*") if path.is_file()]
    assert [line for text in shown for line in text.splitlines() if TOKEN in line] == []
