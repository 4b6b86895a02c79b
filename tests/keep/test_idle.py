"""Work follows changes: between its attempts, a node with a long list does nothing, but it notices each change."""

import asyncio
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from app.access.background.readiness import ClientGroup, Servable
from app.access.records.peers import NoPeers
from app.access.records.replication import Replication
from app.access.records.store import FactStore
from app.access.rules.decision import Allowed, Decision, Denied, Knowledge, Principals, is_denied
from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict, content_id
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.names import Name
from app.content.reference import parse_reference
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry
from app.keep.keep_list.kept_list import KeptList
from app.keep.keeper_versions import KeeperVersions
from app.keep.kept_copies import KeptCopies
from app.keep.reconciler import POLL_SECONDS, Reconciler
from app.keep.repositories import KeptRepositories
from app.keep.retention import Retention
from app.keep.rules import Outage
from app.peer_rpc.advertisements import Advertisements, filter_keys
from app.swarm.advertiser import Advertiser
from peerd_gossip import Member, MemberState, key_hash
from tests.support.virtual_time import in_virtual_time

INTERVAL_SECONDS = 600.0
GOALS = [Goal(parse_reference(f"https://files.test/{number}")) for number in range(20)]
ENTRIES = [ListEntry(goal, copies=2) for goal in GOALS]
GOAL = GOALS[0]
PEER = Member("peer", 1, "127.0.0.1:1", "127.0.0.1:2")


def scope_of(reference: object) -> Name:
    return Name.of_scope(str(reference))


SCOPE = scope_of(GOAL.reference)


class Node:
    """The real loops, list, copies, cache and facts of a node. It is its own gossip, with one peer.

    `work` counts access decisions, lookups in gossip and in the cache, and publications.
    """

    def __init__(self, folder: Path, tasks: Tasks) -> None:
        self.work: Counter[str] = Counter()
        self.attempts: Counter[str] = Counter()
        self._keys_of_peer: set[int] = set()
        self._dates: defaultdict[Name, Any] = defaultdict(itertools.count)
        cache_keys = Advertiser().store_keys()
        self.cache = ChunkCache(folder, quota=1 << 30, chunk_size=4096, threads=Mock(), listener=cache_keys)
        self.copies = KeptCopies(self.cache, {})
        cache_keys.follow(self.copies.note_cache_change)
        self.advertisements = Advertisements("me", self, Mock())
        self.list = KeptList(self.advertisements, self.copies, {}, scope_of=scope_of, grace_seconds=60)
        versions = KeeperVersions(self.list, Mock(), Mock(), Mock())
        kept = KeptRepositories(versions, Mock())
        self.facts = FactStore(self.cache, lambda: ((), ()))
        self.unpacker = Mock(losses=0)
        rng = random.Random(1)
        self.reconciler = Reconciler(
            self.list, self._fetch, self.unpacker, self.facts, interval_seconds=INTERVAL_SECONDS, rng=rng
        )
        self._count(self.cache, "get")
        self._count(self.advertisements, "publish")
        self._count(self.list, "reconcile")
        for loop in (
            self.reconciler.run,
            Retention(versions, Mock(), interval_seconds=INTERVAL_SECONDS, rng=rng).run,
            Replication("me", self.facts, kept, NoPeers(), tasks, interval_seconds=INTERVAL_SECONDS).run,
        ):
            tasks.create_task(loop(), name="loop")

    def _count(self, owner: object, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: object) -> object:
            self.work[name] += 1
            return method(*arguments)

        setattr(owner, name, counted)

    async def _fetch(self, progress: GoalProgress) -> None:
        goal = progress.goal
        scope = scope_of(goal.reference)
        self.attempts[goal.id] += 1
        if self.copies.get(goal.id) is None:
            key = f"url:{goal.id}"
            store(self.cache, Meta(ContentKey(key), 1, 4096), b"x")
            self.copies.put(goal.id, KeptCopy(key, 0.0, {key: 1}, subject=goal.subject))
        elif self.attempts[goal.id] > 1 and progress.state == "waiting":
            await asyncio.sleep(INTERVAL_SECONDS)  # The repair takes long.
        self.record(scope, "alice", Outcome.MEMBER)
        self.copies.update(goal.id, is_deleted=False, seen_at=asyncio.get_running_loop().time())
        progress.access = Servable(ClientGroup.ACCEPTED, decisions=[lambda: self._decide(scope)])
        progress.is_checked = True

    def _decide(self, scope: Name) -> Decision:
        """Deny by the same inputs as a real dry run."""
        self.work["decide"] += 1
        known = Knowledge(content="content", facts=self.facts.of(scope))
        clients = (Principals(PUBLIC), Principals("alice"))
        return Denied.UNKNOWN if any(is_denied(known, client) for client in clients) else Allowed()

    def record(self, scope: Name, principal: str, outcome: Outcome, content: str = "") -> None:
        self.facts.add(scope, [Verdict(principal, outcome, next(self._dates[scope]), content=content)])

    def follow_holders(self, on_change: Callable[[Iterable[int] | None], None]) -> None:
        self._on_change = on_change

    def holders(self, key: int) -> list[Member]:
        self.work["holders"] += 1
        return [PEER] if key in self._keys_of_peer else []

    def statistics(self) -> Mock:
        return Mock(members={MemberState.ALIVE: 2}, missing=0)

    def hear(self, text: str) -> None:
        """Let the peer publish an advertisement."""
        keys = list(map(key_hash, filter_keys(text)))
        self._keys_of_peer.update(keys)
        self._on_change(keys)

    async def work_in(self, seconds: float) -> Counter[str]:
        """Return the work of the next seconds, apart from the polls themselves."""
        self.work.clear()
        await asyncio.sleep(seconds)
        del self.work["reconcile"]
        return self.work.copy()


