"""Which clients `--hub-addr` serves."""

import httpx
import pytest
from starlette.responses import PlainTextResponse

from app.server.restricted import pods_only
from app.settings.options import ListenerOptions


async def ask_from(client: str, path: str = "/hf/org/model", **options: str) -> httpx.Response:
    """Call the application directly, so that no packet has the client's address."""
    networks = ListenerOptions.model_validate(options).hub_allow
    app = pods_only(PlainTextResponse("a model"), ["hf"], networks, PlainTextResponse("a file"))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(client, 1))) as session:
        return await session.get(f"http://node{path}", headers={"X-Forwarded-For": "10.0.0.1"})


@pytest.mark.parametrize(
    "client",
    ["10.244.1.7", "172.31.0.1", "192.168.0.1", "100.64.0.1", "127.0.0.2", "::1", "fd00::7", "::ffff:10.0.0.1"],
)
async def test_private_client_is_served(client: str) -> None:
    assert (await ask_from(client)).text == "a model"


@pytest.mark.parametrize("client", ["203.0.113.7", "172.32.0.1", "2001:db8::7", "::ffff:203.0.113.7"])
@pytest.mark.parametrize("path", ["/hf/org/model", "/blobs/http://host/file", "/v2/"])
async def test_other_client_is_refused(client: str, path: str) -> None:
    response = await ask_from(client, path)
    assert (response.status_code, "--hub-allow" in response.text) == (403, True)


@pytest.mark.parametrize(("client", "status"), [("2001:db8::7", 200), ("203.0.113.7", 200), ("10.0.0.1", 403)])
async def test_option_replaces_the_default(client: str, status: int) -> None:
    assert (await ask_from(client, hub_allow="2001:db8::/32 203.0.113.7")).status_code == status
