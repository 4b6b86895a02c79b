"""Registries that require a password, and the servers to which nodes send credentials."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone, running_nodes, wait_until_agreed
from tests.support.origin import Origin, always, file
from tests.support.registry import AUTHORIZATION, Registry
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

NewFolder = Callable[[], Path]


@pytest.fixture(scope="module")
def storage() -> Iterator[Origin]:
    """The server to which a registry redirects requests for blobs."""
    with Origin.running() as storage:
        yield storage


@pytest.fixture(scope="module")
def options(htpasswd_registry: Registry, origin: Origin) -> list[str]:
    return ["--registry", f"private.test={htpasswd_registry.url}", "--registry", f"origin.test={origin.url}"]


@pytest.fixture(scope="module")
def trusted_node(new_folder: NewFolder, options: list[str]) -> Iterator[Node]:
    """A node with the registry's password, stored for the name that clients use."""
    folder = new_folder()
    config = write_auths(folder, {"private.test": {"auth": AUTHORIZATION.removeprefix("Basic ")}})
    with running_alone(folder, *options, "--registry-auth", str(config)) as node:
        yield node


def blob(registry: Registry, name: str) -> tuple[str, bytes]:
    """Push a new blob. Returns its request target at a node, and its bytes."""
    data = made.content(name, 1_500_000)
    return f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=private.test", data


def test_node_with_password_serves_private_blob(trusted_node: Node, htpasswd_registry: Registry) -> None:
    target, data = blob(htpasswd_registry, "with --registry-auth")
    reply = trusted_node.ask(target)
    assert (reply.status, reply.headers["cache-status"]) == (200, "peerd; fwd=miss; detail=upstream")
    assert reply.body == data


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_node_without_password_answers_404(node: Node, htpasswd_registry: Registry, method: str) -> None:
    target, _ = blob(htpasswd_registry, f"without {method}")
    for asked in (target, "/v2/team/app/manifests/latest?ns=private.test", target.replace("-app", "nothing")):
        reply = node.ask(asked, method=method)
        assert reply.status == 404
        assert "www-authenticate" not in reply.headers


def test_blob_pulled_with_client_password_stays_private(node: Node, htpasswd_registry: Registry) -> None:
    target, data = blob(htpasswd_registry, "the client's own")
    assert node.ask(target).status == 404
    reply = node.ask(target, headers={"Authorization": AUTHORIZATION})
    assert (reply.status, reply.body) == (200, data)
    assert node.ask(target).status == 404


def test_wrong_password_is_404(node: Node, htpasswd_registry: Registry) -> None:
    target, _ = blob(htpasswd_registry, "a wrong password")
    assert node.ask(target, headers={"Authorization": "Basic bm9ib2R5Om5vdGhpbmc="}).status == 404


def test_blobs_endpoint_forwards_401_of_upstream(node: Node, htpasswd_registry: Registry) -> None:
    target, data = blob(htpasswd_registry, "by URL")
    digest = target.partition("?")[0].rpartition("/")[2]
    url = f"/blobs/{htpasswd_registry.url}/v2/team/app/blobs/{digest}"
    reply = node.ask(url)
    assert reply.status == 401
    assert reply.headers["www-authenticate"] == 'Basic realm="tests"'
    assert json.loads(reply.body)["status"] == 401
    assert node.ask(url, headers={"Authorization": AUTHORIZATION}).body == data


def test_client_credential_is_not_sent_after_redirect(node: Node, origin: Origin, storage: Origin) -> None:
    data = made.content("redirected", 100_000)
    digest = made.digest_of(data)
    path = f"/v2/team/app/blobs/{digest}"
    there = storage.at("/somewhere/else", file(data))
    elsewhere = always(response(307, Location=f"{there}?sig=a%2Bb"))
    for target in (f"{path}?ns=origin.test", f"/blobs/{origin.at(path, elsewhere)}/by-url"):
        origin.at(f"{path}/by-url", elsewhere)
        reply = node.ask(target, headers={"Authorization": "Bearer a-clients-token"})
        assert (reply.status, reply.body) == (200, data)

    asked = origin.asked_for(path) + origin.asked_for(f"{path}/by-url")
    assert {one.authorization for one in asked} == {None, "Bearer a-clients-token"}
    redirected = storage.asked_for("/somewhere/else")
    assert redirected
    assert {one.authorization for one in redirected} == {None}
    assert {one.target for one in redirected} == {"/somewhere/else?sig=a%2Bb"}


def test_node_password_is_sent_only_to_its_registry(
    trusted_node: Node, origin: Origin, htpasswd_registry: Registry
) -> None:
    data = made.content("another registry", 1000)

    path = origin.blob(data, always(response(401, WWW_Authenticate='Basic realm="private.test"')))
    assert trusted_node.ask(f"{path}?ns=origin.test").status == 404
    assert trusted_node.ask(f"/blobs/{origin.url}{path}").status == 401
    asked = origin.asked_for(path)
    assert asked
    assert {one.authorization for one in asked} == {None}
    # For requests by URL, clients must send a credential themselves. The node does not add its own, even for this
    # registry.
    digest = htpasswd_registry.push_blob("team/app", made.content("by URL alone", 1000))
    assert trusted_node.ask(f"/blobs/{htpasswd_registry.url}/v2/team/app/blobs/{digest}").status == 401


def test_node_gets_token_from_server_in_challenge(node: Node, origin: Origin) -> None:
    data = made.content("with a token", 1000)
    path = f"/v2/team/token/blobs/{made.digest_of(data)}"

    async def wants_a_token(asked: Asked, wire: Wire) -> None:
        if asked.authorization == "Bearer anonymous":
            await file(data)(asked, wire)
        else:
            challenge = f'Bearer realm="{origin.url}/token",service="origin.test",scope="repository:team/token:pull"'
            await wire.send(response(401, WWW_Authenticate=challenge))

    origin.at(path, wants_a_token)
    origin.at("/token", always(response(200, b'{"token": "anonymous", "expires_in": 300}')))
    reply = node.ask(f"{path}?ns=origin.test")
    assert (reply.status, reply.body) == (200, data)
    (asked,) = origin.asked_for("/token")
    assert "scope=repository%3Ateam%2Ftoken%3Apull" in asked.target
    assert asked.authorization is None


def test_logs_and_cache_contain_no_credentials(new_folder: NewFolder, htpasswd_registry: Registry) -> None:
    folder = new_folder()
    secret = AUTHORIZATION.removeprefix("Basic ")
    options = ["--registry", f"private.test={htpasswd_registry.url}", "--log-level", "debug"]
    with running_nodes(folder, 2, *options) as nodes:
        target, data = blob(htpasswd_registry, "nowhere to be found")
        assert nodes[0].ask(target, headers={"Authorization": AUTHORIZATION}).body == data
        url = f"{htpasswd_registry.url}/v2/?sv=1&sig=not-for-logs"
        for behind in (url, quote(url, safe=""), quote(quote(url, safe=""), safe="")):
            nodes[0].ask(f"/blobs/{behind}", headers={"Authorization": AUTHORIZATION})
        wait_until_agreed(nodes)
        assert nodes[1].ask(target, headers={"Authorization": AUTHORIZATION}).body == data
    for path in (path for path in folder.rglob("*") if path.is_file()):
        written = path.read_bytes()
        assert secret.encode() not in written, path
        assert b"not-for-logs" not in written, path
