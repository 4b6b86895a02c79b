import asyncio
import gc
from contextlib import suppress
from weakref import WeakSet

import pytest

from app.concurrency.single_flight import SingleFlight
from tests.support.waiting import until


async def test_concurrent_calls_share_one_request() -> None:
    downloader: SingleFlight[str, str] = SingleFlight()
    calls, may_end = 0, asyncio.Event()

    async def ask() -> str:
        nonlocal calls
        calls += 1
        await may_end.wait()
        return "v"

    async with asyncio.TaskGroup() as tasks:
        waiting = [tasks.create_task(downloader.ask("k", ask)) for _ in range(10)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        await until(lambda: calls >= 2)
        may_end.set()
        await asyncio.wait(waiting)
    assert [task.result() for task in waiting[1:]] == ["v"] * 9
    assert calls == 2, "the first caller was cancelled, and another one took over"


async def test_concurrent_calls_get_same_error() -> None:
    downloader: SingleFlight[str, str] = SingleFlight()

    async def ask() -> str:
        await asyncio.sleep(0)
        raise LookupError("no")

    results = await asyncio.gather(*(downloader.ask("k", ask) for _ in range(3)), return_exceptions=True)
    assert [type(result) for result in results] == [LookupError] * 3
    with pytest.raises(LookupError):
        await downloader.ask("k", ask)


async def test_started_work_is_shared_until_it_ends() -> None:
    downloader: SingleFlight[str, bool] = SingleFlight()
    may_end = asyncio.Event()

    def start(key: str) -> asyncio.Task[bool]:
        return downloader.start(key, lambda: asyncio.create_task(may_end.wait()))

    first, other = start("k"), start("other")
    await asyncio.wait([first], timeout=0)
    assert start("k") is first is not other
    may_end.set()
    await asyncio.wait([first, other])
    assert (later := start("k")) is not first
    assert await later


async def test_error_leaves_no_reference_to_the_frames_of_its_callers() -> None:
    """They may hold files of the cache open."""
    downloader: SingleFlight[str, str] = SingleFlight()
    held: WeakSet[asyncio.Event] = WeakSet()

    async def fail() -> str:
        await asyncio.sleep(0)
        raise LookupError

    async def call() -> None:
        held.add(_local := asyncio.Event())
        with suppress(LookupError):
            await downloader.ask("k", fail)

    gc.disable()
    try:
        await asyncio.gather(call(), call())
        assert not held
    finally:
        gc.enable()
