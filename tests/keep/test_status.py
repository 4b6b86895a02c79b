"""What a keeper reports about its copy, and how the reports of several are combined."""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.access.records.store import FactStore
from app.cache.advertised import NO_LISTENER
from app.cache.layout import Meta
from app.cache.small_content import store
from app.content.key import ContentKey
from app.content.reference import parse_reference
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry
from app.keep.keep_list.kept_list import KeptList
from app.keep.keeper_versions import KeeperVersions
from app.keep.kept_copies import KeptCopies
from app.keep.status import StatusReporter
from app.keep.status_rows import row_of
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.calls import GOALS
from app.peer_rpc.documents import GoalReport, GoalState
from tests.cache.unopened import unopened_cache
from tests.peer_rpc.peers import AskingNode, fail, served_by
from tests.swarm.members import Gossip, members

GOAL = Goal(parse_reference("https://files.test/a"))
ENTRIES = [ListEntry(GOAL)]
COPY = KeptCopy("url:1", 0.0, {"url:1": 1})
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
        cache = unopened_cache(folder)
        cache.layout.prepare()
        for key, size in kept_copy.parts.items():
            store(cache, Meta(ContentKey(key), size, 4096), bytes(size))
        copies = KeptCopies(cache, {})
        copies.put(GOAL.id, kept_copy)
        copies.save_if_due()

        gossip = Gossip(members(2))
        others = AskingNode(gossip, served_by([GOALS.served_by(peer.status.respond)]) if peer else fail).others
        advertisements = Advertisements(gossip.me.name, gossip, NO_LISTENER)
        self.list = KeptList(advertisements, copies, {}, scope_of=lambda _reference: None, grace_seconds=60)
        self.list.set_entries(ENTRIES)
        self.versions = KeeperVersions(self.list, others, upstream=None, manifests=None)
        facts = FactStore(cache, lambda: ((), ()))
        self.status = StatusReporter(Loop([progress]), Loop([]), self.versions, others, facts, consent="auto")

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
    assert row_of(GOAL.id, None, ENTRIES, reports, frozenset(), keepers[0].list).ready_for == expected
