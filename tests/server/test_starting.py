"""What clients get while a node starts."""

import asyncio
import socket

import httpx
import pytest
from starlette.responses import PlainTextResponse

from app.server.build import Listeners


@pytest.mark.parametrize(("starts", "text"), [(True, "served"), (False, "the node could not start\n")])
async def test_healthz_answers_at_once_and_other_requests_wait(starts: bool, text: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as bound:
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        async with httpx.AsyncClient(base_url=url, timeout=30, trust_env=False) as client:
            async with Listeners({"http": bound}, drain_seconds=30) as listeners:
                pull = asyncio.create_task(client.get("/v2/"))
                for _ in range(3):
                    assert (await client.get("/healthz")).text == "ok\n"
                assert not pull.done()
                if starts:
                    listeners.serve(http=PlainTextResponse("served"))
            assert (await pull).text == text
