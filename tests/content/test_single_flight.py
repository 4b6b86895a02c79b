import asyncio

import pytest

from app.concurrency.single_flight import SingleFlight


async def test_concurrent_calls_share_one_request() -> None:
    flights: SingleFlight[str, str] = SingleFlight()
    calls, may_end = 0, asyncio.Event()

    async def ask() -> str:
        nonlocal calls
        calls += 1
        await may_end.wait()
        return "v"

    async with asyncio.TaskGroup() as tasks:
        waiting = [tasks.create_task(flights.ask("k", ask)) for _ in range(10)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        async with asyncio.timeout(10):
            while calls < 2:
                await asyncio.sleep(0)
        may_end.set()
        await asyncio.wait(waiting)
    assert [task.result() for task in waiting[1:]] == ["v"] * 9
    assert calls == 2, "the first caller was cancelled, and another one took over"


async def test_concurrent_calls_get_same_error() -> None:
    flights: SingleFlight[str, str] = SingleFlight()

    async def ask() -> str:
        await asyncio.sleep(0)
        raise LookupError("no")

    results = await asyncio.gather(*(flights.ask("k", ask) for _ in range(3)), return_exceptions=True)
    assert [type(result) for result in results] == [LookupError] * 3
    with pytest.raises(LookupError):
        await flights.ask("k", ask)
