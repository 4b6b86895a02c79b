"""With the secret in a pull token, peerd logs in where and when containerd would."""

import pytest

from app.content.pull_token import PullToken
from app.errors import UpstreamDenied
from app.upstream.config import UpstreamConfig
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob

NAME, SECRET = "example.local", basic("pod")
FIRST, SECOND = (blob(NAME, authorization=f"Bearer {PullToken(nonce, NAME, SECRET).text}") for nonce in "12")


async def test_each_pull_logs_in_once_and_only_at_the_token_server(with_tokens, time) -> None:
    registry = Registry(accepts={"Bearer token-1", "Bearer token-2"})
    source, store, server = await with_tokens(TokenServer(accepts=SECRET), registry)
    for location in (FIRST, FIRST, SECOND):
        await source.stat(location)
        time.now += 10
    assert [one.authorization for one in server.asked] == [SECRET, SECRET]
    assert {one.authorization for one in store.asked} == {None, *registry.accepts}
    assert [await source.registries.login_age_seconds(one) for one in (FIRST, SECOND)] == pytest.approx([30, 10])


@pytest.mark.parametrize(("expires_in", "seconds"), [(300, 280), (None, 3500), (86400, 3500)])
async def test_pull_keeps_its_token_for_its_lifetime_but_a_new_pull_logs_in(
    with_tokens, time, expires_in: int | None, seconds: int
) -> None:
    tokens = TokenServer(accepts=SECRET, expires_in=expires_in)
    source, _, _ = await with_tokens(tokens, Registry(accepts={"Bearer token-1"}))
    await source.stat(FIRST)
    tokens.accepts = basic("pod", "rotated")
    time.now += seconds
    assert (await source.stat(FIRST)).size == len(BLOB)
    with pytest.raises(UpstreamDenied):
        await source.stat(SECOND)
    time.now += 101
    with pytest.raises(UpstreamDenied):
        await source.stat(FIRST)


async def test_pull_replaces_a_token_that_the_registry_rejects(with_tokens, time) -> None:
    registry = Registry(accepts={"Bearer token-1"})
    source, _, _ = await with_tokens(TokenServer(accepts=SECRET, expires_in=None), registry)
    await source.stat(FIRST)
    registry.accepts = {"Bearer token-2"}
    time.now += 300
    assert (await source.stat(FIRST)).size == len(BLOB)


async def test_token_for_a_password_outside_a_pull_token_lasts_a_minute(with_tokens, time) -> None:
    tokens = TokenServer(accepts=SECRET)
    source, _, _ = await with_tokens(tokens, Registry(accepts={"Bearer token-1"}))
    await source.stat(blob(NAME, authorization=SECRET))
    tokens.accepts = basic("pod", "rotated")
    time.now += 61
    with pytest.raises(UpstreamDenied):
        await source.stat(blob(NAME, authorization=SECRET))


async def test_request_fails_one_login_even_if_the_registry_offers_two(with_tokens) -> None:
    source, store, server = await with_tokens(TokenServer(), Registry(accepts=set()), parameters=', Basic realm="x"')
    for location in (FIRST, SECOND):
        with pytest.raises(UpstreamDenied):
            await source.stat(location)
    assert [one.authorization for one in server.asked] == [SECRET, SECRET]
    assert SECRET not in {one.authorization for one in store.asked}


async def test_registry_without_tokens_gets_the_password_after_each_challenge(open_registry) -> None:
    source, store = await open_registry(Registry('Basic realm="x"', accepts={SECRET}))
    for _ in range(2):
        await source.stat(FIRST)
    assert [one.authorization for one in store.asked] == [None, SECRET] * 2


async def test_replacement_of_a_registry_gets_no_secret(open_source, serve) -> None:
    store = await serve(Registry('Basic realm="x"', accepts={SECRET}))
    source = await open_source(UpstreamConfig({"docker.io": store.url}))
    with pytest.raises(UpstreamDenied):
        await source.stat(blob("docker.io", authorization=f"Bearer {PullToken('1', 'docker.io', SECRET).text}"))
    assert {one.authorization for one in store.asked} == {None}


@pytest.mark.parametrize("status", [400, 404, 405])
async def test_token_server_that_takes_only_forms(with_tokens, status: int) -> None:
    async def tokens(asked: Asked, wire: Wire) -> None:
        is_valid = {b"grant_type=password", b"username=pod", b"password=password"} <= set(asked.body.split(b"&"))
        refusal = response(status, Content_Type="application/json")
        await wire.send(response(200, b'{"access_token": "valid"}') if is_valid else refusal)

    registry = Registry(accepts={"Bearer valid"})
    source, _, _ = await with_tokens(tokens, registry)
    with pytest.raises(UpstreamDenied) as refusal:
        await source.stat(blob(NAME))
    assert refusal.value.challenge == registry.challenge
    assert (await source.stat(FIRST)).size == len(BLOB)
