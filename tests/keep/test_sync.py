"""What one attempt checks of a kept copy."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from app.content.reference import parse_reference
from app.errors import ContentError, ContentUnknown, NotCached
from app.keep.goal import Goal, GoalProgress
from app.keep.rules import Deleted, Outage, Resolved, SeenVersion
from app.keep.sync import Syncer


async def test_missing_optional_content_is_looked_for_only_after_a_start_or_a_failure() -> None:
    """The search sends requests to upstream, which each periodic check would otherwise repeat."""
    content = AsyncMock()
    content.has_left_out.return_value = False
    context = MagicMock()
    context.versions.list.kept_copies.hash = AsyncMock()
    context.readiness.check = AsyncMock(return_value=None)
    syncer = Syncer(context)
    progress = GoalProgress(Goal(parse_reference("reg.test/app:v1")))

    async def searches(upstream_state: Resolved | Outage) -> bool:
        content.ask.return_value = upstream_state
        content.has_left_out.reset_mock()
        with patch("app.keep.sync.content_of", return_value=content):
            await syncer.fetch(progress)
        return content.has_left_out.called

    assert await searches(Resolved())
    assert not await searches(Resolved())
    assert not await searches(Outage())
    assert await searches(Resolved())
    progress.failures = 1
    assert await searches(Resolved())


@pytest.mark.parametrize("has_room", [True, False])
async def test_attempt_succeeds_only_once_its_copy_is_saved(*, has_room: bool) -> None:
    content, context = AsyncMock(), MagicMock()
    content.ask.return_value = Outage()
    context.readiness.check = AsyncMock(return_value=None)
    copies = context.versions.list.kept_copies
    copies.hash, copies.save = AsyncMock(), AsyncMock()
    copies.is_saved = lambda _: has_room and copies.save.await_count > 0
    failure = nullcontext() if has_room else pytest.raises(ContentError, match="cannot save")
    with patch("app.keep.sync.content_of", return_value=content), failure:
        await Syncer(context).fetch(GoalProgress(Goal(parse_reference("reg.test/app:v1"))))


@pytest.mark.parametrize(("kept_elsewhere", "reported"), [("new", NotCached), ("old", ContentUnknown)])
async def test_missing_part_is_copied_only_for_the_same_version(kept_elsewhere: str, reported: type) -> None:
    """The copy then finds no room, which the operator can mend, unlike the 404."""
    content, context = AsyncMock(kept_copy=None), MagicMock()
    content.ask.return_value = Resolved(SeenVersion("new", 1.0))
    content.deleted_by.return_value = Deleted(SeenVersion(kept_elsewhere, 1.0))
    context.versions.list.kept_copies.hash = AsyncMock()
    syncer = Syncer(context)
    with (
        patch("app.keep.sync.content_of", return_value=content),
        patch.object(syncer, "_download", side_effect=[ContentUnknown("404"), NotCached("no room")]),
        pytest.raises(reported),
    ):
        await syncer.fetch(GoalProgress(Goal(parse_reference("reg.test/app:v1"))))
