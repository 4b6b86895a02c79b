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
from app.fetching.sequential import SequentialRun

CHUNK = 100


def sequential_run(fetch: Any = None, claim: Any = lambda _run, _index: None) -> SequentialRun:
    return SequentialRun(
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
    run = sequential_run()
    writing = asyncio.create_task(asyncio.to_thread(run.write, bytes(10 * CHUNK)))
    async with asyncio.timeout(30):
        while not run.idle:
            await asyncio.sleep(0.001)
        assert run.next_chunk == 2
        assert run.want(5)
        assert not run.idle
        while not run.idle:
            await asyncio.sleep(0.001)
        assert run.next_chunk == 7
        assert not run.want(3)
        assert run.want(9)
        await writing
    assert not run.idle


async def test_blocked_event_loop_is_reported_as_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequential, "LOOP_SECONDS", 0.01)
    run = sequential_run(
        fetch=lambda span, sink: asyncio.to_thread(sink.write, bytes(len(span))),
        claim=lambda _run, _index: time.sleep(0.2),
    )
    await run.drive()
    assert "event loop did not respond" in str(run.error)
