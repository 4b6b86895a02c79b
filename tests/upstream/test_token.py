import asyncio
import gc
from pathlib import Path
from time import sleep

import pytest

from app.errors import ContentUnknown, UpstreamDenied, UpstreamDown, UpstreamForbidden, UpstreamUnavailable
from app.upstream.auth.credentials import Credential, CredentialFile
from app.upstream.auth.token import Login
from app.upstream.config import UpstreamConfig
from tests.support.origin import always
from tests.support.trap import FORBIDDEN_HOST, trap
from tests.upstream.conversation import Asked, Wire, in_turn, response, upstream
from tests.upstream.reading import content, fetch
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob, configured, manifest, of_node, write_auths

ME = basic("me")
BOB = basic("bob", "secret")


async def test_expired_token_leaves_the_memory_without_another_request(with_tokens, time) -> None:
    def is_in_memory() -> bool:
        gc.collect()
        return any(type(one) is Login and one.seconds < 1 for one in gc.get_objects())

    source, _, _ = await with_tokens(TokenServer(expires_in=1), Registry(accepts={"Bearer token-1"}))
    await source.stat(blob("example.local"))
    time.now += 1
    assert is_in_memory()
    await asyncio.sleep(1)
    assert not is_in_memory()


async def test_anonymous_token_is_reused(with_tokens) -> None:
    tokens, registry = TokenServer(), Registry(accepts={"Bearer token-1"})
    source, store, server = await with_tokens(
        tokens, registry, parameters=',service="registry one",scope="repository:test/app:pull"'
    )
    stat = await source.stat(blob("example.local"))
    assert await fetch(source, content(blob("example.local"), stat.size), 5, 9) == BLOB[5:9]
    assert [asked.authorization for asked in store.asked] == [None, "Bearer token-1", "Bearer token-1"]
    assert [(asked.target, asked.authorization) for asked in server.asked] == [
        ("/token?service=registry%20one&scope=repository%3Atest%2Fapp%3Apull", None)
    ]


@pytest.mark.parametrize("has_password", [False, True])
async def test_node_shares_its_token_with_clients_only_if_anonymous(
    with_tokens, auth: Path, has_password: bool
) -> None:
    tokens, registry = TokenServer(ME if has_password else None), Registry(accepts={"Bearer token-1", "Bearer token-2"})
    source, _, server = await with_tokens(tokens, registry, auth if has_password else None)
    await source.stat(of_node(blob("example.local")))
    tokens.accepts = None
    await source.stat(blob("example.local"))
    assert [asked.authorization for asked in server.asked] == ([ME, None] if has_password else [None])


async def test_concurrent_readers_share_one_token_request(with_tokens) -> None:
    source, _, server = await with_tokens(TokenServer(), Registry(accepts={"Bearer token-1"}))
    await asyncio.gather(*(source.stat(blob("example.local")) for _ in range(10)))
    assert len(server.asked) == 1


async def test_each_repository_gets_its_own_token(with_tokens) -> None:
    source, _, server = await with_tokens(TokenServer(), Registry(accepts={"Bearer token-1", "Bearer token-2"}))
    await source.stat(blob("example.local", "a"))
    await source.stat(blob("example.local", "b"))
    assert [asked.target.partition("scope=")[2] for asked in server.asked] == [
        "repository%3Aa%3Apull",
        "repository%3Ab%3Apull",
    ]


async def test_new_permission_works_at_the_next_request(with_tokens) -> None:
    registry = Registry(accepts={"Bearer token-2"})
    source, _, server = await with_tokens(TokenServer(), registry, parameters=',error="insufficient_scope"')
    with pytest.raises(UpstreamDenied):
        await source.stat(blob("example.local"))
    assert len(server.asked) == 1
    assert (await source.stat(blob("example.local"))).size == len(BLOB)


