"""The default rule on several nodes."""

import json
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.access.pulls import NOW, WEIGHTS, gets, gets_all, image, private_content
from tests.access.world import ALICE, BOB, TOKEN, World
from tests.support import made
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed
from tests.support.oci import MANIFEST
from tests.support.origin import always, file
from tests.support.seeds import sized
from tests.upstream.conversation import response

pytestmark = pytest.mark.system


def restart(node: Node) -> None:
    node.program.end()
    node.program.start_again()


def test_public_image_costs_one_question_for_each_pull_and_one_for_each_layer(world: World, tmp_path: Path) -> None:
    parts = {target: data for target, data in image(world, "open/app").items() if "sha256" in target}
    with running_nodes(tmp_path, 4, *world.options, *PATIENT) as nodes:
        for node in nodes:
            for authorization in (None, ALICE):
                assert {target: gets(node, target, authorization) for target in parts} == parts
            wait_until_agreed(nodes)
        restart(nodes[0])
        assert {target: gets(nodes[0], target) for target in parts} == parts
    # The manifest's first question is its download. That of the layer is not, because `gets` sends a condition.
    assert [len(world.origin.asked_for(target.partition("?")[0])) for target in parts] == [9, 1 + 1]


@pytest.mark.smoke
@pytest.mark.parametrize("trouble", sized(["closes connections", "429"], soak=["closes connections", "500", "429"]))
def test_accepted_credentials_work_on_another_node_after_a_restart_in_an_outage(
    world: World, tmp_path: Path, trouble: str
) -> None:
    private = private_content(world)
    old = {"Cache-Control": "max-stale"} if trouble == "429" else {}  # A 429 is no reason for an old tag.
    with running_nodes(tmp_path, 2, *world.options, *NOW, *PATIENT) as (first, second):
        assert {request: gets(first, *request) for request in private} == private
        world.cause(trouble)
        restart(first)
        wait_until_agreed([first, second])
        forged = [(target.replace("sig=right", "sig=forged"), login and BOB) for target, login in private]
        assert gets_all(second, forged, **old) == dict.fromkeys(forged)
        assert gets_all(second, private, **old) == private
        assert gets_all(second, forged, **old) == dict.fromkeys(forged), "also once this node has the content"
        challenge = second.ask(next(iter(private))[0], headers={"User-Agent": "containerd/v2.2.0", **old})
        assert (challenge.status, challenge.headers["www-authenticate"]) == (401, 'Basic realm="peerd"')
    secrets = [ALICE.split()[1].encode(), b"sig=right", TOKEN.split()[1].encode()]
    assert not [
        path for path in tmp_path.rglob("*") if path.is_file() and any(one in path.read_bytes() for one in secrets)
    ]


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
    with running_nodes(tmp_path, 2, *PATIENT) as nodes:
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
        registries = ("reg.test", world.hub.url.removeprefix("http://"))
        requests = [(f"/v2/open/app/blobs/{digest}?ns={name}", None) for name in registries for digest in digests]
        description = urlopen(f"{world.hub.url}/api/models/org/gated/revision/main").read()  # It needs no token.
        world.cause("500")
        for node in nodes:
            served = filter(None, gets_all(node, requests).values())
            assert [one for one in served if consent != "cluster" or not one.endswith(description)] == []


def test_tag_of_a_private_repository_costs_one_denial_in_a_cluster(world: World, tmp_path: Path) -> None:
    """Three nodes have one that leaves the resolution of a tag to the other two."""
    path, world.refusal = "/v2/alice/app/manifests/v1", response(403)  # A node would remember a 401 for a moment.
    with running_nodes(tmp_path, 3, *world.options) as nodes:
        for node in nodes:
            assert gets(node, next(target for target in image(world, "alice/app") if "/blobs/" in target)) is None
        for node in nodes:
            before = len(world.origin.asked_for(path))
            assert gets(node, f"{path}?ns=reg.test") is None
            assert len(world.origin.asked_for(path)) - before == 1
