"""The time limit for the first byte of a mirror response."""

import asyncio
import itertools
from typing import Any

import pytest

from app.routes.responses.sending import _Patience


async def test_progress_at_the_moment_of_the_timeout_is_too_late() -> None:
    loop, failures = asyncio.get_running_loop(), list[Any]()
    loop.set_exception_handler(lambda _, context: failures.append(context))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            patience = _Patience(limit, itertools.count().__next__, 60.0)
            limit.reschedule(loop.time())
            loop.call_soon(patience._look_again)
            await asyncio.sleep(60)
    assert not failures