async def test_revoked_token_is_replaced_once(with_tokens) -> None:
    tokens, registry = TokenServer(), Registry(accepts={"Bearer token-1"})
    source, _, server = await with_tokens(tokens, registry)
    await source.stat(blob("example.local"))
    registry.accepts = {"Bearer token-2"}
    await asyncio.gather(*(source.stat(blob("example.local")) for _ in range(10)))
    assert len(server.asked) == 2
    registry.accepts = set()
    with pytest.raises(UpstreamDenied) as refusal:
        await source.stat(blob("example.local"))
    assert refusal.value.status == 401
    assert len(server.asked) == 3


@pytest.mark.parametrize(
    ("expires_in", "seconds_later", "is_remembered"),
    [
        pytest.param(None, 49, True, id="default: 60 s"),
        pytest.param(None, 51, False, id="dropped 10 s early"),
        pytest.param(300, 289, True, id="300 s"),
        pytest.param(10**8, 3601, False, id="at most an hour"),
        pytest.param(0.0001, 0, False, id="expires immediately"),
        pytest.param(-5, 0, False, id="has expired"),
    ],
)
async def test_expiry_of_token(
    with_tokens, time, expires_in: float | None, seconds_later: int, is_remembered: bool
) -> None:
    tokens, registry = TokenServer(expires_in=expires_in), Registry(accepts={"Bearer token-1", "Bearer token-2"})
    source, _, server = await with_tokens(tokens, registry)
    await source.stat(blob("example.local"))
    time.now += seconds_later
    await source.stat(blob("example.local"))
    assert len(server.asked) == (1 if is_remembered else 2)


async def test_credential_of_node_is_sent_only_to_token_server(with_tokens, auth: Path) -> None:
    source, store, server = await with_tokens(TokenServer(accepts=ME), Registry(accepts={"Bearer token-1"}), auth)
    assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)
    assert [asked.authorization for asked in server.asked] == [ME]
    assert [asked.authorization for asked in store.asked] == [None, "Bearer token-1"]


async def test_basic_login(open_registry, auth: Path) -> None:
    source, store = await open_registry(Registry(challenge='Basic realm="x"', accepts={ME}), auth)
    await source.stat(of_node(blob("example.local")))
    await source.stat(of_node(blob("example.local")))
    assert [asked.authorization for asked in store.asked] == [None, ME, ME]


async def test_refused_password_is_sent_once(open_registry, auth: Path) -> None:
    source, store = await open_registry(Registry(challenge='Basic realm="x"', accepts=set()), auth)
    with pytest.raises(UpstreamDenied):
        await source.stat(of_node(blob("example.local")))
    assert [asked.authorization for asked in store.asked] == [None, ME]


@pytest.mark.parametrize("challenge", ['Basic realm="x"', "Negotiate"], ids=["no credential", "unsupported"])
async def test_challenge_without_login_is_reported(open_registry, challenge: str) -> None:
    source, _ = await open_registry(Registry(challenge=challenge, accepts={ME}))
    with pytest.raises(UpstreamDenied) as refusal:
        await source.stat(blob("example.local"))
    assert refusal.value.challenge == challenge


async def test_identity_token_is_exchanged(with_tokens, tmp_path: Path) -> None:
    path = write_auths(tmp_path, {"example.local": {"identitytoken": "IDENTITY"}})
    tokens, registry = TokenServer(), Registry(accepts={"Bearer token-1"})
    source, _, server = await with_tokens(tokens, registry, path, parameters=',service="s"')
    await source.stat(of_node(blob("example.local")))
    asked = server.asked[0]
    assert (asked.method, asked.target, asked.authorization) == ("POST", "/token", None)
    assert sorted(asked.body.decode().split("&")) == [
        "client_id=peerd",
        "grant_type=refresh_token",
        "refresh_token=IDENTITY",
        "scope=repository%3Atest%2Fapp%3Apull",
        "service=s",
    ]


