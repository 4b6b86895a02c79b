"""The request without a credential that tells an outage from a slow response."""

import pytest

from app.upstream.hosts import Probed
from tests.upstream.conversation import reset, response
from tests.upstream.registry import Registry, TokenServer, basic, blob

PRIVATE = blob("example.local", authorization=basic("pod"))


@pytest.mark.parametrize(
    ("status", "expected"),
    [*((one, Probed.UP) for one in (200, 401, 405, 429, 500, 501)), *((one, Probed.DOWN) for one in (502, 503, 522))],
)
async def test_registry_is_down_if_its_token_server_is(with_tokens, status: int, expected: Probed) -> None:
    source, store, server = await with_tokens(TokenServer(answer=response(status)), Registry(accepts=set()))
    assert await source.probe(PRIVATE, 30) is expected
    assert [one.authorization for one in (*store.asked, *server.asked)] == [None, None]


async def test_token_server_without_a_response_is_down(with_tokens) -> None:
    source, _, _ = await with_tokens(reset, Registry(accepts=set()))
    assert await source.probe(PRIVATE, 30) is Probed.DOWN


async def test_token_server_that_is_not_allowed_is_not_asked(open_registry, serve) -> None:
    server = await serve(TokenServer(answer=response(503)))
    source, _ = await open_registry(Registry(f'Bearer realm="{server.url}/token"', accepts=set()))
    assert await source.probe(PRIVATE, 30) is Probed.UP
    assert not server.asked
