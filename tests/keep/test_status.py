"""What a keeper reports about its copy, and how the reports of several are combined."""

from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.content.reference import parse_reference
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry
from app.keep.keeper_versions import KeeperVersions
from app.keep.status import StatusReporter
from app.keep.status_rows import row_of
from app.peer_rpc.documents import GoalReport, GoalReports, GoalState

GOAL = Goal(parse_reference("https://files.test/a"))


def report_of(progress: GoalProgress) -> GoalReport:
    """That of a node with a whole, saved copy."""
    versions = MagicMock()
    versions.list.kept_copies.get.return_value = KeptCopy("url:1", 0.0, {"url:1": 1})
    reconciler, preparer = MagicMock(current=lambda: [progress]), MagicMock(current=list)
    (report,) = StatusReporter(reconciler, preparer, versions, MagicMock(), MagicMock(), consent="auto").own().goals
    return report


@pytest.mark.parametrize(
    ("access", "stays"), [(None, False), (Servable(ClientGroup.NODES), True), (Unservable("why"), True)]
)
def test_new_keeper_counts_only_after_it_has_secured_its_copy(
    access: Servable | Unservable | None, stays: bool
) -> None:
    assert report_of(GoalProgress(GOAL, access=access, is_checked=True)).stays == stays


@pytest.mark.parametrize(
    ("is_private", "state", "counts"), [(False, "failed", False), (False, "ready", True), (True, "failed", True)]
)
async def test_closed_public_copy_does_not_replace_a_private_one(
    is_private: bool, state: GoalState, counts: bool
) -> None:
    held = KeptCopy("url:1", 0.0, {"url:1": 1}, is_private=True)
    report = report_of(GoalProgress(GOAL, state, access=Servable(ClientGroup.EVERYBODY), is_checked=True))
    reports = GoalReports(goals=[replace(report, version=held.version, is_private=is_private)])
    kept, others = (
        MagicMock(keepers=lambda *_: frozenset({"other"})),
        MagicMock(ask_now=AsyncMock(return_value=reports)),
    )
    assert await KeeperVersions(kept, others, MagicMock(), MagicMock()).has_successor(GOAL, held) == counts


@pytest.mark.parametrize(("layer", "counts"), [("amd64", True), ("arm64", False)])
async def test_only_a_copy_with_the_same_content_replaces_a_copy(layer: str, counts: bool) -> None:
    held, other = (KeptCopy("index", 0.0, {"index": 1, name: 1}) for name in ("amd64", layer))
    report = report_of(GoalProgress(GOAL, "ready", access=Servable(ClientGroup.EVERYBODY), is_checked=True))
    reports = GoalReports(goals=[replace(report, version=other.version, content=other.content)])
    kept = MagicMock(keepers=lambda *_: frozenset({"other"}))
    others = MagicMock(ask_now=AsyncMock(return_value=reports))
    assert await KeeperVersions(kept, others, MagicMock(), MagicMock()).has_successor(GOAL, held) == counts


@pytest.mark.parametrize(
    ("keepers", "expected"),
    [
        pytest.param([("ready", ClientGroup.EVERYBODY), ("ready", ClientGroup.NODES)], "nodes", id="the narrowest"),
        pytest.param([("ready", ClientGroup.NODES), ("failed", ClientGroup.ACCEPTED)], "nodes", id="of ready keepers"),
        pytest.param([("waiting", ClientGroup.EVERYBODY)], None, id="not ready"),
    ],
)
def test_for_whom_an_entry_is_ready(keepers: list[tuple[str, ClientGroup | None]], expected: str | None) -> None:
    reports = {
        f"node-{number}": report_of(GoalProgress(GOAL, state, access=client_group and Servable(client_group)))
        for number, (state, client_group) in enumerate(keepers)
    }
    assert row_of(GOAL.id, None, [ListEntry(GOAL)], reports, frozenset(), MagicMock()).ready_for == expected