async def test_mirror_does_not_get_password_for_original_registry(open_source, tmp_path: Path) -> None:
    registry = Registry(challenge='Basic realm="x"', accepts=set())
    async with upstream(registry) as mirror:
        auths = {mirror.netloc: {"auth": ME.removeprefix("Basic ")}, "docker.io": {"auth": BOB.removeprefix("Basic ")}}
        path = write_auths(tmp_path, auths)
        source = await open_source(UpstreamConfig(registries={"docker.io": mirror.url}, auth_file=path))
        with pytest.raises(UpstreamDenied):
            await source.stat(of_node(blob("docker.io")))
        assert [asked.authorization for asked in mirror.asked] == [None, ME]


async def test_slow_credential_helper_leaves_threads_for_dns(
    open_registry, auth: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running: list[int] = [0]

    def find(*_: object) -> list[Credential]:
        running.append(running[-1] + 1)
        sleep(0.02)
        running.append(running[-1] - 1)
        return []

    monkeypatch.setattr(CredentialFile, "find", find)
    source, _ = await open_registry(Registry(challenge='Basic realm="x"', accepts=set()), auth)
    stats = (source.stat(of_node(blob("example.local", f"test/app{number}"))) for number in range(10))
    assert all(isinstance(one, UpstreamDenied) for one in await asyncio.gather(*stats, return_exceptions=True))
    assert 0 < max(running) < 4


async def test_refresh_token_as_password(with_tokens, tmp_path: Path) -> None:
    """Azure's registries accept a refresh token as the password of this user name."""
    user = "00000000-0000-0000-0000-000000000000"
    path = write_auths(tmp_path, {"example.local": {"username": user, "password": "REFRESH"}})
    tokens, registry = TokenServer(accepts=basic(user, "REFRESH")), Registry(accepts={"Bearer token-1"})
    source, _, _ = await with_tokens(tokens, registry, path, parameters=',service="s"')
    assert (await source.stat(of_node(blob("example.local")))).size == len(BLOB)


async def test_credential_of_client_is_sent_at_once(open_registry, auth: Path) -> None:
    source, store = await open_registry(Registry(challenge='Basic realm="x"', accepts={ME, BOB}), auth)
    await source.stat(blob("example.local", authorization=BOB))
    assert [asked.authorization for asked in store.asked] == [BOB]


async def test_password_of_client_gets_separate_token(with_tokens, auth: Path) -> None:
    tokens, registry = TokenServer(accepts=BOB), Registry(accepts={"Bearer token-1", "Bearer token-2"})
    source, store, server = await with_tokens(tokens, registry, auth)
    await source.stat(blob("example.local", authorization=BOB))
    await source.stat(blob("example.local", authorization=BOB))
    assert [asked.authorization for asked in server.asked] == [BOB]
    assert [asked.authorization for asked in store.asked] == [BOB, "Bearer token-1", "Bearer token-1"]
    tokens.accepts = ME
    await source.stat(of_node(blob("example.local")))
    assert [asked.authorization for asked in server.asked] == [BOB, ME]


async def test_bearer_token_of_client_is_not_sent_to_token_server(with_tokens) -> None:
    source, store, server = await with_tokens(TokenServer(), Registry(accepts={"Bearer token-1"}))
    with pytest.raises(UpstreamDenied):
        await source.stat(blob("example.local", authorization="Bearer OWN"))
    assert ([asked.authorization for asked in store.asked], server.asked) == (["Bearer OWN"], [])


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_no_refusal_is_remembered(open_registry, status: int) -> None:
    source, _ = await open_registry(in_turn(always(response(status, Content_Type="application/json")), Registry()))
    with pytest.raises((UpstreamDenied, ContentUnknown)):
        await source.stat(blob("example.local"))
    assert (await source.stat(blob("example.local"))).size == len(BLOB)


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(response(503), id="503"),
        pytest.param(response(200, b"<html>", Content_Type="text/html"), id="a maintenance page"),
        pytest.param(response(404, b"404 page not found", Content_Type="text/plain"), id="an ingress's 404"),
    ],
)
async def test_login_without_a_verdict_is_an_outage(with_tokens, answer: bytes) -> None:
    source, _, _ = await with_tokens(TokenServer(answer=answer), Registry(accepts=set()))
    with pytest.raises(UpstreamDown):
        await source.stat(blob("example.local", authorization=BOB))


