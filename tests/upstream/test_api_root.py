"""`--registry NAME=https://host/prefix`, for registries below a path and for pull-through projects."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from app.content.location import Login
from app.content.requester import Requester
from app.errors import LoginWanted, PeerdError, UpstreamUnavailable
from app.upstream.api_root import api_roots
from app.upstream.config import UpstreamConfig
from app.upstream.policy.url import UpstreamUrl
from tests.upstream.conversation import Asked, Script, Wire, response, upstream
from tests.upstream.reading import VirtualTime, content, fetch
from tests.upstream.registry import BLOB, MANIFEST, Registry, TokenServer, blob, manifest

PAGE = response(200, b"<html>", Content_Type="text/html; charset=utf-8")
MISSING = response(404, b'{"errors":[{"code":"NAME_UNKNOWN"}]}', Content_Type="application/json")


def mounted_at(path: str, registry: Script, other_response: bytes = PAGE) -> Script:
    """A server with `registry` below `path`. It sends the same response to all other requests."""

    async def script(asked: Asked, wire: Wire) -> None:
        await (registry(asked, wire) if asked.target.startswith(f"{path}/test/app/") else wire.send(other_response))

    return script


@pytest.fixture
def open_hub(open_source, serve) -> Callable:
    """Starts a server. Returns a source for which example.local is at its path /hub, and the server."""

    async def start(script: Script) -> tuple:
        store = await serve(script)
        return await open_source(UpstreamConfig({"example.local": f"{store.url}/hub"}, allow=("127.0.0.1:*",))), store

    return start


@pytest.mark.parametrize(
    ("base", "roots"),
    [
        ("https://a.example", ("https://a.example/v2",)),
        ("https://a.example/v2/", ("https://a.example/v2",)),
        ("https://a.example/v2/hub", ("https://a.example/v2/hub",)),
        ("https://a.example/v2/group/hub/", ("https://a.example/v2/group/hub",)),
        ("https://a.example/api/docker/hub/v2", ("https://a.example/api/docker/hub/v2",)),
        ("https://a.example:5000/hub/", ("https://a.example:5000/hub/v2", "https://a.example:5000/v2/hub")),
    ],
)
def test_candidate_roots(base: str, roots: tuple[str, ...]) -> None:
    assert api_roots(UpstreamUrl.parse(base, Requester.NODE)) == roots


@pytest.mark.parametrize(
    "other_response",
    [PAGE, MISSING, response(502), response(401, WWW_Authenticate='Basic realm="x"')],
    ids=["page", "missing", "no backend", "login"],
)
@pytest.mark.parametrize("path", ["/hub/v2", "/v2/hub"], ids=["below a path", "a project"])
async def test_root_is_found_for_registry_below_path_and_for_project(
    open_hub, path: str, other_response: bytes
) -> None:
    source, store = await open_hub(mounted_at(path, Registry(), other_response))
    assert (await source.manifest(manifest("example.local")))[0] == MANIFEST
    before = len(store.asked)
    stat = await source.stat(blob("example.local"))
    assert await fetch(source, content(blob("example.local"), stat.size), 5, 9) == BLOB[5:9]
    assert {asked.target for asked in store.asked[before:]} == {f"{path}/test/app/blobs/{blob('').digest}"}


@pytest.mark.parametrize("path", ["/hub/v2", "/v2/hub"], ids=["below a path", "a project"])
async def test_root_is_found_by_first_blob(open_hub, path: str) -> None:
    source, _ = await open_hub(mounted_at(path, Registry()))
    assert await fetch(source, content(blob("example.local"), len(BLOB)), 5, 9) == BLOB[5:9]


async def test_refusal_at_the_wrong_root_is_not_reported(open_hub) -> None:
    asked = manifest("example.local", authorization="Basic YTpi")
    source, _ = await open_hub(mounted_at("/v2/hub", Registry(), response(403)))
    assert (await source.manifest(asked))[0] == MANIFEST


async def test_root_is_found_if_manifests_have_no_ranges(open_hub) -> None:
    """As in Artifactory."""
    registry = Registry()

    async def script(asked: Asked, wire: Wire) -> None:
        await (wire.send(response(400)) if "range" in asked.headers else registry(asked, wire))

    source, _ = await open_hub(mounted_at("/v2/hub", script, MISSING))
    assert (await source.manifest(manifest("example.local")))[0] == MANIFEST


async def test_token_scope_includes_project(open_hub) -> None:
    registry = Registry(accepts={"Bearer token-1"})
    async with upstream(TokenServer()) as server:
        registry.challenge = f'Bearer realm="{server.url}/token"'
        source, _ = await open_hub(mounted_at("/v2/hub", registry))
        assert (await source.manifest(manifest("example.local")))[0] == MANIFEST
        assert [asked.target for asked in server.asked] == ["/token?scope=repository%3Ahub%2Ftest%2Fapp%3Apull"]


async def test_challenge_for_a_pull_does_not_repeat_the_search(open_hub, serve, time: VirtualTime) -> None:
    server = await serve(TokenServer())
    registry = Registry(f'Bearer realm="{server.url}/token"', accepts={"Bearer token-1"})
    source, store = await open_hub(mounted_at("/v2/hub", registry, MISSING))
    for _ in range(3):
        with pytest.raises(LoginWanted):
            await source.manifest(replace(manifest("example.local"), login=Login(stops_at_challenge=True)))
        time.now += 11
    assert sum(asked.target.startswith("/hub/v2/") for asked in store.asked) == 1


async def test_challenge_of_the_wrong_root_is_not_used_at_the_right_one(open_hub, serve) -> None:
    server = await serve(TokenServer(answer=response(403)))
    elsewhere = response(401, WWW_Authenticate=f'Bearer realm="{server.url}/token"')
    source, store = await open_hub(mounted_at("/v2/hub", Registry(), elsewhere))
    assert (await source.manifest(manifest("example.local")))[0] == MANIFEST
    assert (len(server.asked), store.asked[-1].authorization) == (1, None)


async def test_moved_api_is_found_again(open_hub, time: VirtualTime) -> None:
    scripts = [mounted_at("/hub/v2", Registry())]

    async def script(asked: Asked, wire: Wire) -> None:
        await scripts[-1](asked, wire)

    source, _ = await open_hub(script)
    await source.manifest(manifest("example.local"))
    scripts.append(mounted_at("/v2/hub", Registry(), MISSING))
    time.now += 11
    with pytest.raises(PeerdError):
        await source.manifest(manifest("example.local"))
    assert (await source.manifest(manifest("example.local", "v2")))[0] == MANIFEST


async def test_missing_blobs_cost_one_request_each(open_hub, time: VirtualTime) -> None:
    source, store = await open_hub(mounted_at("/v2/hub", Registry(), MISSING))
    await source.manifest(manifest("example.local"))
    before = len(store.asked)
    for number in range(50):
        with pytest.raises(PeerdError):
            await source.stat(blob("example.local", f"missing/{number}"))
    assert len(store.asked) == before + 50


@pytest.mark.parametrize("busy", [response(503, Retry_After="60"), response(502)], ids=["503", "502"])
async def test_busy_project_is_not_reported_as_missing(open_hub, busy: bytes) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(busy if asked.target.startswith("/v2/hub/") else MISSING)

    source, _ = await open_hub(script)
    with pytest.raises(UpstreamUnavailable):
        await source.manifest(manifest("example.local"))
