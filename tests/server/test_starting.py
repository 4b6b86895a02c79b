"""What clients get while a node starts."""

import asyncio
import os
import socket
import ssl
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
from starlette.responses import PlainTextResponse

from app.cache.layout import META_FILE, Layout
from app.content.digest import Digest
from app.content.key import ContentKey
from app.routes.responses.clients import falls_back
from app.server.build import Listeners
from tests.support.nodes import end_node, start_node
from tests.support.ports import free_port
from tests.support.wire import Wire


@pytest.mark.parametrize(("starts", "text"), [(True, "served"), (False, "the node could not start\n")])
async def test_healthz_answers_at_once_and_other_requests_wait(starts: bool, text: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as bound:
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        async with httpx.AsyncClient(base_url=url, timeout=30, trust_env=False) as client:
            async with Listeners({"http": bound}, 30, falls_back, ssl.create_default_context) as listeners:
                pull = asyncio.create_task(client.get("/v2/"))
                for _ in range(3):
                    assert (await client.get("/healthz")).text == "ok\n"
                assert not pull.done()
                if starts:
                    listeners.serve(http=PlainTextResponse("served"))
            assert (await pull).text == text


@pytest.mark.system
def test_probe_passes_while_the_cache_is_loaded_from_a_slow_disk(tmp_path: Path) -> None:
    """One file of the cache is a pipe, so the node's read lasts until the test closes the other end."""
    slow_file = Layout(tmp_path / "node").content(ContentKey(str(Digest.of(b"")))) / META_FILE
    slow_file.parent.mkdir(parents=True)
    os.mkfifo(slow_file)

    def other_end() -> int | None:
        with suppress(OSError):  # Until there is a reader.
            return os.open(slow_file, os.O_WRONLY | os.O_NONBLOCK)
        return None

    port = free_port()
    node = start_node(tmp_path, "node", "127.0.0.1", ["--membership", "static", "--metrics-addr", f"127.0.0.1:{port}"])
    with ExitStack() as stack:
        stack.callback(end_node, node)
        descriptor = node.program.wait_until(other_end, "loading its cache")
        assert descriptor is not None
        with os.fdopen(descriptor, "w"), Wire("127.0.0.1", port) as probe:
            assert probe.ask("/healthz").status == 200
        node.program.wait_until_ready()


async def test_containerd_does_not_wait_for_a_long_start() -> None:
    containerd = {"User-Agent": "containerd/2.1.0"}
    with socket.create_server(("127.0.0.1", 0)) as bound:
        url = f"http://127.0.0.1:{bound.getsockname()[1]}/v2/app/manifests/1"
        async with (
            httpx.AsyncClient(timeout=30, trust_env=False) as client,
            Listeners({"http": bound}, 30, falls_back, ssl.create_default_context) as listeners,
        ):
            without_fallback = asyncio.create_task(client.get(url))
            for _ in range(3):
                assert (await client.get(url, headers=containerd)).status_code == 503
            listeners.serve(http=PlainTextResponse("served"))
            assert (await without_fallback).text == "served"
            assert (await client.get(url, headers=containerd)).text == "served"
