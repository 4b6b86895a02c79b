"""When the reconciler tries a goal again."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from app.concurrency.tasks import RESTART_SECONDS, Tasks
from app.content.reference import parse_reference
from app.errors import NotCached, UpstreamUnavailable
from app.keep.goal import Goal, GoalProgress
from app.keep.reconciler import Reconciler
from app.prepare.unpacking import UnpackTarget
from tests.keep.one_copy import COPY, OneCopy
from tests.support.virtual_time import in_virtual_time


def reconciler_of(
    node: OneCopy, fetch: Callable[[GoalProgress], Awaitable[None]], unpacker: Mock | None = None
) -> Reconciler:
    return Reconciler(node.list, fetch, unpacker or Mock(), node.facts, interval_seconds=60, rng=random.Random(1))


@pytest.mark.parametrize(("error", "seconds"), [(UpstreamUnavailable, 2), (NotCached, 60)])
async def test_download_that_found_no_room_is_not_repeated_at_once(
    tmp_path: Path, error: type[Exception], seconds: int
) -> None:
    failed: asyncio.Future[GoalProgress] = asyncio.Future()

    async def fetch(progress: GoalProgress) -> None:
        failed.set_result(progress)
        raise error

    reconciler = reconciler_of(OneCopy(tmp_path), fetch)
    clock = asyncio.get_running_loop().time
    began, running = clock(), asyncio.create_task(reconciler.run())
    assert began + 0.9 * seconds <= (await failed).due_at <= clock() + 1.1 * seconds
    running.cancel()


@in_virtual_time
async def test_attempt_that_a_defect_has_interrupted_begins_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fetch(progress: GoalProgress) -> None:
        await asyncio.sleep(5)
        progress.is_checked = True

    node = OneCopy(tmp_path)
    reconciler = reconciler_of(node, fetch)
    async with Tasks() as tasks:
        tasks.keep_running(reconciler.run, name="kept goals")
        await asyncio.sleep(1.5)
        with monkeypatch.context() as defect:
            defect.setattr(node.list, "reconcile", lambda: 1 / 0)
            await asyncio.sleep(1)
        await asyncio.sleep(RESTART_SECONDS + 7)
        assert [one.state for one in reconciler.current()] == ["ready"]


@in_virtual_time
async def test_snapshots_are_taken_over_before_upstream_is_asked_and_the_copy_is_hashed(tmp_path: Path) -> None:
    async def fetch(progress: GoalProgress) -> None:
        await asyncio.sleep(100)
        progress.is_hashed = True
        await asyncio.sleep(100)

    goal, digest = Goal(parse_reference("reg.test/app:v1"), unpack=True), f"sha256:{'a' * 64}"
    node = OneCopy(tmp_path, goal, replace(COPY, version=digest))
    unpacker = Mock(holds=lambda *_: False, take_over=AsyncMock())
    reconciler = reconciler_of(node, fetch, unpacker)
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
async def test_failing_goal_does_not_keep_the_leases_of_the_previous_process(tmp_path: Path) -> None:
    node = OneCopy(tmp_path)
    unpacker = Mock()
    fetch = AsyncMock(side_effect=UpstreamUnavailable("503"))
    reconciler = reconciler_of(node, fetch, unpacker)
    async with Tasks() as tasks:
        tasks.create_task(reconciler.run(), name="kept goals")
        await asyncio.sleep(1.5)
        assert unpacker.end_take_overs.called


@in_virtual_time
async def test_query_shows_a_loss_at_once_and_changes_nothing(tmp_path: Path) -> None:
    async def fetch(progress: GoalProgress) -> None:
        progress.is_checked = True

    node = OneCopy(tmp_path)
    reconciler = reconciler_of(node, fetch)
    async with Tasks() as tasks:
        tasks.create_task(reconciler.run(), name="kept goals")
        await asyncio.sleep(1.5)
        node.lose()
        assert [one.state for one in reconciler.current()] == ["waiting"]
        node.download()
        assert [one.state for one in reconciler.current()] == ["ready"]
