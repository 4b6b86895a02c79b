"""One pass through a file whose upstream does not support ranges."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from app.cache.entry import Entry
from app.cache.layout import Meta
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.fetching import sequential
from app.fetching.limit import no_limits
from app.fetching.sequential import Stream

CHUNK = 100


def sequential_stream(fetch: Any = None, claim: Any = lambda _stream, _index: None) -> Stream:
    return Stream(
        Entry(Meta(key=ContentKey("url:" + 64 * "a"), size=10 * CHUNK, chunk_size=CHUNK), None),
        cast("Any", SimpleNamespace(name="upstream", fetch=fetch)),
        limits=no_limits(Tasks()),
        ahead=2,
        claim=claim,
        land=lambda _fill, _sink: None,
        received=lambda *_: None,
    )


async def test_pass_is_not_idle_directly_after_a_request() -> None:
    """A request for an earlier chunk stops an idle pass, and the readers who wait for that pass would fail."""
    stream = sequential_stream()
    writing = asyncio.create_task(asyncio.to_thread(stream.write, bytes(10 * CHUNK)))
    async with asyncio.timeout(30):
        while not stream.idle:
            await asyncio.sleep(0.001)
        assert stream.next_chunk == 2
        assert stream.want(5)
        assert not stream.idle
        while not stream.idle:
            await asyncio.sleep(0.001)
        assert stream.next_chunk == 7
        assert not stream.want(3)
        assert stream.want(9)
        await writing
    assert not stream.idle


async def test_blocked_event_loop_is_reported_as_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequential, "LOOP_SECONDS", 0.01)
    stream = sequential_stream(
        fetch=lambda span, sink: asyncio.to_thread(sink.write, bytes(len(span))),
        claim=lambda _stream, _index: time.sleep(0.2),
    )
    await stream.drive()
    assert "event loop did not respond" in str(stream.error)
