"""Tests of `sleep_until_set` and `stepped_timeout`."""

import asyncio
import time

import pytest

from app.concurrency.timeouts import STEPS, sleep_until_set, stepped_timeout

SECONDS = 1.0


async def test_sleep_says_whether_the_event_has_ended_it() -> None:
    event = asyncio.Event()
    assert not await sleep_until_set(event, SECONDS)
    asyncio.get_running_loop().call_later(SECONDS, event.set)
    assert await sleep_until_set(event, None)
    assert await sleep_until_set(event, 0)


async def starve(iterations: int) -> None:
    """Make each of these iterations of the event loop outlast the timeout."""
    for _ in range(iterations):
        time.sleep(2 * SECONDS)
        await asyncio.sleep(0)


async def test_expires_on_time_with_enough_cpu_time() -> None:
    began = time.monotonic()
    with pytest.raises(TimeoutError):
        async with stepped_timeout(SECONDS):
            await asyncio.sleep(2 * SECONDS)
    assert time.monotonic() - began == pytest.approx(SECONDS, rel=0.05)


async def test_expires_even_in_a_starved_process() -> None:
    with pytest.raises(TimeoutError):
        async with stepped_timeout(SECONDS):
            await starve(10 * STEPS)


async def test_does_not_expire_after_its_block(caplog: pytest.LogCaptureFixture) -> None:
    async with stepped_timeout(SECONDS):
        await asyncio.sleep(SECONDS / 2)
    await asyncio.sleep(SECONDS)
    assert not caplog.records
