"""The default rule in situations that need particular nodes: outages, restarts, old caches and own credentials."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.consent.world import ALICE, BOB, TOKEN, WRONG, WRONG_TOKEN, World, running_world
from tests.support import made
from tests.support.nodes import Node, running_alone, running_nodes, wait_until_agreed
from tests.support.oci import MANIFEST
from tests.support.origin import always, file
from tests.upstream.conversation import Asked, Wire, response

pytestmark = [pytest.mark.system]

NOW = ("--tag-ttl", "0s", "--consent-ttl", "0s")
WEIGHTS = "/hf/org/{}/resolve/main/model.bin"


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    with running_world(request.node.name) as world:
        yield world


def image(world: World, repository: str, *, as_: str | None = None) -> dict[str, bytes]:
    """The targets of a pull, and their bytes. `as_` is another repository under which to request them."""
    found = world.images[repository]
    paths = found.by_digest if as_ else {"manifests/v1": found.manifest, **found.by_digest}
    return {f"/v2/{as_ or repository}/{path}?ns=reg.test": data for path, data in paths.items()}


def private_content(world: World) -> dict[tuple[str, str | None], bytes]:
    """Content of each kind, by target and the credential that it needs."""
    return {
        **{(target, ALICE): data for target, data in image(world, "alice/app").items()},
        (f"/blobs/{world.origin.url}/files/mine", ALICE): world.files[ALICE],
        (f"/blobs/{world.origin.url}/files/signed?sv=1&sig=right", None): world.files["signed"],
        (WEIGHTS.format("gated"), TOKEN): world.models["gated"],
    }


def gets(node: Node, target: str, authorization: str | None = None, **headers: str) -> bytes | None:
    """The body of a successful response. With a condition, the node does not repeat its response of the last second."""
    headers["If-None-Match"] = '"another"'
    reply = node.ask(target, headers=headers | ({"Authorization": authorization} if authorization else {}))
    return reply.body if reply.status == 200 else None


def restart(node: Node) -> None:
    node.program.end()
    node.program.start_again()


def test_public_image_costs_the_cluster_one_question_for_each_part(world: World, tmp_path: Path) -> None:
    parts = {target: data for target, data in image(world, "open/app").items() if "sha256" in target}
    with running_nodes(tmp_path, 4, *world.options, "--consent-ttl", "0s") as nodes:
        for node in nodes:
            for authorization in (None, ALICE):
                assert {target: gets(node, target, authorization) for target in parts} == parts
            wait_until_agreed(nodes)
        restart(nodes[0])
        assert {target: gets(nodes[0], target) for target in parts} == parts
    # The question, and the content itself.
    assert [len(world.origin.asked_for(target.partition("?")[0])) for target in parts] == [2, 2]


@pytest.mark.parametrize("trouble", ["closes connections", "500", "429"])
def test_accepted_credentials_work_on_another_node_after_a_restart_in_an_outage(
    world: World, tmp_path: Path, trouble: str
) -> None:
    private = private_content(world)
    old = {"Cache-Control": "max-stale"} if trouble == "429" else {}  # A 429 is no reason for an old tag.
    with running_nodes(tmp_path, 2, *world.options, *NOW) as (first, second):
        assert {request: gets(first, *request) for request in private} == private
        world.cause(trouble)
        restart(first)
        wait_until_agreed([first, second])
        for (target, authorization), data in private.items():
            assert (
                gets(second, target.replace("sig=right", "sig=forged"), BOB if authorization else None, **old) is None
            )
            assert gets(second, target, authorization, **old) == data
        challenge = second.ask(next(iter(private))[0], headers={"User-Agent": "containerd/v2.2.0", **old})
        assert (challenge.status, challenge.headers["www-authenticate"]) == (401, 'Basic realm="peerd"')
    secrets = [ALICE.split()[1].encode(), b"sig=right", TOKEN.split()[1].encode()]
    assert not [
        path for path in tmp_path.rglob("*") if path.is_file() and any(one in path.read_bytes() for one in secrets)
    ]


def test_revoked_credential_stays_refused_in_an_outage(world: World, tmp_path: Path) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with running_alone(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.revoked |= {ALICE, "right"}
        for trouble in (None, "500", "429"):
            world.cause(trouble)
            if trouble == "429":
                restart(node)
            assert [gets(node, *request) for request in private] == [None] * len(private)


def test_refusal_after_a_restart_ends_the_stored_grant(world: World, tmp_path: Path) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with running_alone(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.revoked |= {ALICE, "right"}
        for trouble in (None, "500"):
            restart(node)
            world.cause(trouble)
            assert [request for request in private if gets(node, *request) is not None] == []


@pytest.mark.parametrize(
    "answer",
    [response(400), response(412), response(200, b"<html>log in</html>", Content_Type="text/html")],
    ids=["400", "412", "login page"],
)
def test_any_other_answer_to_a_credential_ends_its_grant(world: World, tmp_path: Path, answer: bytes) -> None:
    private = {request: data for request, data in private_content(world).items() if request[1] != TOKEN}
    with running_alone(tmp_path, *world.options, *NOW) as node:
        assert {request: gets(node, *request) for request in private} == private
        world.refusal = answer
        world.revoked |= {ALICE, "right"}
        assert not [request for request, data in private.items() if gets(node, *request) == data]


def test_refused_credential_gets_the_refusal_not_the_page_for_anonymous_clients(world: World, tmp_path: Path) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await (always(response(401)) if asked.authorization else file(b"<html>log in</html>"))(asked, wire)

    world.origin.at("/files/report", script)
    with running_alone(tmp_path, *world.options) as node:
        assert node.ask(f"/blobs/{world.origin.url}/files/report", headers={"Authorization": WRONG}).status == 401


def test_signed_file_from_consent_cluster_does_not_become_public(world: World, tmp_path: Path) -> None:
    target = f"/blobs/{world.origin.url}/files/signed?sv=1&sig="
    with running_alone(tmp_path, *world.options, *NOW, "--consent", "cluster") as node:
        assert gets(node, f"{target}right") == world.files["signed"]
        world.cause("500")
        assert gets(node, f"{target}other") == world.files["signed"]
    with running_alone(tmp_path, *world.options, *NOW) as node:
        assert gets(node, f"{target}forged") is None


def test_registry_that_redirects_gets_the_credential_of_the_node(world: World, tmp_path: Path) -> None:
    (tmp_path / "auth.json").write_text(json.dumps({"auths": {world.origin.netloc: {"auth": ALICE.split()[1]}}}))
    private = {target.replace("reg.test", "van.test"): data for target, data in image(world, "alice/app").items()}
    for path in (target.partition("?")[0] for target in private):
        world.own.at(path, always(response(307, Location=f"{world.origin.url}{path}")))
    options = ("--registry", f"van.test={world.own.url}", "--registry-auth", str(tmp_path / "auth.json"))
    with running_alone(tmp_path, *world.options, *options) as node:
        assert {target: gets(node, target) for target in private} == private


def test_cache_without_records_is_served_in_an_outage_only_and_under_its_own_host(world: World, tmp_path: Path) -> None:
    """As released versions have left it."""
    public = image(world, "open/app") | {f"/blobs/{world.origin.url}/files/open": world.files["open"]}
    public[WEIGHTS.format("open")] = world.models["open"]
    private = image(world, "alice/app")
    with running_alone(tmp_path, *world.options, *NOW) as node:
        assert {
            target: gets(node, target, ALICE if target in private else None) for target in public | private
        } == public | private
        node.program.end()
        shutil.rmtree(tmp_path / "node-1/v2/consent")
        world.cause("429")
        node.program.start_again()
        assert [gets(node, target) for target in private] == [None] * len(private)
        restart(node)
        world.cause("500")
        assert {target: gets(node, target) for target in public} == public
        assert not any(gets(node, target.replace("reg.test", "dead.test")) for target in private)
        for trouble in (None, "500"):  # Once upstream has refused it, it is known to be private.
            world.cause(trouble)
            assert not any(gets(node, target) for target in private | image(world, "alice/app", as_="alice/other"))


@pytest.mark.parametrize("consent", ["auto", "cluster"])
def test_slow_or_limited_login_is_no_outage(world: World, tmp_path: Path, consent: str) -> None:
    manifest, path = world.images["alice/app"].manifest, "/v2/locked/manifests/"

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == ALICE:
            await file(manifest, Content_Type=MANIFEST)(asked, wire)
        elif asked.authorization == WRONG:
            await asyncio.sleep(2.5)
            await wire.send(response(401))
        else:
            await wire.send(response({None: 401, BOB: 429}.get(asked.authorization, 500), Retry_After="900"))

    for reference in ("v1", made.digest_of(manifest)):
        world.origin.at(f"{path}{reference}", script)
    target = f"{path}v1?ns=reg.test"
    with running_alone(tmp_path, *world.options, *NOW, "--consent", consent) as node:
        assert gets(node, target, ALICE) == manifest
        for authorization in (WRONG, BOB, "Bearer breaks-the-server", None):
            for headers in ({}, {"Cache-Control": "max-stale"}):
                assert gets(node, target, authorization, **headers) is None


def test_credential_of_the_node_opens_images_on_this_node_only(world: World, tmp_path: Path) -> None:
    (tmp_path / "auth.json").write_text(json.dumps({"auths": {"reg.test": {"auth": ALICE.split()[1]}}}))
    private, each = image(world, "alice/app"), [["--registry-auth", str(tmp_path / "auth.json")], []]
    with running_nodes(tmp_path, 2, *world.options, *NOW, each=each) as (trusted, other):
        for trouble in (None, "500"):
            world.cause(trouble)
            assert {target: gets(trusted, target) for target in private} == private
            wait_until_agreed([trusted, other])
            assert not any(gets(other, target) for target in private)


def test_own_registry_gets_no_bytes_of_others_also_through_a_preheat(world: World, tmp_path: Path) -> None:
    """It lists the private layer in its own manifest, consents to it with the right size, and then goes down."""
    layer = world.images["alice/app"].layer
    manifest = world.images["alice/app"].manifest + b" "
    for reference in ("v1", made.digest_of(manifest)):
        world.own.at(f"/v2/own/app/manifests/{reference}", file(manifest, Content_Type=MANIFEST))
    path = f"/v2/own/app/blobs/{made.digest_of(layer)}"
    with running_nodes(tmp_path, 2, *world.options) as nodes:
        assert all(gets(nodes[0], target, ALICE) for target in image(world, "alice/app"))
        wait_until_agreed(nodes)
        with nodes[1].connect() as wire:
            order = json.dumps({"references": [f"{world.own.netloc}/own/app:v1"], "nodes": "all"}).encode()
            started = wire.ask(
                "/api/v1/preheat", method="POST", headers={"Content-Type": "application/json"}, body=order
            )
        state = lambda: json.loads(nodes[1].ask(started.headers["location"]).body)["state"]  # noqa: E731
        nodes[1].program.wait_until(lambda: state() != "running", "done with the preheat")
        assert state() == "failed"
        for _ in ("up", "down"):
            for node in nodes:
                for headers in ({}, {"Range": "bytes=0-99"}):
                    assert layer[:100] not in node.ask(f"{path}?ns={world.own.netloc}", headers=headers).body
            world.own.at(path, always(response(500)))


def test_unlisted_registry_is_shared_between_nodes(world: World, tmp_path: Path) -> None:
    data = made.content("of an unlisted registry", 50_000)
    path = f"/v2/own/app/blobs/{made.digest_of(data)}"
    world.own.at(path, file(data))
    with running_nodes(tmp_path, 2) as nodes:
        for node, source in zip(nodes, ("upstream", "peer"), strict=True):
            reply = node.ask(f"{path}?ns={world.own.netloc}")
            assert (reply.body, reply.headers["cache-status"]) == (data, f"peerd; fwd=miss; detail={source}")
            wait_until_agreed(nodes)


@pytest.mark.parametrize("consent", ["auto", "cluster"])
def test_what_a_hub_said_about_a_private_model_is_not_served_by_digest(
    world: World, tmp_path: Path, consent: str
) -> None:
    with running_nodes(tmp_path, 2, *world.options, "--consent", consent) as nodes:
        for target in ("/hf/api/models/org/gated", WEIGHTS.format("gated"), "/hf/org/gated/resolve/main/config.json"):
            assert gets(nodes[0], target, TOKEN)
        wait_until_agreed(nodes)
        digests = {one["digest"] for one in json.loads(nodes[0].ask("/api/v1/contents").body)["contents"]}
        assert len(digests) >= 4
        world.cause("500")
        for node in nodes:
            for registry in ("reg.test", world.hub.url.removeprefix("http://")):
                assert not any(gets(node, f"/v2/open/app/blobs/{digest}?ns={registry}") for digest in digests)


def test_model_that_is_gated_later_needs_a_token_and_its_description_changes(world: World, tmp_path: Path) -> None:
    repository = world.hub.repositories["org/open"]
    commit = repository.push({"README.md": b"#", "model.bin": world.models["open"]})
    weights = [WEIGHTS.format("open"), WEIGHTS.format("open").replace("main", commit)]
    with running_alone(tmp_path, *world.options, "--tag-ttl", "1h", "--consent-ttl", "0s") as node:
        assert [gets(node, target) for target in weights] == [world.models["open"]] * 2
        repository.tokens = frozenset({TOKEN.split()[1]})
        for trouble in (None, "500"):
            world.cause(trouble)
            assert gets(node, "/hf/org/open/resolve/main/README.md") == b"#"
            assert not any(gets(node, target, token) for target in weights for token in (None, WRONG_TOKEN))
            assert gets(node, weights[0], TOKEN) == world.models["open"]
    world.cause(None)
    with running_alone(tmp_path, *world.options, "--tag-ttl", "0s") as node:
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
    with running_alone(tmp_path, *world.options, *NOW, *options) as node:
        assert gets(node, target)
        world.cause(trouble)
        asked = {value: {"Cache-Control": value} if value else {} for value in ("max-stale=0", None, "max-stale")}
        assert [value for value, headers in asked.items() if gets(node, target, **headers)] == served
        assert node.metric("peerd_stale_responses_total", kind="tag") == len(served)


@pytest.mark.parametrize(("etag", "copies"), [("1-1388", 2), ("0x8DC5F1A2B3C4D5E", 1), ("0123456789abcdef" * 2, 1)])
def test_credentials_share_a_file_if_its_etag_is_unique(world: World, tmp_path: Path, etag: str, copies: int) -> None:
    world.origin.at("/files/report", file(world.files["team"], ETag=f'"{etag}"'))
    with running_alone(tmp_path, *world.options) as node:
        for authorization in (ALICE, BOB):
            assert gets(node, f"/blobs/{world.origin.url}/files/report", authorization) == world.files["team"]
        assert len(json.loads(node.ask("/api/v1/contents").body)["contents"]) == copies
