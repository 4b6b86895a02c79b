"""The default rule on one node: outages, restarts, old caches and own credentials."""

import asyncio
import json
import shutil
import time
from pathlib import Path

import pytest

from app.access.outages import SUSPICION_SECONDS
from tests.access.in_process import local_node
from tests.access.pulls import NOW, WEIGHTS, gets, image, private_content
from tests.access.world import ALICE, BOB, TOKEN, WRONG, WRONG_TOKEN, World
from tests.support import made
from tests.support.oci import MANIFEST
from tests.support.origin import always, file
from tests.upstream.conversation import Asked, Wire, response

LATER_SECONDS = 0.1
"""A pause that gives the next verdict a later date, because a denial wins a tie."""


def test_revoked_credential_stays_refused_in_an_outage(world: World, tmp_path: Path) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.revoked |= {ALICE, "right"}
        for trouble in (None, "500", "429"):
            world.cause(trouble)
            if trouble == "429":
                node.restart()
            assert [gets(node, *request) for request in private] == [None] * len(private)


def test_denial_after_a_restart_ends_the_stored_grant(world: World, tmp_path: Path) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.revoked |= {ALICE, "right"}
        for trouble in (None, "500"):
            node.restart()
            world.cause(trouble)
            assert [request for request in private if gets(node, *request) is not None] == []


@pytest.mark.parametrize(
    "answer",
    [response(400), response(412), response(200, b"<html>log in</html>", Content_Type="text/html")],
    ids=["400", "412", "login page"],
)
def test_any_other_answer_to_a_credential_ends_its_grant(world: World, tmp_path: Path, answer: bytes) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.refusal = answer
        world.revoked |= {ALICE, "right"}
        assert not [request for request, data in private.items() if gets(node, *request) == data]


def test_refused_credential_gets_the_denial_not_the_page_for_anonymous_clients(world: World, tmp_path: Path) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await (always(response(401)) if asked.authorization else file(b"<html>log in</html>"))(asked, wire)

    world.origin.at("/files/report", script)
    with local_node(tmp_path, *world.options) as node:
        assert node.ask(f"/blobs/{world.origin.url}/files/report", headers={"Authorization": WRONG}).status == 401


@pytest.mark.parametrize(
    "headers",
    [{"Content_Type": "text/html", "ETag": '"2"'}, {"Content_Type": "application/json", "ETag": '"2"'}, {}],
    ids=["a page", "a document", "without a version"],
)
def test_response_after_a_denial_proves_only_itself(world: World, tmp_path: Path, headers: dict[str, str]) -> None:
    """It may be a static maintenance notice, which must not give the real file to the revoked credential."""
    target, notice = f"/blobs/{world.origin.url}/files/report", b"Maintenance"
    with local_node(tmp_path, *world.options, *NOW) as node:
        for script, expected in (
            (file(b"report", ETag='"1"'), b"report"),
            (always(response(401)), None),
            (file(notice, **headers), notice),
            (always(response(500)), notice if headers else None),
        ):
            world.origin.at("/files/report", script)
            assert gets(node, target, ALICE) == expected
            time.sleep(LATER_SECONDS)


@pytest.mark.parametrize("name", ["config.json", "index.html"])
def test_file_after_a_denial_opens_no_other_of_its_model(world: World, tmp_path: Path, name: str) -> None:
    repository, weights = world.hub.repositories["org/gated"], world.models["gated"]
    repository.push({"model.bin": weights, name: b"{}"})
    world.hub.has_lists, tokens, other = False, repository.tokens, f"/hf/org/gated/resolve/main/{name}"
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert gets(node, WEIGHTS.format("gated"), TOKEN) == weights
        repository.tokens = frozenset()
        assert gets(node, other, TOKEN) is None
        time.sleep(LATER_SECONDS)
        repository.tokens = tokens
        assert gets(node, other, TOKEN) == b"{}"
        world.cause("500")
        assert gets(node, WEIGHTS.format("gated"), TOKEN) is None


def test_signed_file_from_consent_cluster_does_not_become_public(world: World, tmp_path: Path) -> None:
    target = f"/blobs/{world.origin.url}/files/signed?sv=1&sig="
    with local_node(tmp_path, *world.options, *NOW, "--consent", "cluster") as node:
        assert gets(node, f"{target}right") == world.files["signed"]
        world.cause("500")
        assert gets(node, f"{target}other") == world.files["signed"]
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert gets(node, f"{target}forged") is None


