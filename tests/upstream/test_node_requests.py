"""Requests that check no client's access use the node credential, and are anonymous only if that is denied."""

import pytest

from app.access.node_requests import send_for_node
from app.errors import UpstreamDenied
from tests.upstream.conversation import Asked, Wire, response
from tests.upstream.registry import BLOB, Registry, TokenServer, basic, blob

LAYER = blob("example.local")


@pytest.mark.parametrize("status", [400, 401, 403])
async def test_public_image_with_an_expired_node_credential(with_tokens, auth, status: int) -> None:
    async def tokens(asked: Asked, wire: Wire) -> None:
        await wire.send(response(status, b"{}") if asked.authorization else response(200, b'{"token": "public"}'))

    source, _, server = await with_tokens(tokens, Registry(accepts={"Bearer public"}), auth)
    assert (await send_for_node(source, source.stat, LAYER)).size == len(BLOB)
    assert [one.authorization for one in server.asked] == [basic("me"), None]


async def test_denied_secret_is_not_replaced(with_tokens, auth) -> None:
    source, _, server = await with_tokens(TokenServer(accepts=basic("me")), Registry(accepts={"Bearer token-2"}), auth)
    with pytest.raises(UpstreamDenied):
        await send_for_node(source, source.stat, blob("example.local", authorization=basic("pod")))
    assert [one.authorization for one in server.asked] == [basic("pod")]