@pytest.mark.parametrize(
    ("without_scope", "is_rejected"),
    [
        pytest.param(response(401), True, id="a deleted account"),
        pytest.param(response(200, b'{"token": "token-1"}'), False, id="only this repository"),
        pytest.param(response(403, Content_Type="application/json"), False, id="a scope is required"),
        pytest.param(response(429), False, id="no verdict"),
    ],
)
async def test_password_is_rejected_only_by_401_to_a_login_without_scope(
    with_tokens, without_scope: bytes, is_rejected: bool
) -> None:
    async def tokens(asked: Asked, wire: Wire) -> None:
        await wire.send(response(401) if "scope=" in asked.target else without_scope)

    source, _, _ = await with_tokens(tokens, Registry(accepts={"Bearer token-1"}))
    assert await source.registries.rejects_password(blob("example.local", authorization=BOB)) is is_rejected


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(response(200, b"not JSON"), id="not JSON"),
        pytest.param(response(200, b"[]"), id="not an object"),
        pytest.param(response(200, b"{}"), id="no token"),
        pytest.param(response(200, b'{"token": 5}'), id="a number"),
        pytest.param(response(200, b'{"token": "a\\r\\nX: y"}'), id="a line end"),
        pytest.param(response(200, b'{"token": "t", "expires_in": "soon"}'), id="invalid expiry"),
        pytest.param(response(200, b'{"token": "t", "expires_in": 1' + b"0" * 400 + b"}"), id="expiry beyond a float"),
        pytest.param(response(200, b'{"token": "t", "expires_in": NaN}'), id="expiry that is not a number"),
        pytest.param(response(200, b'{"token": "' + b"t" * 300_000 + b'"}'), id="too long"),
        pytest.param(response(500), id="500"),
    ],
)
async def test_invalid_responses_of_token_server(with_tokens, answer: bytes) -> None:
    source, _, _ = await with_tokens(TokenServer(answer=answer), Registry(accepts=set()))
    with pytest.raises(UpstreamUnavailable):
        await source.stat(blob("example.local"))


async def test_token_server_refuses(with_tokens, auth: Path) -> None:
    source, _, _ = await with_tokens(TokenServer(accepts="nobody"), Registry(accepts=set()), auth)
    with pytest.raises(UpstreamDenied):
        await source.manifest(of_node(manifest("example.local")))


@pytest.mark.parametrize(
    "realm",
    [
        pytest.param(f"http://{FORBIDDEN_HOST}:{{port}}/token", id="unlisted address"),
        pytest.param("http://2130706434:{port}/token", id="unlisted address as a number"),
        pytest.param("file:///token", id="file URL"),
    ],
)
async def test_forbidden_realms(open_source, auth: Path, realm: str) -> None:
    registry = Registry(accepts=set())
    refused: list[str] = []
    async with upstream(registry) as store:
        source = await open_source(configured(store.port, auth), on_refused=refused.append)
        with trap() as port:
            registry.challenge = f'Bearer realm="{realm.format(port=port)}"'
            with pytest.raises(UpstreamForbidden):
                await source.stat(of_node(blob("example.local")))
        assert len(refused) == 1


async def test_errors_and_logs_contain_no_token(with_tokens, auth: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(0)
    source, _, _ = await with_tokens(TokenServer(accepts=ME), Registry(accepts=set()), auth)
    with pytest.raises(UpstreamDenied) as refusal:
        await source.stat(of_node(blob("example.local")))
    output = f"{refusal.value!r} {caplog.text}"
    assert "token-" not in output
    assert ME.removeprefix("Basic ") not in output