@asynccontextmanager
async def settled(folder: Path) -> AsyncIterator[Node]:
    async with Tasks() as tasks:
        node = Node(folder, tasks)
        node.list.set_entries(ENTRIES)
        await asyncio.sleep(80.5)  # By then, the pause between exchanges of facts has grown to a minute.
        assert [one.state for one in node.reconciler.current()] == ["ready"] * len(GOALS)
        yield node


@in_virtual_time
async def test_nothing_is_repeated_between_attempts(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        assert await node.work_in(40) == {}


@in_virtual_time
async def test_attempt_that_finds_no_change_looks_only_at_its_own_goal(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        work = await node.work_in(1.2 * INTERVAL_SECONDS)
        assert set(node.attempts.values()) == {2}
        assert (work["decide"], work["get"], work["publish"]) == (len(GOALS), len(GOALS), 0)


@in_virtual_time
async def test_other_content_causes_no_work(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        key = ContentKey("url:other")
        store(node.cache, Meta(key, 1, 4096), b"x")
        node.facts.add(scope_of("other"), [Contains(content_id(key), "bob", 1)])
        node.hear("pulls another image")
        node.advertisements.publish("versions", ["uses another image"])
        node.record(SCOPE, "alice", Outcome.MEMBER)
        assert await node.work_in(5) == {}


CHANGES: dict[str, Callable[[Node], object]] = {
    "a chunk is lost": lambda node: node.cache.drop(node.cache.get(ContentKey(f"url:{GOAL.id}")), range(1)),
    "upstream denies a password": lambda node: node.record(SCOPE, "alice", Outcome.DENIED),
    "upstream denies anonymous requests": lambda node: node.record(SCOPE, PUBLIC, Outcome.DENIED),
    "upstream refuses the URL": lambda node: node.record(SCOPE, "alice", Outcome.REFUSED),
    "upstream refuses one part": lambda node: node.record(SCOPE, "alice", Outcome.REFUSED, "content"),
}


@pytest.mark.parametrize("change", CHANGES)
@in_virtual_time
async def test_change_ends_readiness_at_once_and_causes_an_attempt_within_a_second(tmp_path: Path, change: str) -> None:
    async with settled(tmp_path) as node:
        CHANGES[change](node)
        assert [one.state for one in node.reconciler.current(GOAL.id)] == ["waiting"]
        await asyncio.sleep(POLL_SECONDS)
        assert [identity for identity, count in node.attempts.items() if count > 1] == [GOAL.id]


@in_virtual_time
async def test_lost_snapshots_cause_a_new_check(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        node.unpacker.losses += 1
        assert (await node.work_in(5))["decide"] == len(GOALS)


@in_virtual_time
async def test_outage_is_advertised_before_its_attempt_ends(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        node.reconciler.current(GOAL.id)[0].upstream_state = Outage()
        await asyncio.sleep(POLL_SECONDS)
        assert node.list.is_irreplaceable(GOAL)


@in_virtual_time
async def test_empty_list_is_not_polled_until_it_has_an_entry(tmp_path: Path) -> None:
    async with settled(tmp_path) as node:
        node.list.set_entries([])
        await asyncio.sleep(5)
        assert (list(node.copies), node.list.keepers(GOAL)) == ([], frozenset())
        node.work.clear()
        await asyncio.sleep(60)
        assert node.work == {}
        node.list.set_entries([ListEntry(GOAL)])
        await asyncio.sleep(POLL_SECONDS)
        assert node.list.keepers(GOAL) == {"me"}
