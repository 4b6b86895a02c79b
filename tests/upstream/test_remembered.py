import asyncio

import pytest

from app.upstream.ttl_cache import Remembered


async def test_put_get_forget() -> None:
    remembered: Remembered[str] = Remembered()
    assert await remembered.get("k") is None
    await remembered.put("k", "v", 60)
    assert await remembered.get("k") == "v"
    await remembered.forget("k")
    assert await remembered.get("k") is None
    await remembered.forget("k")


async def test_value_without_time_to_live_is_not_stored() -> None:
    remembered: Remembered[str] = Remembered()
    await remembered.put("k", "v", 0)
    await remembered.put("k", "v", -5)
    assert await remembered.get("k") is None


async def test_value_expires() -> None:
    remembered: Remembered[str] = Remembered()
    await remembered.put("k", "v", 0.01)
    async with asyncio.timeout(10):
        while await remembered.get("k") is not None:
            await asyncio.sleep(0.005)


async def test_oldest_value_is_evicted() -> None:
    remembered: Remembered[int] = Remembered(entries_max=3)
    for number in range(3):
        await remembered.put(str(number), number, 60)
    await remembered.put("0", 10, 60)
    await remembered.put("3", 3, 60)
    assert [await remembered.get(key) for key in "0123"] == [10, None, 2, 3]


async def test_concurrent_calls_share_one_request() -> None:
    remembered: Remembered[str] = Remembered()
    calls, may_end = 0, asyncio.Event()

    async def ask() -> str:
        nonlocal calls
        calls += 1
        await may_end.wait()
        return "v"

    async with asyncio.TaskGroup() as tasks:
        waiting = [tasks.create_task(remembered.once("k", ask)) for _ in range(10)]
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
    remembered: Remembered[str] = Remembered()

    async def ask() -> str:
        await asyncio.sleep(0)
        raise LookupError("no")

    results = await asyncio.gather(*(remembered.once("k", ask) for _ in range(3)), return_exceptions=True)
    assert [type(result) for result in results] == [LookupError] * 3
    with pytest.raises(LookupError):
        await remembered.once("k", ask)
