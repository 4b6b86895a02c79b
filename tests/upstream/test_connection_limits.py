"""Transfers from servers that limit the number of connections."""

import asyncio
import random

import pytest

from app.upstream.messages import Answer, Hop
from app.upstream.policy.url import UpstreamUrl
from app.upstream.retry import RetryPolicy
from app.upstream.source import UpstreamSource
from tests.upstream.conversation import Asked, Wire, part, response, upstream
from tests.upstream.reading import VirtualTime, content, etag, fetch, file

DATA = random.Random(1).randbytes(8000)
HOP = Hop(UpstreamUrl.parse("https://a.example/x"))


@pytest.mark.parametrize("status", [429, 503])
async def test_server_that_allows_one_connection(source: UpstreamSource, time: VirtualTime, status: int) -> None:
    running = 0

    async def script(asked: Asked, wire: Wire) -> None:
        nonlocal running
        if running:
            await wire.send(response(status))
            return
        running += 1
        await asyncio.sleep(0.02)
        running -= 1
        await wire.send(part(DATA, asked, ETag='"e"'))

    async with upstream(script) as store:
        what = content(file(f"{store.url}/x"), len(DATA), etag('"e"'))
        parts = await asyncio.gather(*(fetch(source, what, start, start + 1000) for start in range(0, 8000, 1000)))
    assert b"".join(parts) == DATA
    assert time.pauses == [], "each transfer waited for another one, not for a random time"


@pytest.mark.parametrize("headers", [{}, {"Retry-After": "5"}], ids=["no reason", "a rate limit"])
async def test_server_that_refuses_everything_is_asked_once_by_each_transfer(headers: dict[str, str]) -> None:
    gates, asked = RetryPolicy().gates, 0

    async def transfer(_hop: Hop) -> Answer:
        nonlocal asked
        asked += 1
        await asyncio.sleep(0.001)
        return Answer(503, headers)

    answers = await asyncio.gather(*(gates.transfer(HOP, transfer) for _ in range(8)))
    assert ({answer.status for answer in answers}, asked) == ({503}, 8)


async def test_cancelled_transfers_leave_no_place_occupied() -> None:
    gates, may_end, running = RetryPolicy().gates, asyncio.Event(), 0

    async def transfer(_hop: Hop) -> Answer:
        nonlocal running
        if running:
            return Answer(503, {})
        running += 1
        try:
            await may_end.wait()
        finally:
            running -= 1
        return Answer(200, {})

    tasks = [asyncio.create_task(gates.transfer(HOP, transfer)) for _ in range(5)]
    await asyncio.sleep(0.01)
    for task in (tasks[2], tasks[0], tasks[1]):  # A waiting one, the running one, and the next.
        task.cancel()
        await asyncio.wait({task})
    may_end.set()
    assert [(await task).status for task in tasks[3:]] == [200, 200]
    assert (await gates.transfer(HOP, transfer)).status == 200


async def test_file_that_is_always_refused_is_not_repeated_for_as_long_as_there_are_other_transfers() -> None:
    gates, asked, is_over = RetryPolicy().gates, 0, False

    async def transfer(_hop: Hop) -> Answer:
        await asyncio.sleep(0.001)
        return Answer(206, {})

    async def refused(_hop: Hop) -> Answer:
        nonlocal asked
        asked += 1
        return Answer(503, {})

    async def others() -> None:
        while not is_over:
            await gates.transfer(HOP, transfer)

    async with asyncio.timeout(5), asyncio.TaskGroup() as tasks:
        for _ in range(4):
            tasks.create_task(others())
        await asyncio.sleep(0)
        assert (await gates.transfer(HOP, refused)).status == 503
        is_over = True
    assert asked <= 3
