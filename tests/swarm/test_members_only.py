"""Which requests the peer listener accepts without TLS."""

from typing import Any

import pytest
from starlette.responses import PlainTextResponse

from app.swarm.server.members_only import MembersOnly


@pytest.mark.parametrize(
    ("method", "headers", "status"),
    [
        pytest.param("POST", [(b"x-ms-peerd-requestfrompeer", b"true")], 200, id="a node"),
        pytest.param("POST", [(b"content-type", b"text/plain")], 403, id="a web page in a browser on this machine"),
        pytest.param("GET", [], 200, id="a request that changes nothing"),
    ],
)
async def test_post_requests_need_the_header_of_nodes(
    method: str, headers: list[tuple[bytes, bytes]], status: int
) -> None:
    statuses = []

    async def send(message: dict[str, Any]) -> None:
        statuses.append(message.get("status"))

    scope = {"type": "http", "method": method, "path": "/contents/key/lease", "headers": headers}
    await MembersOnly(PlainTextResponse("content"), lambda _name: False, lambda: None)(scope, None, send)
    assert statuses[0] == status
