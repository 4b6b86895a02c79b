"""The time limit for the first byte of a mirror response."""

import asyncio
import itertools
from typing import Any

import pytest

from app.routes.responses.sending import _ProgressTimeout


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
