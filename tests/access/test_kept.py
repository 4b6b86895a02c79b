"""A keeper that runs alone, in a maintenance of its upstreams. `test_replication.py` has the cluster's part."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest

from app.access.checks.authorizer import ANONYMOUS_SECONDS
from app.access.records.fact_files import FactFiles
from app.access.rules.decision import Denied
from app.access.rules.facts import Verdict
from app.cache.layout import read_whole
from app.keep.formats import KEPT_JSON
from app.routes.responses import fast_path
from tests.access.in_process import LocalNode, local_node
from tests.access.pods import Pod, pod_options
from tests.access.world import ALICE, TOKEN, WRONG_TOKEN, World
from tests.cache.unopened import unopened_cache
from tests.support import made
from tests.support.origin import always, file
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

PAGE = response(200, b"<html>Back soon</html>", Content_Type="text/html")
POD = "Bearer hf_of_pod"
WEIGHTS = "/hf/org/gated/resolve/main/model.bin"


@pytest.fixture(autouse=True)
def no_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "PLAN_SECONDS", 0.0)


def node_that_keeps(tmp_path: Path, world: World, *entries: str) -> AbstractContextManager[LocalNode]:
    """It has credentials of its own for the registry and the hub. The hub accepts POD too."""
    token = TOKEN.removeprefix("Bearer ")
    world.hub.repositories["org/gated"].tokens = frozenset({token, POD.removeprefix("Bearer ")})
    logins = {
        "reg.test": {"auth": ALICE.removeprefix("Basic ")},
        world.hub.url.removeprefix("http://"): {"username": "any", "password": token},
    }
    (auth := tmp_path / "auth.json").write_text(json.dumps({"auths": logins}))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": entries}))
    options = ("--registry-auth", str(auth), "--keep-file", str(keep), "--keep-interval", "1s")
    return local_node(tmp_path, *world.options, *options, "--tag-ttl", "0", "--consent-ttl", "0")


@pytest.fixture
def keeper(tmp_path: Path, world: World) -> Iterator[LocalNode]:
    with node_that_keeps(tmp_path, world, "reg.test/alice/app:v1", "hf://org/gated") as node:
        wait_until(lambda: len(ready_versions(node)) == 2, "keeping both entries")
        yield node


def goals_of(node: LocalNode) -> list[dict[str, Any]]:
    return json.loads(node.ask("/api/v1/goals").body)["goals"]


def ready_versions(node: LocalNode) -> list[str]:
    return [one["version"] for one in goals_of(node) if one["ready_nodes"]]


def test_maintenance_page_is_an_outage_for_a_kept_image(keeper: LocalNode, world: World) -> None:
    image = world.images["alice/app"]
    parts = {"manifests/v1": image.manifest, **image.by_digest}
    for path in parts:
        world.origin.at(f"/v2/alice/app/{path}", always(PAGE))
    first_entry = {"Cache-Control": "max-stale=0"}  # containerd would take the registry's page for the manifest.
    assert {path: keeper.ask(f"/v2/alice/app/{path}?ns=reg.test", headers=first_entry).body for path in parts} == parts


def test_public_image_is_for_everybody_although_an_anonymous_request_got_no_answer(
    tmp_path: Path, world: World
) -> None:
    layer = world.images["open/app"].layer
    path = f"/v2/open/app/blobs/{made.digest_of(layer)}"

    async def is_silent_once(asked: Asked, wire: Wire) -> None:
        if len(world.origin.asked_for(path)) == 1:
            await asyncio.sleep(ANONYMOUS_SECONDS + 0.2)
        await file(layer)(asked, wire)

    def client_groups(node: LocalNode) -> list[str]:
        return [one["ready_for"] for one in goals_of(node)]

    world.origin.at(path, is_silent_once)
    (auth := tmp_path / "auth.json").write_text(json.dumps({"auths": {"reg.test": {"auth": ALICE.split()[1]}}}))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": ["reg.test/open/app:v1"]}))
    options = ("--registry-auth", str(auth), "--keep-file", str(keep), "--keep-interval", "1s")
    with local_node(tmp_path, *world.options, *options) as node:
        wait_until(lambda: ready_versions(node), "keeping the image")
        assert client_groups(node) == ["everybody"]


def test_token_loads_a_later_commit_during_a_maintenance(keeper: LocalNode, world: World) -> None:
    weights = world.models["gated"]
    assert keeper.ask(WEIGHTS, headers={"Authorization": POD}).body == weights
    card = made.content("card", 100)
    commit = world.hub.repositories["org/gated"].push({"model.bin": weights, "README.md": card})
    wait_until(lambda: commit in ready_versions(keeper), "keeping the new commit")
    world.hub.failing = 200
    replies = [keeper.ask(WEIGHTS, headers={"Authorization": one}) for one in (POD, WRONG_TOKEN)]
    assert [one.body == weights for one in replies] == [True, False]
    assert replies[0].headers["x-repo-commit"] == commit
    # Clients request all further files by the commit.
    assert keeper.ask(f"/hf/org/gated/resolve/{commit}/README.md", headers={"Authorization": POD}).body == card


@pytest.mark.parametrize(("token", "is_served"), [(TOKEN, True), (POD, False)], ids=["its own token", "a pod's token"])
def test_node_without_a_copy_takes_only_its_own_page_for_an_outage(
    tmp_path: Path, world: World, token: str, is_served: bool
) -> None:
    """The page may be a request to log in. Only a keeper can vouch that it is not."""
    weights = world.models["gated"]
    with node_that_keeps(tmp_path, world, "hf://org/gated@missing") as node:
        wait_until(lambda: [one for one in goals_of(node) if one["wanted_nodes"]], "this node is chosen")
        assert node.ask(WEIGHTS, headers={"Authorization": token}).body == weights
        world.hub.failing = 200
        assert (node.ask(WEIGHTS, headers={"Authorization": token}).body == weights) is is_served


def test_keeper_of_a_replaced_version_still_vouches_for_a_page(keeper: LocalNode, world: World, tmp_path: Path) -> None:
    weights = world.models["gated"]
    assert keeper.ask(WEIGHTS, headers={"Authorization": POD}).body == weights
    world.hub.failing = 200
    (tmp_path / "keep.json").write_text(json.dumps({"keep": ["hf://org/gated@next"]}))
    wait_until(lambda: [one for one in goals_of(keeper) if not one["ready_nodes"]], "the edit")
    assert keeper.ask(WEIGHTS, headers={"Authorization": POD}).body == weights


def test_renewed_token_of_the_node_loads_a_kept_model_in_an_outage(
    keeper: LocalNode, world: World, tmp_path: Path
) -> None:
    def accepted() -> int:
        facts = FactFiles(unopened_cache(keeper.settings.cache_dir)).read()
        return len({one.principal for _, one in facts if isinstance(one, Verdict) and one.is_grant})

    before = accepted()
    auth = tmp_path / "auth.json"
    auth.write_text(auth.read_text().replace(TOKEN.removeprefix("Bearer "), POD.removeprefix("Bearer ")))
    wait_until(lambda: accepted() > before, "a check with the new token")
    world.cause("500")
    assert keeper.ask(WEIGHTS, headers={"Authorization": POD}).body == world.models["gated"]


def test_row_says_if_pods_do_not_get_a_kept_file(tmp_path: Path, world: World) -> None:
    elsewhere = world.own.at("/data", file(b"data", ETag='"1"'))
    url = world.origin.at("/moved", always(response(302, Location=elsewhere)))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [url]}))
    pod = Pod("127.0.0.1", free_port())
    options = (*world.options, *pod_options(world, pod), "--keep-file", str(keep), "--tag-ttl", "0")
    with local_node(tmp_path, *options) as node:
        wait_until(lambda: ready_versions(node), "keeping the file")
        assert "not on the pod listener" in goals_of(node)[0]["remarks"][0]["why"]
        world.origin.at("/moved", always(response(500)))
        assert node.ask(f"/blobs/{url}").body == b"data"
        assert Denied.UNKNOWN in pod.ask(f"/blobs/{url}").body.decode()


def test_kept_names_have_the_date_of_their_resolution(tmp_path: Path, world: World) -> None:
    """Without a date, any other version would count as newer."""
    url = world.origin.at("/dated", file(b"data", ETag='"1"'))
    with node_that_keeps(tmp_path, world, url, "hf://org/gated") as node:
        wait_until(lambda: len(ready_versions(node)) == 2, "keeping both entries")
    kept_copies = KEPT_JSON.validate_json(read_whole(next(tmp_path.rglob("kept.json")))).values()
    assert [min(one.seen_at for one in held.resolutions.values()) > 0 for held in kept_copies] == [True, True]
