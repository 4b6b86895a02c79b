"""When the reconciler tries a goal again."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.concurrency.tasks import RESTART_SECONDS, Tasks
from app.content.reference import parse_reference
from app.errors import NotCached, UpstreamUnavailable
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.kept_copies import KeptCopies
from app.keep.reconciler import Reconciler
from app.prepare.unpacking import UnpackTarget
from tests.support.virtual_time import in_virtual_time

GOAL = Goal(parse_reference("https://files.test/a"))


def reconciler_of(fetch: Callable[[GoalProgress], Awaitable[None]]) -> tuple[Reconciler, MagicMock]:
    """A reconciler with one goal, and its list."""
    kept = MagicMock(goals={GOAL.id: GOAL})
    reconciler = Reconciler(kept, fetch, MagicMock(), MagicMock(), interval_seconds=60, rng=random.Random(1))
    return reconciler, kept


@pytest.mark.parametrize(("error", "seconds"), [(UpstreamUnavailable, 2), (NotCached, 60)])
async def test_download_that_found_no_room_is_not_repeated_at_once(error: type[Exception], seconds: int) -> None:
    failed: asyncio.Future[GoalProgress] = asyncio.Future()

    async def fetch(progress: GoalProgress) -> None:
        failed.set_result(progress)
        raise error

    reconciler, _ = reconciler_of(fetch)
    clock = asyncio.get_running_loop().time
    began, running = clock(), asyncio.create_task(reconciler.run())
    assert began + 0.9 * seconds <= (await failed).due_at <= clock() + 1.1 * seconds
    running.cancel()


@in_virtual_time
async def test_attempt_that_a_defect_has_interrupted_begins_again() -> None:
    async def fetch(progress: GoalProgress) -> None:
        await asyncio.sleep(5)
        progress.is_checked = True

    reconciler, kept = reconciler_of(fetch)
    async with Tasks() as tasks:
        tasks.keep_running(reconciler.run, name="kept goals")
        await asyncio.sleep(1.5)
        kept.reconcile.side_effect = ZeroDivisionError
        await asyncio.sleep(1)
        kept.reconcile.side_effect = None
        await asyncio.sleep(RESTART_SECONDS + 7)
        assert [one.state for one in reconciler.current()] == ["ready"]


@in_virtual_time
async def test_snapshots_are_taken_over_before_upstream_is_asked_and_the_copy_is_hashed() -> None:
    async def fetch(progress: GoalProgress) -> None:
        await asyncio.sleep(100)
        progress.is_hashed = True
        await asyncio.sleep(100)

    goal, digest = Goal(parse_reference("reg.test/app:v1"), unpack=True), f"sha256:{'a' * 64}"
    kept = MagicMock(goals={goal.id: goal}, kept_copies=KeptCopies(MagicMock(), {goal.id: KeptCopy(digest, 0.0, {})}))
    unpacker = MagicMock(holds=lambda *_: False, take_over=AsyncMock())
    reconciler = Reconciler(kept, fetch, unpacker, MagicMock(), interval_seconds=60, rng=random.Random(1))
    async with Tasks() as tasks:
        tasks.create_task(reconciler.run(), name="kept goals")
        await asyncio.sleep(99)
        assert (unpacker.take_over.called, unpacker.end_take_overs.called) == (True, False)
        await asyncio.sleep(3)
        assert unpacker.end_take_overs.called
    unpacker.take_over.assert_awaited_once_with(
        UnpackTarget(goal.id, is_kept=True), parse_reference(f"reg.test/app:v1@{digest}")
    )


@in_virtual_time
async def test_failing_goal_does_not_keep_the_leases_of_the_previous_process() -> None:
    kept = MagicMock(goals={GOAL.id: GOAL})
    unpacker = MagicMock()
    fetch = AsyncMock(side_effect=UpstreamUnavailable("503"))
    reconciler = Reconciler(kept, fetch, unpacker, MagicMock(), interval_seconds=60, rng=random.Random(1))
    async with Tasks() as tasks:
        tasks.create_task(reconciler.run(), name="kept goals")
        await asyncio.sleep(1.5)
        assert unpacker.end_take_overs.called


@in_virtual_time
async def test_query_shows_a_loss_at_once_and_changes_nothing() -> None:
    async def fetch(progress: GoalProgress) -> None:
        progress.is_checked = True

    reconciler, kept = reconciler_of(fetch)
    async with Tasks() as tasks:
        tasks.create_task(reconciler.run(), name="kept goals")
        await asyncio.sleep(1.5)
        kept.kept_copies.whole.return_value = None
        assert [one.state for one in reconciler.current()] == ["waiting"]
        kept.kept_copies.whole.return_value = MagicMock()
        assert [one.state for one in reconciler.current()] == ["ready"]
