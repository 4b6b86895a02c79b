"""Loops that `Tasks` keeps running."""

import asyncio

import pytest

from app.concurrency.tasks import RESTART_SECONDS, Tasks
from tests.support.virtual_time import in_virtual_time


@in_virtual_time
async def test_loop_restarts_after_each_error_until_it_returns(caplog: pytest.LogCaptureFixture) -> None:
    starts: list[float] = []

    async def fail_twice() -> None:
        starts.append(asyncio.get_running_loop().time())
        if len(starts) <= 2:
            raise RuntimeError("a defect")

    async with Tasks() as tasks:
        tasks.keep_running(fail_twice, name="watching")
        await asyncio.sleep(10 * RESTART_SECONDS)
    assert starts == [0, RESTART_SECONDS, 2 * RESTART_SECONDS]
    assert caplog.messages == ["watching failed, and starts again in 10 s"] * 2


@in_virtual_time
async def test_error_during_cancellation_ends_the_loop(caplog: pytest.LogCaptureFixture) -> None:
    async def fail_at_the_end() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise RuntimeError("a defect")

    async with Tasks() as tasks:
        tasks.keep_running(fail_at_the_end, name="watching")
        await asyncio.sleep(1)
    assert caplog.messages == ["watching failed"]
