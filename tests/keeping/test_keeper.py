"""When the keeper tries a goal again."""

import asyncio
import random
from unittest.mock import MagicMock

import pytest

from app.errors import NotCached, UpstreamUnavailable
from app.keeping.entries import parse_list
from app.keeping.goal import Progress
from app.keeping.keeper import Keeper


@pytest.mark.parametrize(("error", "seconds"), [(UpstreamUnavailable, 2), (NotCached, 60)])
async def test_download_that_found_no_room_is_not_repeated_at_once(error: type[Exception], seconds: int) -> None:
    failed: asyncio.Future[Progress] = asyncio.Future()

    async def fetch(progress: Progress) -> None:
        failed.set_result(progress)
        raise error

    (entry,), _ = parse_list(b"keep: [{url: 'https://files.test/a'}]")
    source, unused, clock = MagicMock(goals=lambda: [entry.goal]), MagicMock(), asyncio.get_running_loop().time
    keeper = Keeper(
        source,
        fetch,
        unused,
        unused,
        unused,
        is_refused=lambda _goal: False,
        interval_seconds=60,
        rng=random.Random(1),
    )
    began, running = clock(), asyncio.create_task(keeper.run())
    assert began + 0.9 * seconds <= (await failed).due_at <= clock() + 1.1 * seconds
    running.cancel()