def test_registry_that_redirects_gets_the_credential_of_the_node(world: World, tmp_path: Path) -> None:
    (tmp_path / "auth.json").write_text(json.dumps({"auths": {world.origin.netloc: {"auth": ALICE.split()[1]}}}))
    private = {target.replace("reg.test", "van.test"): data for target, data in image(world, "alice/app").items()}
    for path in (target.partition("?")[0] for target in private):
        world.own.at(path, always(response(307, Location=f"{world.origin.url}{path}")))
    options = ("--registry", f"van.test={world.own.url}", "--registry-auth", str(tmp_path / "auth.json"))
    with local_node(tmp_path, *world.options, *options) as node:
        assert {target: gets(node, target) for target in private} == private


def test_cache_that_has_lost_its_records_is_closed(world: World, tmp_path: Path) -> None:
    files = f"/blobs/{world.origin.url}/files"
    public = {WEIGHTS.format("open"): world.models["open"]}
    closed = [*image(world, "alice/app"), *image(world, "open/app"), f"{files}/signed?sv=1&sig=right", f"{files}/open"]
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert all(gets(node, target, ALICE if "alice" in target else None) for target in (*public, *closed))
        node.stop()
        shutil.rmtree(tmp_path / "node/v2/facts")
        (tmp_path / "node/v2/labels.json").unlink()
        world.cause("500")
        node.start()
        node.restart()
        assert {target: gets(node, target) for target in public} == public
        assert [one for one in closed if one not in public and gets(node, one.replace("right", "forged"))] == []


def test_refused_tag_ends_all_consent_in_its_repository_until_the_next(world: World, tmp_path: Path) -> None:
    private, tag = image(world, "alice/app"), "/v2/alice/app/manifests/v1?ns=reg.test"
    with local_node(tmp_path, *world.options, "--tag-ttl", "0s") as node:
        assert {target: gets(node, target, ALICE) for target in private} == private
        time.sleep(1.1)  # Responses are repeated for a second without the gate.
        world.revoked.add(ALICE)
        assert gets(node, tag, ALICE) is None
        world.cause("500")
        for _ in ("from memory", "after a restart"):
            assert not any(gets(node, target, ALICE) for target in private)
            node.restart()
        world.revoked.clear()
        world.cause(None)
        assert gets(node, tag, ALICE)
        world.cause("500")
        assert {target: gets(node, target, ALICE) for target in private} == private


@pytest.mark.parametrize(("status", "is_served"), [(401, False), (403, False), (412, False), (404, True)])
def test_blocked_digest_is_not_served_by_its_tag(world: World, tmp_path: Path, status: int, is_served: bool) -> None:
    manifest, path = world.images["alice/app"].manifest, "/v2/alice/app/manifests/"
    world.origin.at(f"{path}{made.digest_of(manifest)}", always(response(status)))
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert gets(node, f"{path}v1?ns=reg.test", ALICE) == (manifest if is_served else None)


@pytest.mark.parametrize("status", [429, 503])
def test_denial_of_a_tag_counts_although_the_anonymous_request_after_it_fails(
    world: World, tmp_path: Path, status: int
) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(401 if asked.authorization == ALICE else status))

    private = image(world, "alice/app")
    with local_node(tmp_path, *world.options, *NOW) as node:
        assert {target: gets(node, target, ALICE) for target in private} == private
        world.origin.at("/v2/alice/app/manifests/v2", script)
        assert gets(node, "/v2/alice/app/manifests/v2?ns=reg.test", ALICE) is None
        world.cause("500")
        node.restart()
        assert not any(gets(node, target, ALICE) for target in private)


@pytest.mark.system
@pytest.mark.parametrize("consent", ["auto", "cluster"])
def test_slow_or_limited_login_is_no_outage(world: World, tmp_path: Path, consent: str) -> None:
    manifest, path = world.images["alice/app"].manifest, "/v2/locked/manifests/"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == ALICE:
            await file(manifest, Content_Type=MANIFEST)(asked, wire)
        elif asked.authorization == WRONG:
            await asyncio.sleep(SUSPICION_SECONDS + 0.3)
            await wire.send(response(401))
        else:
            await wire.send(response({None: 401, BOB: 429}.get(asked.authorization, 500), Retry_After="900"))

    for reference in ("v1", made.digest_of(manifest)):
        world.origin.at(f"{path}{reference}", script)
    target = f"{path}v1?ns=reg.test"
    with local_node(tmp_path, *world.options, *NOW, "--consent", consent) as node:
        assert gets(node, target, ALICE) == manifest
        for authorization in (WRONG, BOB, "Bearer breaks-the-server", None):
            for headers in ({}, {"Cache-Control": "max-stale"}):
                assert gets(node, target, authorization, **headers) is None


