"""What a keeper reports about its copy, and how the reports of several are combined."""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.keep.formats import KeptCopy
from app.keep.goal import GoalProgress
from app.keep.keep_list.entries import ListEntry
from app.keep.keeper_versions import KeeperVersions
from app.keep.status import StatusReporter
from app.keep.status_rows import row_of
from app.peer_rpc.calls import GOALS
from app.peer_rpc.documents import GoalReport, GoalState
from tests.keep.one_copy import COPY, GOAL, OneCopy
from tests.peer_rpc.peers import AskingNode, fail, served_by
from tests.swarm.members import Gossip, members

READY = GoalProgress(GOAL, "ready", access=Servable(ClientGroup.EVERYBODY), is_checked=True)


@dataclass
class Loop:
    """Stands in for the reconciler or the preparer, whose progress does not change."""

    progress: list[GoalProgress]

    def current(self, _goal_id: str | None = None) -> list[GoalProgress]:
        return self.progress


class Keeper:
    """A node with a whole, saved copy of GOAL. Its only peer advertises everything, and responds as `peer`."""

    def __init__(
        self, folder: Path, kept_copy: KeptCopy = COPY, progress: GoalProgress = READY, peer: Keeper | None = None
    ) -> None:
        gossip = Gossip(members(2))
        own = OneCopy(folder, GOAL, kept_copy, gossip)
        others = AskingNode(gossip, served_by([GOALS.served_by(peer.status.respond)]) if peer else fail).others
        self.list = own.list
        self.versions = KeeperVersions(self.list, others, upstream=None, manifests=None)
        self.status = StatusReporter(Loop([progress]), Loop([]), self.versions, others, own.facts, consent="auto")

    def report(self) -> GoalReport:
        (report,) = self.status.own().goals
        return report


async def can_replace(folder: Path, own: KeptCopy, other: KeptCopy, state: GoalState = "ready") -> bool:
    """Whether a keeper may give up its `own` copy, because its peer has the `other` one."""
    peer = Keeper(folder / "peer", other, replace(READY, state=state))
    return await Keeper(folder / "own", own, peer=peer).versions.has_successor(GOAL, own)


@pytest.mark.parametrize(
    ("access", "stays"), [(None, False), (Servable(ClientGroup.NODES), True), (Unservable("why"), True)]
)
async def test_new_keeper_counts_only_after_it_has_secured_its_copy(
    tmp_path: Path, access: Servable | Unservable | None, stays: bool
) -> None:
    assert Keeper(tmp_path, progress=GoalProgress(GOAL, access=access, is_checked=True)).report().stays == stays


@pytest.mark.parametrize(
    ("is_private", "state", "counts"), [(False, "failed", False), (False, "ready", True), (True, "failed", True)]
)
async def test_closed_public_copy_does_not_replace_a_private_one(
    tmp_path: Path, is_private: bool, state: GoalState, counts: bool
) -> None:
    own, other = replace(COPY, is_private=True), replace(COPY, is_private=is_private)
    assert await can_replace(tmp_path, own, other, state) == counts


@pytest.mark.parametrize(("platform", "counts"), [("amd64", True), ("arm64", False)])
async def test_only_a_copy_with_the_same_content_replaces_a_copy(tmp_path: Path, platform: str, counts: bool) -> None:
    own, other = (KeptCopy("url:index", 0.0, {"url:index": 1, f"url:{name}": 1}) for name in ("amd64", platform))
    assert await can_replace(tmp_path, own, other) == counts


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        pytest.param([("ready", ClientGroup.EVERYBODY), ("ready", ClientGroup.NODES)], "nodes", id="the narrowest"),
        pytest.param([("ready", ClientGroup.NODES), ("failed", ClientGroup.ACCEPTED)], "nodes", id="of ready keepers"),
        pytest.param([("waiting", ClientGroup.EVERYBODY)], None, id="not ready"),
    ],
)
async def test_for_whom_an_entry_is_ready(
    tmp_path: Path, states: list[tuple[GoalState, ClientGroup]], expected: str | None
) -> None:
    keepers = [
        Keeper(tmp_path / str(number), progress=GoalProgress(GOAL, state, access=Servable(client_group)))
        for number, (state, client_group) in enumerate(states)
    ]
    reports = {f"node-{number}": keeper.report() for number, keeper in enumerate(keepers)}
    assert row_of(GOAL.id, None, [ListEntry(GOAL)], reports, frozenset(), keepers[0].list).ready_for == expected
