"""Logins at registries and at the targets of redirects, with a credential file."""

import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from app.errors import UpstreamDenied
from app.upstream.config import UpstreamConfig
from tests.support.origin import always
from tests.upstream.conversation import Asked, Wire, part, response, upstream
from tests.upstream.reading import content, fetch, file
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob, configured, manifest, of_node, write_auths

OF_NODE = of_node(blob("example.local"))


def entry(name: str) -> dict[str, str]:
    return {"username": name, "password": "password"}


@pytest.fixture
def config_with(tmp_path: Path) -> Callable[..., UpstreamConfig]:
    """`config_with(port, {key: name})`: a configuration with example.local at this port, and these credentials."""

    def make(port: int, names: dict[str, str]) -> UpstreamConfig:
        return configured(port, write_auths(tmp_path, {key: entry(name) for key, name in names.items()}))

    return make


ENTRIES = {"example.local/test": "first", "example.local": "second"}


async def test_next_entry_is_used_if_registry_refuses_first(open_source, config_with) -> None:
    registry = Registry(challenge='Basic realm="x"', accepts={basic("second")})
    async with upstream(registry) as store:
        source = await open_source(config_with(store.port, ENTRIES))
        await source.stat(OF_NODE)
        await source.stat(OF_NODE)
        assert [asked.authorization for asked in store.asked] == [
            *(None, basic("first"), basic("second")),
            basic("second"),
        ]


async def test_next_entry_is_used_if_token_server_refuses_first(open_source, config_with) -> None:
    tokens, registry = TokenServer(accepts=basic("second")), Registry(accepts={"Bearer token-2"})
    async with upstream(tokens) as server, upstream(registry) as store:
        registry.challenge = f'Bearer realm="{server.url}/token"'
        source = await open_source(config_with(store.port, ENTRIES))
        assert (await source.stat(OF_NODE)).size == len(BLOB)
        assert [asked.authorization for asked in server.asked] == [basic("first"), basic("second")]


async def test_next_entry_is_used_if_first_lacks_permission(open_source, config_with) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization is None:
            await wire.send(response(401, WWW_Authenticate="Basic"))
        elif asked.authorization == basic("second"):
            await wire.send(part(BLOB, asked))
        else:
            await wire.send(response(403))

    async with upstream(script) as store:
        source = await open_source(config_with(store.port, ENTRIES))
        assert (await source.stat(OF_NODE)).size == len(BLOB)


async def test_expired_password_is_replaced_without_challenge(open_source, config_with) -> None:
    """As in ECR."""
    accepted = [basic("old")]

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization is None:
            await wire.send(response(401, WWW_Authenticate="Basic"))
        else:
            await wire.send(part(BLOB, asked) if asked.authorization == accepted[-1] else response(403))

    async with upstream(script) as store:
        source = await open_source(config_with(store.port, {"example.local": "old"}))
        await source.stat(OF_NODE)
        config_with(store.port, {"example.local": "new"})
        accepted.append(basic("new"))
        assert (await source.stat(OF_NODE)).size == len(BLOB)


async def test_token_is_kept_after_403_for_one_image(open_source, config_with) -> None:
    """As in registries with a policy, for example about vulnerabilities."""
    tokens = TokenServer()

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization is None:
            await wire.send(response(401, WWW_Authenticate=f'Bearer realm="{server.url}/token"'))
        else:
            await wire.send(response(403) if "/manifests/" in asked.target else part(BLOB, asked))

    async with upstream(tokens) as server, upstream(script) as store:
        source = await open_source(config_with(store.port, {}))
        await source.stat(OF_NODE)
        with pytest.raises(UpstreamDenied):
            await source.manifest(of_node(manifest("example.local")))
        await source.stat(OF_NODE)
        assert len(server.asked) == 1


async def test_entry_of_host_precedes_entry_of_registry_name(open_source, config_with) -> None:
    registry = Registry(challenge="Basic", accepts={basic("mirror")})
    async with upstream(registry) as store:
        source = await open_source(config_with(store.port, {"example.local": "public", store.netloc: "mirror"}))
        await source.stat(OF_NODE)
        assert [asked.authorization for asked in store.asked] == [None, basic("mirror")]