def test_model_that_is_gated_later_needs_a_token_and_its_description_changes(world: World, tmp_path: Path) -> None:
    repository = world.hub.repositories["org/open"]
    commit = repository.push({"README.md": b"#", "model.bin": world.models["open"]})
    weights = [WEIGHTS.format("open"), WEIGHTS.format("open").replace("main", commit)]
    with local_node(tmp_path, *world.options, "--tag-ttl", "1h", "--consent-ttl", "0s") as node:
        assert [gets(node, target) for target in weights] == [world.models["open"]] * 2
        repository.tokens = frozenset({TOKEN.split()[1]})
        for trouble in (None, "500"):
            world.cause(trouble)
            assert gets(node, "/hf/org/open/resolve/main/README.md") == b"#"
            assert not any(gets(node, target, token) for target in weights for token in (None, WRONG_TOKEN))
            assert gets(node, weights[0], TOKEN) == world.models["open"]
    world.cause(None)
    with local_node(tmp_path, *world.options, "--tag-ttl", "0s") as node:
        for stage in ("BUILDING", "RUNNING"):
            for revision in ("main", commit):
                page = json.dumps({"sha": commit, "stage": stage}).encode()
                world.hub.pages[f"api/models/org/open/revision/{revision}"] = page
            assert gets(node, "/hf/api/models/org/open") == page


@pytest.mark.parametrize(
    ("options", "trouble", "served"),
    [
        ((), "500", [None, "max-stale"]),
        ((), "429", ["max-stale"]),
        (("--air-gapped",), "500", ["max-stale=0", None, "max-stale"]),
    ],
)
def test_cache_control_says_when_an_old_tag_is_served(
    world: World, tmp_path: Path, options: tuple[str, ...], trouble: str, served: list[str | None]
) -> None:
    target = "/v2/open/app/manifests/v1?ns=reg.test"
    with local_node(tmp_path, *world.options, *NOW, *options) as node:
        assert gets(node, target)
        world.cause(trouble)
        asked = {value: {"Cache-Control": value} if value else {} for value in ("max-stale=0", None, "max-stale")}
        assert [value for value, headers in asked.items() if gets(node, target, **headers)] == served
        assert node.metric("peerd_stale_responses_total", kind="tag") == len(served)


@pytest.mark.parametrize(("etag", "copies"), [("1-1388", 2), ("0x8DC5F1A2B3C4D5E", 1), ("0123456789abcdef" * 2, 1)])
def test_credentials_share_a_file_if_its_etag_is_unique(world: World, tmp_path: Path, etag: str, copies: int) -> None:
    world.origin.at("/files/report", file(world.files["team"], ETag=f'"{etag}"'))
    with local_node(tmp_path, *world.options) as node:
        for authorization in (ALICE, BOB):
            assert gets(node, f"/blobs/{world.origin.url}/files/report", authorization) == world.files["team"]
        assert len(json.loads(node.ask("/api/v1/contents").body)["contents"]) == copies


def test_file_that_was_fetched_with_a_credential_is_cached_for_it_alone(world: World, tmp_path: Path) -> None:
    """The files of both users have the same URL, size and ETag."""
    target = f"/blobs/{world.origin.url}/files/mine"
    with local_node(tmp_path, *world.options) as node:
        assert [gets(node, target, one) for one in (ALICE, BOB, None)] == [world.files[ALICE], world.files[BOB], None]


@pytest.mark.parametrize("name", ["model.bin", "config.json"])
def test_token_is_used_for_a_public_model_once_the_hub_limits_anonymous_requests(
    world: World, tmp_path: Path, name: str
) -> None:
    files = {"README.md": b"#", "model.bin": world.models["open"], "config.json": b"{}"}
    commit = world.hub.repositories["org/open"].push(files)
    with local_node(tmp_path, *world.options) as node:
        assert gets(node, "/hf/org/open/resolve/main/README.md", TOKEN) == b"#"
        assert {token for _, _, token in world.hub.requests} == {None}
        world.hub.is_limiting, target = True, f"/hf/org/open/resolve/{commit}/{name}"
        assert node.ask(target).status == 429
        assert gets(node, target, TOKEN) == files[name]
