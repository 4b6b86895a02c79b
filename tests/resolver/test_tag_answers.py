"""A tag has one answer in a cluster of any size, and a pull that changes nothing costs no message."""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.names import DELETED_TAG, Name, Resolution
from app.peer_rpc.documents import TagAnswer
from app.peer_rpc.tag_answers import TagClient
from app.resolver.tag_answers import TagAnswers, keys_of

TAG = Name.of_tag("reg.test", "team/app", "prod")
OLD, NEW = (Resolution(1, Digest.of(text), seen_at=at) for text, at in ((b"old", 10.0), (b"new", 20.0)))
NOW = 100.0


class Node:
    """The real `TagAnswers` and `TagClient`, with names in memory and a network of direct calls."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name, self._cluster = name, cluster
        self.names: dict[Name, Resolution] = {}
        me = cast("Any", self)
        self.answers = TagAnswers(me, TagClient(me, me, cluster.rng), self, cluster.tasks)

    def clock(self) -> float:
        return NOW

    def remembered(self, name: Name) -> Resolution | None:
        return self.names.get(name)

    async def store(self, name: Name, resolution: Resolution) -> None:
        self.names[name] = resolution
        self.advertise([advertised.name(name.identity)])

    async def expire(self, _name: Name) -> None:
        pass

    def advertise(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._cluster.gossip[key].add(self)

    def withdraw(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._cluster.gossip[key].discard(self)

    def advertising(self, keys: Sequence[str]) -> list[Node]:
        return [one for key in keys for one in self._cluster.gossip[key] if one is not self and one in self._cluster]

    async def resolve(self, name: Name) -> Resolution | None:
        oldest = min(self.advertising([advertised.name(name.identity)]), key=lambda one: one.names[name].seen_at)
        return await self.document(oldest)

    async def document(self, node: Node, **_: object) -> Resolution | None:
        self._cluster.messages += 1
        return node.names.get(TAG)

    async def ask_all(self, names: Sequence[str], _call: object, sent: TagAnswer) -> tuple[dict[str, Any], None]:
        self._cluster.messages += len(names)
        assert sent.answer is not None
        asked = [self._cluster.nodes[name] for name in names]
        return {one.name: SimpleNamespace(answer=await one.answers.serve(TAG, sent.answer)) for one in asked}, None

    async def hear(self, answer: Resolution) -> None:
        """The registry has said this in a pull."""
        await self.store(TAG, answer)
        self.answers.announce(TAG, answer)


@dataclass
class Cluster:
    tasks: Tasks
    rng: random.Random = field(default_factory=lambda: random.Random(1))
    nodes: dict[str, Node] = field(default_factory=dict)
    gossip: dict[str, set[Node]] = field(default_factory=lambda: defaultdict(set))
    messages: int = 0

    def __contains__(self, node: Node) -> bool:
        return node.name in self.nodes

    async def settled(self) -> None:
        while len(self.tasks):
            await asyncio.sleep(0.1)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """300 nodes, of which the first 40 have pulled OLD."""
    async with Tasks() as tasks:
        cluster = Cluster(tasks)
        cluster.nodes = {str(number): Node(cluster, str(number)) for number in range(300)}
        for number in range(40):
            await cluster.nodes[str(number)].hear(OLD)
        await cluster.settled()
        yield cluster


async def test_pulls_that_change_nothing_cost_no_message(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        await node.hear(replace(OLD, seen_at=15.0))
    await cluster.settled()
    assert cluster.messages == 0


@pytest.mark.parametrize(
    "newest", [NEW, replace(DELETED_TAG, seen_at=20.0)], ids=["the tag has moved", "it was deleted"]
)
async def test_answer_outlasts_the_one_node_that_has_heard_it(cluster: Cluster, newest: Resolution) -> None:
    await cluster.nodes["299"].hear(newest)
    await cluster.settled()
    assert cluster.messages < 300
    del cluster.nodes["299"]
    assert {await node.answers.newest(TAG) for node in cluster.nodes.values()} == {newest}


async def test_answer_is_found_before_it_has_spread(cluster: Cluster) -> None:
    await cluster.nodes["299"].store(TAG, NEW)
    assert [await cluster.nodes[name].answers.newest(TAG) for name in ("0", "100")] == [NEW, NEW]


async def test_rollback_is_the_newest_answer(cluster: Cluster) -> None:
    for name, answer in (("298", NEW), ("299", replace(OLD, seen_at=30.0))):
        await cluster.nodes[name].hear(answer)
        await cluster.settled()
    assert {(await node.answers.newest(TAG)).digest for node in cluster.nodes.values()} == {OLD.digest}


async def test_answer_from_a_clock_that_is_ahead_does_not_win(cluster: Cluster) -> None:
    node = cluster.nodes["0"]
    assert await node.answers.take(TAG, replace(NEW, seen_at=NOW + 3600)) == OLD


def test_keys_in_gossip() -> None:
    assert keys_of(Name("tag"), OLD) == [f"answer:{number}:tag:{OLD.digest}" for number in range(2)]
    assert keys_of(Name("tag"), DELETED_TAG) == ["answer:0:tag:deleted", "answer:1:tag:deleted"]
