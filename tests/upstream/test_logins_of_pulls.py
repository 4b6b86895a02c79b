"""Each pull logs in once, with a new token, and only after containerd has had the chance to send its secret."""

from dataclasses import replace

import pytest

from app.content.location import Login, ManifestInRegistry
from app.content.pull_token import PullToken
from app.errors import LoginWanted, PeerdError, UpstreamDenied, UpstreamDown
from tests.support.ports import free_port
from tests.upstream.conversation import response
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob, manifest

NAME, SECRET = "example.local", basic("pod")
TOKENS = {f"Bearer token-{number}" for number in range(1, 5)}
BEFORE_LOGIN = replace(manifest(NAME), login=Login(is_new=True, stops_at_challenge=True))


def pull_token(nonce: int, secret: str = SECRET) -> str:
    return f"Bearer {PullToken(str(nonce), NAME, secret).text}"


def beginning(authorization: str | None = None) -> ManifestInRegistry:
    """The request with which a pull begins."""
    return replace(manifest(NAME, authorization=authorization), login=Login(is_new=True))


@pytest.mark.parametrize("secret", [None, SECRET], ids=["anonymous", "with a secret"])
async def test_each_pull_gets_one_new_token(with_tokens, secret: str | None) -> None:
    source, store, _ = await with_tokens(TokenServer(accepts=secret), Registry(accepts=TOKENS))
    for nonce in range(2):
        authorization = secret and pull_token(nonce)
        await source.manifest_stat(beginning(authorization))
        await source.stat(blob(NAME, authorization=authorization))
    assert [one.authorization for one in store.asked] == [None, *["Bearer token-1"] * 2, *["Bearer token-2"] * 2]


async def test_pull_gets_no_denial_from_memory(with_tokens) -> None:
    registry = Registry(accepts={"Bearer token-2"})
    source, _, _ = await with_tokens(TokenServer(), registry)
    with pytest.raises(UpstreamDenied):
        await source.manifest_stat(beginning())
    await source.manifest_stat(beginning())


async def test_pull_that_needs_no_login_gets_no_denial_of_a_layer_from_memory(with_tokens) -> None:
    registry = Registry(accepts=set())
    source, _, _ = await with_tokens(TokenServer(), registry)
    registry.challenge = 'Basic realm="registry"'
    with pytest.raises(UpstreamDenied):
        await source.stat(blob(NAME))
    registry.accepts = None
    await source.manifest_stat(BEFORE_LOGIN)
    assert (await source.stat(blob(NAME))).size == len(BLOB)


async def test_challenge_is_remembered_for_a_minute(with_tokens, time) -> None:
    source, store, _ = await with_tokens(TokenServer(), Registry(accepts=TOKENS))
    for pause in (59, 2, 0):
        await source.manifest_stat(beginning())
        time.now += pause
    expected = [None, "Bearer token-1", "Bearer token-2", None, "Bearer token-3"]
    assert [one.authorization for one in store.asked] == expected


async def test_challenge_is_no_sign_of_life(with_tokens) -> None:
    """Otherwise each new pull would restart the wait for a registry whose logins hang."""
    source, _, _ = await with_tokens(TokenServer(), Registry(accepts=TOKENS))
    outage = source.hosts.keep(NAME).outage
    for _ in range(2):
        with pytest.raises(LoginWanted):
            await source.manifest_stat(BEFORE_LOGIN)
    assert source.hosts.get(NAME).outage is outage
    await source.manifest_stat(beginning())
    assert source.hosts.get(NAME).outage is not outage


async def test_challenge_is_forgotten_if_its_token_server_is_down(with_tokens) -> None:
    registry = Registry(accepts=TOKENS)
    source, _, _ = await with_tokens(TokenServer(), registry)
    working, registry.challenge = registry.challenge, f'Bearer realm="http://127.0.0.1:{free_port()}/token"'
    with pytest.raises(UpstreamDown):
        await source.manifest_stat(beginning())
    registry.challenge = working
    await source.manifest_stat(beginning())


