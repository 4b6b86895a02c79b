"""The time limit for the first byte of a mirror response."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from app.cache.open_file import MemoryFile, Slice
from app.content.source import SourceKind
from app.errors import Unobtainable
from app.routes.responses import sending
from app.routes.responses.sending import _answer, _ProgressTimeout, first_slice
from tests.server.serving import for_clients


async def test_progress_at_the_moment_of_the_timeout_is_too_late() -> None:
    loop, failures = asyncio.get_running_loop(), list[Any]()
    loop.set_exception_handler(lambda _, context: failures.append(context))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            timeout = _ProgressTimeout(limit, itertools.count().__next__, 60.0)
            limit.reschedule(loop.time())
            loop.call_soon(timeout._check)
            await asyncio.sleep(60)
    assert not failures


def late_bytes(arrived: asyncio.Event) -> Callable[..., AsyncGenerator[Slice, None]]:
    async def slices(_wanted: object = None) -> AsyncGenerator[Slice, None]:
        await arrived.wait()
        file = MemoryFile("test")
        file.write(b"late", 0)
        yield Slice(file, 0, 4, SourceKind.PEER)

    return slices


async def test_the_head_is_sent_before_first_bytes_that_are_late_but_make_progress(monkeypatch) -> None:
    monkeypatch.setattr(sending, "HEAD_SECONDS", 0.3)
    arrived = asyncio.Event()
    readable: Any = SimpleNamespace(slices=late_bytes(arrived), progress=itertools.count().__next__)
    transfers: Any = SimpleNamespace(sent=lambda *_: None)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        described: dict[str, Any] = {"size": 4, "ranges": None, "headers": {}, "media_type": "a/b", "transfer": None}
        answer = await _answer(readable, timeout_seconds=0.1, transfers=transfers, life=AsyncExitStack(), **described)
        await answer(scope, receive, send)

    async with for_clients(app) as listener, asyncio.timeout(20):
        reader, writer = await asyncio.open_connection(listener.address.host, listener.address.port)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        arrived.set()
        assert await reader.readexactly(4) == b"late"
        writer.close()


@pytest.mark.parametrize("timeout_seconds", [0.05, 0.4])
async def test_without_progress_no_head_is_sent(monkeypatch, timeout_seconds: float) -> None:
    monkeypatch.setattr(sending, "HEAD_SECONDS", 0.3 if timeout_seconds > 0.3 else 60.0)
    with pytest.raises(Unobtainable):
        await first_slice(late_bytes(asyncio.Event())(), int, timeout_seconds)
