"""Saves what is in memory to the disk regularly, and a last time when the node stops."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from app.concurrency.timeouts import sleep_until_set

log = logging.getLogger(__name__)

SAVE_SECONDS = 5.0


@asynccontextmanager
async def saved_regularly(what: str, save: Callable[[bool], Awaitable[None]]) -> AsyncIterator[None]:
    """Call `save` every SAVE_SECONDS during this block, and at its end. Its argument is true for the last call.

    An error of `save` is logged as a defect in saving `what`, and the calls continue.
    """
    is_ending = asyncio.Event()

    async def save_until_end() -> None:
        is_last = False
        while not is_last:
            await sleep_until_set(is_ending, SAVE_SECONDS)
            is_last = is_ending.is_set()
            try:
                await save(is_last)
            except Exception:
                log.exception("saving %s failed because of a defect", what)

    # This task is never cancelled. Its thread would continue, and could replace a file after another process has taken
    # over the cache.
    saving = asyncio.create_task(save_until_end(), name=f"save {what}")
    try:
        yield
    finally:
        is_ending.set()
        await saving