async def test_challenge_of_one_repository_is_not_used_for_another(with_tokens) -> None:
    source, store, _ = await with_tokens(TokenServer(), Registry(accepts=TOKENS))
    for repository in ("one", "other"):
        await source.manifest_stat(replace(beginning(), repository=repository))
    assert [one.authorization for one in store.asked] == [None, "Bearer token-1", None, "Bearer token-2"]


async def test_challenge_for_a_password_is_not_remembered(open_registry) -> None:
    """The registry's 401 is its verdict on anonymous clients."""
    registry = Registry('Basic realm="x"', accepts={SECRET})
    source, _ = await open_registry(registry)
    with pytest.raises(UpstreamDenied) as denial:
        await source.manifest_stat(BEFORE_LOGIN)
    assert not isinstance(denial.value, LoginWanted)
    registry.accepts = None
    await source.manifest_stat(BEFORE_LOGIN)


async def test_containerd_is_asked_for_its_secret_before_any_token_is_used(with_tokens) -> None:
    registry = Registry(accepts=TOKENS)
    source, store, server = await with_tokens(TokenServer(), registry)
    for _ in range(2):
        with pytest.raises(LoginWanted) as wanted:
            await source.manifest_stat(BEFORE_LOGIN)
        assert wanted.value.challenge == registry.challenge
        await source.manifest_stat(beginning())
    assert [one.authorization for one in store.asked] == [None, "Bearer token-1", "Bearer token-2"]
    assert len(server.asked) == 2


@pytest.mark.parametrize(
    ("secret", "seconds", "token"),
    [
        pytest.param(SECRET, 9, "token-1", id="the same pull"),
        pytest.param(SECRET, 11, "token-2", id="too late"),
        pytest.param(basic("pod", "other"), 0, "token-2", id="another password"),
    ],
)
async def test_second_pull_token_of_a_pull_takes_over_its_login(
    with_tokens, time, secret: str, seconds: int, token: str
) -> None:
    tokens = TokenServer(accepts=SECRET)
    source, store, _ = await with_tokens(tokens, Registry(accepts=TOKENS))
    await source.manifest_stat(beginning(pull_token(1)))
    tokens.accepts = secret
    time.now += seconds
    await source.stat(blob(NAME, authorization=pull_token(2, secret)))
    assert store.asked[-1].authorization == f"Bearer {token}"


async def test_login_is_not_taken_over_after_its_secret_was_denied(with_tokens) -> None:
    tokens = TokenServer(accepts=SECRET)
    source, _, _ = await with_tokens(tokens, Registry(accepts=TOKENS))
    await source.manifest_stat(beginning(pull_token(1)))
    tokens.accepts = basic("pod", "rotated")
    with pytest.raises(UpstreamDenied):
        await source.manifest_stat(beginning(pull_token(2)))
    with pytest.raises(UpstreamDenied):
        await source.stat(blob(NAME, authorization=pull_token(3)))


async def test_login_that_is_taken_over_keeps_its_age(with_tokens, time) -> None:
    """Otherwise its verdict could end a denial that came in between."""
    source, _, _ = await with_tokens(TokenServer(accepts=SECRET), Registry(accepts=TOKENS))
    await source.manifest_stat(beginning(pull_token(1)))
    time.now += 8
    assert await source.registries.login_age_seconds(blob(NAME, authorization=pull_token(2))) == pytest.approx(8)


@pytest.mark.parametrize("status", [401, 429, 503])
async def test_failed_login_of_a_new_pull_leaves_the_token_of_a_running_one(with_tokens, status: int) -> None:
    tokens = TokenServer()
    source, _, _ = await with_tokens(tokens, Registry(accepts={"Bearer token-1"}))
    await source.manifest_stat(beginning())
    tokens.answer = response(status)
    with pytest.raises(PeerdError):
        await source.manifest_stat(beginning())
    assert (await source.stat(blob(NAME))).size == len(BLOB)
