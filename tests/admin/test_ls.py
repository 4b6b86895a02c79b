"""`peerd ls` and `peerd status --cluster` with real nodes."""

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from app.content.url_names import public_name
from app.demo.registry import serving
from tests.access.world import ALICE, TOKEN, World, running_world
from tests.admin.images import MIB, NAME, GatedRegistry, image, layer
from tests.support.blob_store import BlobStore
from tests.support.forked import forked_peerd
from tests.support.nodes import Node, running_alone, running_nodes
from tests.support.origin import Origin, file

pytestmark = pytest.mark.system


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    with running_world(request.node.name) as world:
        yield world


def peerd(node: Node, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    command = [forked_peerd(), *arguments, "--node", node.netloc]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=check)


def ls_cluster(node: Node, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Repeat `peerd ls --cluster` until all nodes have answered in time."""
    run = partial(peerd, node, "ls", "--cluster", *arguments, check=False)
    return node.program.wait_until(run, "listing all nodes", holds=lambda result: result.returncode == 0)


def items(node: Node) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(node.ask("/api/v1/items").body)["items"]
    return found


def names(node: Node) -> set[str]:
    """Without the commits of models."""
    return {one["name"].partition("@")[0] for one in items(node) if one["name"]}


def get(node: Node, target: str, authorization: str | None = None) -> None:
    assert node.ask(target, headers={"Authorization": authorization} if authorization else {}).status == 200, target


def pull(node: Node, world: World, repository: str, authorization: str | None = None) -> None:
    for path in ("manifests/v1", *world.images[repository].by_digest):
        get(node, f"/v2/{repository}/{path}?ns=reg.test", authorization)


def read_everything(node: Node, world: World) -> tuple[set[str], set[str]]:
    """Returns the public names, and those that only `--consent cluster` shows."""
    files = f"{world.origin.url}/files"
    pull(node, world, "open/app")
    pull(node, world, "alice/app", ALICE)
    get(node, f"/blobs/{files}/open")
    get(node, f"/blobs/{files}/mine", ALICE)
    get(node, f"/blobs/{files}/signed?sv=1&sig=right")
    get(node, "/hf/org/open/resolve/main/model.bin")
    get(node, "/hf/org/gated/resolve/main/model.bin", TOKEN)
    public = {"reg.test/open/app:v1", public_name(f"{files}/open"), "hf://org/open"}
    return public, {"reg.test/alice/app:v1", public_name(f"{files}/mine"), public_name(f"{files}/signed")}


def test_images_count_their_layers_and_follow_their_tags(tmp_path: Path) -> None:
    registry, base = GatedRegistry(), layer("base", 2 * MIB)
    old = image("old", [base, layer("old", MIB)], other_platform=[layer("other")])
    new = image("new", [base])
    with (
        serving(registry),
        running_alone(tmp_path, "--registry", f"{NAME}=http://127.0.0.1:{registry.port}", "--tag-ttl", "0s") as node,
    ):

        def rows() -> dict[str, tuple[int | None, int]]:
            return {one["name"] or one["id"]: (one["size_bytes"], one["held_bytes"]) for one in items(node)}

        registry.push("app", "1", old)
        size = sum(len(one.data) for one in (old.index, old.manifest, *old.blobs[:3]))
        get(node, f"/v2/app/manifests/1?ns={NAME}")
        assert rows() == {f"{NAME}/app:1": (None, len(old.index.data))}
        for path in (f"manifests/{old.manifest.digest}", *(f"blobs/{one.digest}" for one in old.blobs[:2])):
            get(node, f"/v2/app/{path}?ns={NAME}")
        node.program.wait_until(lambda: rows() == {f"{NAME}/app:1": (size, size - MIB)}, "lacking one layer")
        assert " 66 % " in peerd(node, "ls").stdout

        registry.push("app", "1", new)
        peerd(node, "preheat", f"{NAME}/app:1")
        new_size = sum(len(one.data) for one in (new.index, new.manifest, *new.blobs))
        assert rows() == {f"{NAME}/app:1": (new_size, new_size), f"{NAME}/app@{old.index.digest}": (size, size - MIB)}

        peerd(node, "purge", f"{NAME}/app:1")
        for manifest in (old.index, old.manifest):
            assert node.ask(f"/api/v1/contents/{manifest.digest}", method="DELETE").status == 200
        assert {(one["kind"], one["name"], one["id"]) for one in items(node)} == {
            ("blob", None, str(one.digest)) for one in old.blobs[:2]
        }


@pytest.mark.parametrize("consent", ["auto", "cluster", "upstream"])
def test_names_follow_consent_and_survive_a_restart(world: World, tmp_path: Path, consent: str) -> None:
    with running_alone(tmp_path, *world.options, "--consent", consent) as node:
        public, private = read_everything(node, world)
        shown = {"auto": public, "cluster": public | private, "upstream": set()}[consent]
        transfers = node.transfers()
        assert {one["name"].partition("@")[0] for one in transfers if one["name"]} == shown
        node.program.end()
        node.program.start_again()
        assert names(node) == shown
        assert sorted(one["kind"] for one in items(node) if one["kind"] != "model") == [
            *["file"] * (5 if consent == "upstream" else 4),
            *["image"] * 2,
        ]
    written = b"".join(path.read_bytes() for path in (tmp_path / "node-1").rglob("*.json"))
    assert {name for name in (*public, *private, "org/gated", "sig=") if name.encode() in written} == shown


def test_names_are_dropped_if_consent_changes(world: World, tmp_path: Path) -> None:
    with running_alone(tmp_path, *world.options, "--consent", "cluster") as node:
        pull(node, world, "alice/app", ALICE)
    with running_alone(tmp_path, *world.options) as node:
        assert [(one["kind"], one["name"]) for one in items(node)] == [("image", None)]
    assert b"alice" not in (tmp_path / "node-1/v2/labels.json").read_bytes()


def test_other_nodes_get_no_private_names(world: World, tmp_path: Path) -> None:
    auth = {"auths": {"reg.test": {"auth": ALICE.removeprefix("Basic ")}}}
    (tmp_path / "auth.json").write_text(json.dumps(auth))
    each = [[], ["--registry-auth", str(tmp_path / "auth.json")], ["--consent", "cluster"]]
    with running_nodes(tmp_path, 3, *world.options, each=each) as (plain, trusted, lenient):
        pull(trusted, world, "alice/app")
        pull(trusted, world, "open/app")
        get(lenient, f"/blobs/{world.origin.url}/files/mine", ALICE)
        assert names(trusted) == {"reg.test/alice/app:v1", "reg.test/open/app:v1"}
        assert names(lenient) == {public_name(f"{world.origin.url}/files/mine")}
        listed = json.loads(ls_cluster(plain, "--json").stdout)["items"]
        assert [one["name"] for one in listed if one["name"]] == ["reg.test/open/app:v1"]
        assert len(listed) == 3


def test_cluster(world: World, tmp_path: Path) -> None:
    url = world.origin.at("/[red]a.bin", file(b"x" * 2048, ETag='"1"'))
    with running_nodes(tmp_path, 3, *world.options) as nodes:
        for node in nodes[1:]:
            pull(node, world, "open/app")
        get(nodes[1], f"/blobs/{url}")
        peerd(nodes[1], "preheat", "--nodes", "1", "hf://org/open")
        assert public_name(url) in peerd(nodes[1], "ls").stdout
        assert "[red]" not in peerd(nodes[1], "status").stdout

        listed = json.loads(ls_cluster(nodes[0], "--json").stdout)
        assert (listed["nodes"], listed["missing"]) == (3, [])
        assert sorted(one["kind"] for one in listed["items"]) == ["file", "image", "model"]
        rows = {one["kind"]: (one["name"], one["complete_nodes"]) for one in listed["items"]}
        assert (rows["image"], rows["file"]) == (("reg.test/open/app:v1", 2), (public_name(url), 1))
        assert [one["size_bytes"] for one in listed["items"] if one["kind"] == "model"] == [120_500]
        assert "1 of 3 are shown" in ls_cluster(nodes[0], "--limit", "1").stderr

        nodes[2].program.send(signal.SIGSTOP)
        try:
            result = nodes[0].program.wait_until(
                lambda: peerd(nodes[0], "ls", "--cluster", check=False),
                "missing only the stopped node",
                holds=lambda result: "did not answer: node-3." in result.stderr,
            )
        finally:
            nodes[2].program.send(signal.SIGCONT)
        assert result.returncode == 1
        assert "reg.test/open/app:v1" in result.stdout


def test_search_finds_names_and_layers_but_no_hidden_path(origin: Origin, tmp_path: Path) -> None:
    registry = GatedRegistry()
    built = registry.publish("oldest", layer("oldest", 1))
    registry.publish("newer")
    with (
        serving(registry),
        running_nodes(tmp_path, 2, "--registry", f"{NAME}=http://127.0.0.1:{registry.port}") as (asking, full),
    ):
        get(full, f"/v2/oldest/manifests/1?ns={NAME}")
        get(full, f"/v2/oldest/manifests/{built.manifest.digest}?ns={NAME}")
        get(full, f"/v2/newer/manifests/1?ns={NAME}")
        get(full, "/blobs/" + origin.at("/folder-with-token/a.bin", file(b"x", ETag='"1"')))

        def found(node: Node, query: str) -> list[str]:
            return [one["name"] for one in json.loads(node.ask(f"/api/v1/items?limit=1&{query}").body)["items"]]

        for query in (f"image={NAME}/oldest", "search=OLDEST", f"search={str(built.blobs[1].digest)[:19]}"):
            assert found(full, query) == found(asking, f"{query}&all_nodes=true") == [f"{NAME}/oldest:1"]
        assert found(full, "search=with-token") == found(asking, "search=with-token&all_nodes=true") == []


def test_node_that_starts_after_a_failure_reports_it_too(tmp_path: Path) -> None:
    with running_nodes(tmp_path, 3) as (witness, late, dead):
        late.program.end()
        dead.program.end(signal.SIGKILL)
        witness.program.wait_until(lambda: witness.members()[dead.name]["state"] == "failed", "seeing the failure")
        late.program.start_again()
        expected = [{"why": "it has failed, without a shutdown", "nodes": [dead.name]}]
        for node in (witness, late):
            node.program.wait_until(
                partial(node.ask, "/api/v1/findings"),
                "reporting the failed node",
                holds=lambda reply: json.loads(reply.body)["unknown"] == expected,
            )


def test_unusual_content_is_listed_clearly(world: World, tmp_path: Path) -> None:
    config = {"mediaType": "application/octet-stream", "digest": f"sha256:{'0' * 64}", "size": 10**400}
    media_type = "application/vnd.oci.image.manifest.v1+json"
    manifest = json.dumps({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": []}).encode()
    world.origin.at("/v2/huge/manifests/1", file(manifest, Content_Type=media_type))
    options = "--registry", f"plain.test={world.origin.url}", "--tag-ttl", "0s"
    with running_alone(tmp_path, *world.options, *options) as node:
        get(node, "/v2/huge/manifests/1?ns=plain.test")
        get(node, "/blobs/" + world.origin.at("/session;id=secret", file(b"x", ETag='"0"')))
        get(node, "/blobs/" + world.origin.at("/changing", file(b"1", ETag='"1"')))
        changed = "/blobs/" + world.origin.at("/changing", file(b"2", ETag='"2"'))
        node.program.wait_until(lambda: node.ask(changed).body == b"2", "serving the new version")
        output = peerd(node, "ls").stdout
    assert re.search(r"plain\.test/huge:1 +\? ", output)
    assert "secret" not in output
    assert len(set(re.findall(r"/…\w{8} \((\w+)\)", output))) == 2


def test_savings_are_those_of_all_nodes_that_answer(blob_store: BlobStore, tmp_path: Path) -> None:
    url, _ = blob_store.publish("saved", MIB)
    with running_nodes(tmp_path, 2) as (first, second):
        assert json.loads(peerd(first, "status", "--cluster", "--json").stdout)["saved_share"] is None
        for _ in range(4):
            get(second, f"/blobs/{url}")
        expected = [
            "to clients     4.0 MiB",
            "from upstream  1.0 MiB",
            "saved          75.0 %",
            "bypassed       0 B",
            "",
            "ok       findings: none on 2 nodes",
        ]
        status = first.program.wait_until(
            partial(peerd, first, "status", "--cluster"),
            "reporting both nodes",
            holds=lambda result: result.stdout.splitlines()[1:] == expected,
        )
        assert re.match(r"nodes +2, since \d{4}-\d\d-\d\d \d\d:\d\d UTC", status.stdout)


def test_totals_survive_a_restart_and_a_kill_but_counters_start_again(blob_store: BlobStore, tmp_path: Path) -> None:
    url, _ = blob_store.publish("totals", MIB)
    with running_alone(tmp_path) as node:

        def savings() -> dict[str, Any]:
            found: dict[str, Any] = json.loads(node.ask("/api/v1/savings").body)
            return found

        since = savings()["totals"]["nodes"][0]["since"]
        get(node, f"/blobs/{url}")
        node.program.end()
        node.program.start_again()
        assert savings()["delivered_bytes"] == node.metric("peerd_delivered_bytes_total") == 0
        get(node, f"/blobs/{url}")
        saved = tmp_path / "node-1/v2/totals.json"
        node.program.wait_until(lambda: f'"delivered": {2 * MIB}' in saved.read_text(), "saving the totals")
        node.program.send(signal.SIGKILL)
        node.program.end()
        node.program.start_again()
        (totals,) = savings()["totals"]["nodes"]
        assert (totals["since"], totals["delivered_bytes"], totals["upstream_bytes"]) == (since, 2 * MIB, MIB)


def test_states_of_an_image_that_is_found_by_a_part_of_its_name(world: World, tmp_path: Path) -> None:
    with running_nodes(tmp_path, 2, *world.options, "--consent", "cluster") as (first, second):
        pull(first, world, "open/app")
        pull(first, world, "alice/app", ALICE)
        get(second, "/v2/open/app/manifests/v1?ns=reg.test")
        found = ls_cluster(second, "open")
        assert "Showing reg.test/open/app." in found.stderr
        assert "1 of 2, and 1 in part" in found.stdout
        assert re.findall(r"app:v1 +(\D+?) +1 +(node-\d)", found.stdout) == [
            ("in peerd's cache", "node-1"),
            ("only the manifest", "node-2"),
        ]
        for typed, names in (("app", "reg.test/alice/app, reg.test/open/app"), ("reg.test/open", "reg.test/open/app")):
            found = ls_cluster(second, typed)
            assert found.stdout == "No images, files or models.\n"
            assert f"Type one of these names: {names}." in found.stderr