@pytest.mark.parametrize(
    "challenge",
    [
        pytest.param('Bearer realm="{0}/token",service="x"', id="token"),
        pytest.param('Negotiate, basic Realm="x"', id="password"),
        pytest.param('Basic realm="x"\r\nWWW-Authenticate: BEARER realm={0}/token?a=b', id="two headers"),
    ],
)
async def test_login_at_redirect_target(open_source, config_with, challenge: str) -> None:
    tokens = TokenServer(accepts=basic("target"))
    target = Registry(accepts={basic("target"), "Bearer token-1"})
    async with upstream(tokens) as server, upstream(target) as store:
        target.challenge = challenge.format(server.url)
        moved = response(307, Location=f"{store.url}/v2/group/app/blobs/{blob('').digest}")

        async def redirect(asked: Asked, wire: Wire) -> None:
            await wire.send(
                moved if asked.authorization == basic("origin") else response(401, WWW_Authenticate="Basic")
            )

        async with upstream(redirect) as origin:
            source = await open_source(config_with(origin.port, {origin.netloc: "origin", store.netloc: "target"}))
            what = OF_NODE
            stat = await source.stat(what)
            assert await fetch(source, content(what, stat.size, stat.validator), 5, 9) == BLOB[5:9]
            assert {asked.authorization for asked in origin.asked} <= {None, basic("origin")}
            assert {asked.authorization for asked in (*store.asked, *server.asked)} <= {
                *(None, basic("target"), "Bearer token-1")
            }


PULL = f"/v2/a/blobs/{blob('').digest}"


async def test_denial_names_the_registry_behind_a_redirect_which_gets_no_secret(open_source) -> None:
    target = Registry("Basic", accepts={basic("pod")})
    async with upstream(target) as store, upstream(always(response(307, Location=f"{store.url}{PULL}"))) as vendor:
        source = await open_source(configured(vendor.port))
        with pytest.raises(UpstreamDenied) as denial:
            await source.stat(blob("example.local", authorization=basic("pod")))
        assert (denial.value.redirected_to, {one.authorization for one in store.asked}) == (store.netloc, {None})


@pytest.mark.parametrize(
    ("kind", "path", "logs_in"),
    [
        ("blob", PULL, True),
        ("blob", "/v2/a/b/manifests/v1?ns=docker.io", True),
        ("blob", "/v2/Org/Model-GGUF/manifests/Q4_K_M", True),
        ("blob for the client alone", PULL, False),
        ("file", PULL, False),
        ("file", "/api/npm/auth", False),
        ("blob", "/api/npm/auth", False),
        ("blob", "/v2/_catalog", False),
        ("blob", "/v2/a/tags/list", False),
        ("blob", f"/api/npm/auth?{PULL}", False),
        ("blob", f"/api/npm/auth{PULL}", False),
        ("blob", "/v2/..%2fapi/npm/auth%3f/manifests/v1", False),
        ("blob", "/v2/..;/api/npm/manifests/auth", False),
    ],
)
async def test_node_logs_in_after_a_redirect_only_for_pulls(
    open_source, config_with, kind: str, path: str, logs_in: bool
) -> None:
    """Artifactory answers `/api/npm/auth` with the caller's password."""

    async def target(asked: Asked, wire: Wire) -> None:
        await wire.send(part(BLOB, asked) if asked.authorization else response(401, WWW_Authenticate="Basic"))

    async with upstream(target) as store, upstream(always(response(307, Location=f"{store.url}{path}"))) as origin:
        source = await open_source(config_with(origin.port, {store.netloc: "target"}))
        what = file(f"{origin.url}/x") if kind == "file" else replace(OF_NODE, as_node=kind == "blob")
        with contextlib.nullcontext() if logs_in else pytest.raises(UpstreamDenied):
            await source.stat(what)
        with contextlib.suppress(UpstreamDenied):
            await fetch(source, content(what, len(BLOB), None), 5, 9)
        assert (basic("target") in {asked.authorization for asked in store.asked}) is logs_in


async def test_redirect_to_login_page(open_source, config_with) -> None:
    """If the credential is missing, the registry redirects to its login page.

    After the login, the request starts at the blob's URL again.
    """

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == basic("me"):
            await wire.send(part(BLOB, asked) if "/blobs/" in asked.target else response(200, b"Welcome"))
        elif asked.target == "/login":
            await wire.send(response(401, WWW_Authenticate="Basic"))
        else:
            await wire.send(response(302, Location="/login"))

    async with upstream(script) as store:
        source = await open_source(config_with(store.port, {"example.local": "me"}))
        assert (await source.stat(OF_NODE)).size == len(BLOB)
