"""The real lists, placement, reconcilers and releases of a whole cluster on virtual time. The rest is simulated."""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from app.concurrency.tasks import RESTART_SECONDS, Tasks
from app.errors import ContentError, UpstreamDenied
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry, parse_list
from app.keep.keep_list.kept_list import KeptList
from app.keep.keep_list.placement import FAILING_MAX
from app.keep.keep_list.watch import follow_labels
from app.keep.keeper_versions import KeeperVersions
from app.keep.reconciler import Reconciler
from app.keep.retention import Retention
from app.peer_rpc.advertisements import SETTLE_SECONDS
from app.peer_rpc.documents import GoalQuestion
from tests.support.seeds import SEED, sized
from tests.support.virtual_time import in_virtual_time

GOSSIP_SECONDS, DOWNLOAD_SECONDS, GRACE_SECONDS, INTERVAL_SECONDS = 1.0, 2.0, 8.0, 10.0
HELD = KeptCopy("1", 0.0, {})


def listed(*entries: str) -> Sequence[ListEntry]:
    return parse_list(f"keep: [{', '.join(entries)}]".encode())[0]


class Node:
    """One incarnation.

    It is its own `Advertisements` and `KeptCopies`; `disk` has the IDs of its goals, and survives it.
    """

    excess_bytes = losses = scope_revision = 0
    versions: KeeperVersions

    def __init__(self, cluster: Cluster, me: str, disk: set[str]) -> None:
        self.me, self.disk, self.cluster = me, disk, cluster
        self.said: dict[str, frozenset[str]] = defaultdict(frozenset)
        self._changes = 0

    @property
    def revision(self) -> int:
        return self._changes + self.cluster.arrivals

    def publish(self, topic: str, advertisements: Iterable[str]) -> None:
        before, self.said[topic] = self.said[topic], frozenset(advertisements)
        if before != self.said[topic]:
            self._changes += 1
            self.cluster.spread(self.me, self.said[topic] - before, before - self.said[topic])

    def nodes(self, advertisement: str) -> frozenset[str]:
        known, is_said = (
            self.cluster.advertisements[advertisement],
            any(advertisement in advertisements for advertisements in self.said.values()),
        )
        return known if is_said == (self.me in known) else known ^ {self.me}

    def is_settled(self, running_seconds: float) -> bool:
        return running_seconds >= SETTLE_SECONDS

    def __iter__(self) -> Iterator[str]:
        return iter(self.disk)

    def whole(self, goal_id: str) -> object:
        return HELD if goal_id in self.disk else None

    get = whole

    def values(self) -> list[KeptCopy]:
        return [HELD for _ in self.disk]

    def give_up(self, goal_ids: set[str]) -> None:
        self.disk -= goal_ids
        self._changes += len(goal_ids)

    def drop_downloads(self) -> None:
        pass

    def save_if_due(self) -> None:
        pass

    def end_take_overs(self) -> None:
        pass

    async def ask_now(self, name: str, _call: object, question: GoalQuestion, _seconds: float) -> object:
        self.cluster.counts["questions"] += 1
        await asyncio.sleep(0.01)
        other = self.cluster.nodes.get(name, (None,))[0]
        stays = (
            other
            and question.goal in other.disk
            and other.versions.stays(cast("Goal", SimpleNamespace(id=question.goal)))
        )
        await asyncio.sleep(0.01)
        return SimpleNamespace(goals=[SimpleNamespace(stays=stays, version=HELD.version, content=HELD.content)])

    async def fetch(self, progress: GoalProgress) -> None:
        self.cluster.counts["checks"] += 1
        if self.me in self.cluster.full:
            raise ContentError("no room")
        progress.refusal = "401" if self.me in self.cluster.refused and progress.goal.id in self.disk else None
        if self.me in self.cluster.refused:
            raise UpstreamDenied("it requires a credential", status=401)
        if progress.goal.id not in self.disk:
            self.cluster.counts["downloads"] += 1
            await asyncio.sleep(DOWNLOAD_SECONDS)
            self.disk.add(progress.goal.id)
            self._changes += 1
        progress.is_checked = True


class Cluster:
    """Nodes whose number ends with 0 or 1 have the label of seeds. Those in `full` or `refused` fail."""

    def __init__(self, entries: Sequence[str], tasks: Tasks) -> None:
        self.entries = listed(*entries)
        self.advertisements: dict[str, frozenset[str]] = defaultdict(frozenset)
        self.counts: Counter[str] = Counter()
        self.arrivals = 0
        self.full: set[str] = set()
        self.refused: set[str] = set()
        self.nodes: dict[str, tuple[Node, Reconciler, asyncio.Task[None]]] = {}
        self.rng = random.Random(SEED)
        self.lists: list[KeptList] = []
        self._tasks = tasks

    def spread(self, name: str, added: Iterable[str], removed: Iterable[str]) -> None:
        def arrive() -> None:
            self.arrivals += 1
            for advertisement in removed:
                self.advertisements[advertisement] -= {name}
            for advertisement in added:
                self.advertisements[advertisement] |= {name}

        self.counts["gossip"] += 1
        asyncio.get_running_loop().call_later(GOSSIP_SECONDS + self.counts["gossip"] * 1e-7, arrive)

    def start(self, name: str, disk: set[str] | None = None) -> None:
        node = cast("Any", Node(self, name, disk or set()))
        kept = KeptList(
            node, node, {"seed": str(name[-1] in "01")}, scope_of=lambda _: None, grace_seconds=GRACE_SECONDS
        )
        kept.set_entries(self.entries)
        self.lists.append(kept)
        reconciler = Reconciler(
            kept,
            node.fetch,
            node,
            node,
            interval_seconds=INTERVAL_SECONDS,
            rng=self.rng,
        )
        node.versions = KeeperVersions(kept, node, node, node)
        releases = Retention(node.versions, node, interval_seconds=INTERVAL_SECONDS, rng=self.rng)

        async def run() -> None:
            await asyncio.gather(reconciler.run(), releases.run())

        self.nodes[name] = node, reconciler, self._tasks.create_task(run(), name=name)

    def stop(self, name: str) -> set[str]:
        """Returns the node's disk."""
        node, _, task = self.nodes.pop(name)
        task.cancel()
        self.spread(name, (), frozenset().union(*node.said.values()))
        return node.disk

    def keepers(self) -> list[set[str]]:
        """For each entry."""
        return [{name for name, (node, *_) in self.nodes.items() if one.goal.id in node.disk} for one in self.entries]

    async def counted(self, seconds: float) -> Counter[str]:
        """Let time pass. Returns what has happened meanwhile."""
        before = self.counts.copy()
        await asyncio.sleep(seconds)
        return self.counts - before


@asynccontextmanager
async def running(count: int, *entries: str, full: Iterable[str] = ()) -> AsyncIterator[Cluster]:
    async with Tasks() as tasks:
        cluster = Cluster(entries, tasks)
        cluster.full.update(full)
        for number in range(count):
            cluster.start(f"node-{number}")
        await asyncio.sleep(8)
        yield cluster


@pytest.mark.search
@in_virtual_time
async def test_many_nodes_replace_lost_copies_and_are_silent_when_idle() -> None:
    count = sized(200, soak=1000)
    seeds = "node-selector: {seed: True}"
    entries = ("{image: a, copies: 2}", "{image: b, copies: 50}", f"{{image: c, copies: 3, {seeds}}}")
    async with running(count, *entries, f"{{image: d, {seeds}}}") as cluster:
        before = cluster.keepers()
        assert list(map(len, before)) == [2, 50, 3, count // 5]
        gone = {min(before[0]), min(before[2])}
        gone.update(cluster.rng.sample(sorted(cluster.nodes.keys() - gone), count // 10 - len(gone)))
        for name in gone:
            cluster.stop(name)

        repair = await cluster.counted(GRACE_SECONDS + 10)

        after = cluster.keepers()
        assert list(map(len, after)) == [2, 50, 3, len(before[3] - gone)]
        assert all(name[-1] in "01" for name in after[2])
        assert all(old - gone <= new for old, new in zip(before, after, strict=True))
        assert repair["downloads"] == sum(len(old & gone) for old in before[:3])
        idle = await cluster.counted(INTERVAL_SECONDS * 0.9)
        assert idle.keys() == {"checks"}
        assert idle["checks"] <= sum(map(len, after))


@in_virtual_time
async def test_restarts_move_nothing() -> None:
    async with running(6, *(f"{{image: app{number}, copies: 2}}" for number in range(8))) as cluster:
        before, downloads = cluster.keepers(), cluster.counts["downloads"]
        for name in list(cluster.nodes):
            disk = cluster.stop(name)
            await asyncio.sleep(GRACE_SECONDS / 2)
            cluster.start(name, disk)
            await asyncio.sleep(3)
        await asyncio.sleep(2 * GRACE_SECONDS)
        assert (cluster.keepers(), cluster.counts["downloads"]) == (before, downloads)


@in_virtual_time
async def test_joining_node_takes_its_part_before_others_give_it_up() -> None:
    async with running(3, "all", *(f"{{image: app{number}, copies: 2}}" for number in range(40))) as cluster:
        before = cluster.keepers()
        cluster.start("new")
        for _ in range(40):
            await asyncio.sleep(0.25)
            assert min(map(len, cluster.keepers())) >= 2
        after = cluster.keepers()
        assert list(map(len, after)) == [4, *[2] * 40]
        assert all(new - old <= {"new"} for old, new in zip(before, after, strict=True))
        assert 10 < len(cluster.nodes["new"][0].disk) < 30


@in_virtual_time
async def test_one_copy_remains_if_all_keepers_stop_matching_at_once() -> None:
    async with running(20, "app") as cluster:
        for kept in cluster.lists:
            kept.set_entries(listed("{image: app, node-selector: {seed: none}}"))
        await asyncio.sleep(60)
        assert list(map(len, cluster.keepers())) == [1]
        assert "questions" not in await cluster.counted(60)


@in_virtual_time
async def test_nodes_know_that_a_changed_count_has_not_reached_all() -> None:
    async with running(3, "{image: app, copies: 1}", "other") as cluster:
        first, second, third = cluster.lists
        changed, same = (entry.goal.id for entry in cluster.entries)
        first.set_entries(listed("app", "other"))
        await asyncio.sleep(5)
        assert first.undecided(cluster.nodes) == {"node-1", "node-2"}
        assert (second.is_outdated(changed), second.is_outdated(same)) == (True, False)
        for kept in (second, third):
            kept.set_entries(listed("app", "other"))
        await asyncio.sleep(5)
        assert (first.undecided(cluster.nodes), second.is_outdated(changed)) == (set(), False)


@in_virtual_time
async def test_new_entry_is_fetched_only_by_its_keepers() -> None:
    async with running(50, "old") as cluster:
        for kept in cluster.lists:
            kept.set_entries(listed("old", "{image: new, copies: 2}"))
        assert (await cluster.counted(10))["downloads"] == 2


@in_virtual_time
async def test_labels_are_read_only_for_a_while_and_only_for_selectors() -> None:
    answers: list[dict[str, str] | None] = [None, {}, {"gpu": "yes"}]

    async def read() -> dict[str, str]:
        cluster.counts["labels"] += 1
        if (labels := answers.pop(0) if len(answers) > 1 else answers[0]) is None:
            raise ConnectionError("no answer")
        return labels

    async with running(1, "all") as cluster, Tasks() as tasks:
        [kept] = cluster.lists
        tasks.create_task(follow_labels(kept, read, {}), name="labels")
        assert "labels" not in await cluster.counted(60)
        cluster.entries = listed("{image: late, node-selector: {gpu: yes}}")
        kept.set_entries(cluster.entries)
        await asyncio.sleep(5)
        assert (list(kept.faults), kept.undecided([])) == (["labels"], {"node-0"})
        await asyncio.sleep(60)
        assert (kept.faults, cluster.keepers()) == ({}, [{"node-0"}])
        await asyncio.sleep(2000)
        assert "labels" not in await cluster.counted(2000)


@in_virtual_time
async def test_labels_are_read_again_after_a_defect() -> None:
    async with running(1, "all") as cluster, Tasks() as tasks:
        [kept] = cluster.lists
        cluster.entries = listed("{image: late, node-selector: {gpu: yes}}")
        kept.set_entries(cluster.entries)
        read = AsyncMock(side_effect=[ZeroDivisionError, *[{"gpu": "yes"}] * 10])
        tasks.keep_running(lambda: follow_labels(kept, read, {}), name="labels")
        await asyncio.sleep(RESTART_SECONDS + 10)
        assert cluster.keepers() == [{"node-0"}]


@in_virtual_time
async def test_failing_nodes_are_passed_over() -> None:
    async with running(6, "{image: app, copies: 2}", full=[f"node-{number}" for number in range(3)]) as cluster:
        await asyncio.sleep(20)
        [keepers] = cluster.keepers()
        assert len(keepers) == 2


@in_virtual_time
async def test_refused_keeper_keeps_its_copy_and_gets_a_successor() -> None:
    async with running(20, "{image: app, copies: 1}") as cluster:
        [before] = cluster.keepers()
        cluster.refused.update(before)
        assert (await cluster.counted(60))["downloads"] == 1
        assert cluster.keepers()[0] > before
        cluster.refused.clear()
        await asyncio.sleep(120)
        assert cluster.keepers() == [before]


@in_virtual_time
async def test_few_nodes_try_if_all_are_refused() -> None:
    async with running(20, "{image: app, copies: 1}") as cluster:
        before = cluster.keepers()
        cluster.refused.update(cluster.nodes)
        await asyncio.sleep(120)
        assert sum(bool(kept.goals) for kept in cluster.lists) == 1 + FAILING_MAX
        assert cluster.keepers() == before


@in_virtual_time
async def test_wrong_reference_is_tried_by_few_nodes() -> None:
    async with running(20, "{image: app, copies: 2}", full=[f"node-{number}" for number in range(20)]) as cluster:
        await asyncio.sleep(30)
        assert sum(bool(reconciler.current()) for _, reconciler, _ in cluster.nodes.values()) == 2 + FAILING_MAX


@in_virtual_time
async def test_checks_that_change_nothing_cause_no_further_round(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(1, *(f"{{image: app{number}}}" for number in range(100))) as cluster:
        monkeypatch.setattr(Node, "publish", lambda _node, topic, _advertisements: cluster.counts.update([topic]))
        idle = await cluster.counted(3 * INTERVAL_SECONDS)
    assert idle["checks"] >= 200
    assert idle.keys() == {"checks"}
