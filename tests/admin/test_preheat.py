"""Tests of `preheat` with fake nodes: the order in which nodes begin, and failures."""

import asyncio
import random
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import cast

import pytest

from app.admin import preheat as preheats
from app.admin.jobs import RUNNING_MAX, TooManyJobs
from app.admin.preheat import NodePreheat, Preheat, Preheats, choose
from app.concurrency.tasks import Tasks
from app.errors import BadRequest, SourceUnavailable
from app.peer_rpc.documents import JobId, PullInstruction, PullProgress
from app.puller import Puller, PullJob
from tests.admin.other_nodes import FakeOtherNodes
from tests.support.waiting import until

GOOD, BAD = "host/good:1", "host/bad:1"


def nodes_with(names: str, can: set[str]) -> dict[str, set[str]]:
    return dict.fromkeys(names, can)


class FakeNodes(FakeOtherNodes):
    """Nodes that can fetch certain references from upstream, and everything from other nodes."""

    def __init__(self, can: Mapping[str, set[str]], *, unreachable: Sequence[str] = ()) -> None:
        self.can = can
        self.unreachable = unreachable
        self.instructions: list[tuple[str, PullInstruction]] = []
        self._progress: dict[tuple[str, str], PullProgress] = {}

    def carry_out(self, name: str, instruction: PullInstruction) -> PullProgress:
        self.instructions.append((name, instruction))
        missing = {
            text for text in instruction.references if text not in self.can[name] and not instruction.from_members
        }
        completed = frozenset(place for place, text in enumerate(instruction.references) if text not in missing)
        error = f"no {', '.join(sorted(missing))}" if missing else None
        return PullProgress("failed" if missing else "finished", 10 * len(completed), 10, error, completed)

    # Methods of `OtherNodes`

    def live(self) -> dict[str, str]:
        return {name: "" for name in self.can if name != "a"}

    async def pull(self, name: str, instruction: PullInstruction) -> None:
        if name in self.unreachable:
            raise SourceUnavailable(f"{name} refused the connection")
        self._progress[name, instruction.id] = self.carry_out(name, instruction)

    async def progress(self, name: str, job: JobId) -> PullProgress:
        return self._progress[name, job.id]

    # Methods of `Puller`

    async def pull_here(self, job: PullJob) -> None:
        progress = self.carry_out("a", job.instruction)
        job.done, job.total = progress.done, 10
        for place in set(range(len(job.instruction.references))) - progress.completed:
            job.fail([place], SourceUnavailable("upstream has none"))
        job.end()


class FakePuller:
    def __init__(self, fake_nodes: FakeNodes) -> None:
        self.pull = fake_nodes.pull_here


async def run(fake_nodes: FakeNodes, *references: str, count: int | None = None) -> Preheat:
    async with Tasks() as tasks:
        preheats_ = Preheats(
            "a", "", cast("Puller", FakePuller(fake_nodes)), fake_nodes, tasks=tasks, rng=random.Random(1)
        )
        preheat = preheats_.start(references, count)
        await until(lambda: preheat.ended)
        assert preheats_.get(preheat.id) is preheat
    return preheat


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preheats, "POLL_SECONDS", 0)
    monkeypatch.setattr(preheats, "REQUESTS_PER_SECOND", 1e9)


def states(preheat: Preheat) -> dict[str, str]:
    return {node.name: node.now.state for node in preheat.nodes}


async def test_this_node_fetches_first_and_the_others_fetch_from_nodes() -> None:
    fake_nodes = FakeNodes(nodes_with("abcd", {GOOD}))
    preheat = await run(fake_nodes, GOOD)
    assert set(states(preheat).values()) == {"finished"}
    (first, instruction), *rest = fake_nodes.instructions
    assert (first, instruction.from_members) == ("a", False)
    assert sorted(name for name, _ in rest) == ["b", "c", "d"]
    assert all(instruction.from_members for _, instruction in rest)


async def test_only_the_requested_number_of_nodes_is_used() -> None:
    fake_nodes = FakeNodes(nodes_with("abcd", {GOOD}))
    assert len(states(await run(fake_nodes, GOOD, count=2))) == 2
    assert fake_nodes.instructions[0][0] == "a"


async def test_another_node_fetches_first_if_this_one_cannot_reach_upstream() -> None:
    fake_nodes = FakeNodes({"a": set(), "b": {GOOD}, "c": {GOOD}})
    preheat = await run(fake_nodes, GOOD)
    assert set(states(preheat).values()) == {"finished"}
    assert [instruction.from_members for name, instruction in fake_nodes.instructions if name == "a"] == [False, True]
    assert sum(not instruction.from_members for _, instruction in fake_nodes.instructions) == 2


async def test_the_other_nodes_skip_references_that_the_first_ones_could_not_fetch() -> None:
    fake_nodes = FakeNodes(nodes_with("abcdefgh", {GOOD}))
    preheat = await run(fake_nodes, GOOD, BAD)
    assert set(states(preheat).values()) == {"failed"}
    assert sum(BAD in instruction.references for _, instruction in fake_nodes.instructions) == preheats.FIRST_MAX
    late = [
        node
        for node in preheat.nodes
        if all(name != node.name or instruction.from_members for name, instruction in fake_nodes.instructions)
    ]
    assert len(late) == 8 - preheats.FIRST_MAX
    for node in late:
        assert node.now.done == 10
        assert BAD in str(node.now.error)
        assert GOOD not in str(node.now.error)


async def test_no_further_node_is_asked_if_no_reference_could_be_fetched() -> None:
    fake_nodes = FakeNodes(nodes_with("abcdefgh", set()))
    preheat = await run(fake_nodes, BAD)
    assert set(states(preheat).values()) == {"failed"}
    assert len(fake_nodes.instructions) == preheats.FIRST_MAX


async def test_an_unreachable_node_does_not_affect_the_others() -> None:
    preheat = await run(FakeNodes(nodes_with("abc", {GOOD}), unreachable=["b"]), GOOD)
    assert states(preheat) == {"a": "finished", "b": "failed", "c": "finished"}
    assert "refused the connection" in str(next(node.now.error for node in preheat.nodes if node.name == "b"))


async def test_an_invalid_reference_starts_no_preheat() -> None:
    with pytest.raises(BadRequest):
        await run(FakeNodes({"a": set()}), GOOD, "Not An Image")


@asynccontextmanager
async def stuck() -> AsyncIterator[Preheats]:
    """Return preheats that do not end by themselves."""

    class Stuck:
        async def pull(self, job: PullJob) -> None:
            job.state = "running"
            await asyncio.Event().wait()

    async with Tasks() as tasks:
        yield Preheats("a", "", cast("Puller", Stuck()), FakeNodes({"a": set()}), tasks=tasks, rng=random.Random(1))


async def test_too_many_preheats_are_rejected() -> None:
    async with stuck() as many:
        for _ in range(RUNNING_MAX):
            many.start([GOOD], None)
        with pytest.raises(TooManyJobs):
            many.start([GOOD], None)


async def test_a_node_cancels_its_preheats_when_it_stops_and_reports_it() -> None:
    async with stuck() as one:
        preheat = one.start([GOOD], None)
        await asyncio.sleep(0)
        assert states(preheat) == {"a": "running"}
    assert preheat.ended
    assert states(preheat) == {"a": "failed"}
    assert "stopped" in str(preheat.nodes[0].now.error)


async def test_a_repeated_instruction_is_carried_out_once() -> None:
    async with stuck() as one:
        for _ in range(RUNNING_MAX + 1):
            one.accept(PullInstruction("same", (GOOD,)))
        progress = one.progress("same")
        assert progress is not None
        assert not progress.ended
        assert one.progress("other") is None


@pytest.mark.parametrize(
    ("zones", "count", "chosen_zones"),
    [
        pytest.param({"b": "z1", "c": "z2", "d": "z3"}, 3, {"z2", "z3"}, id="other zones before this node's own"),
        pytest.param(
            {"b": "z2", "c": "z2", "d": "z3"}, 3, {"z2", "z3"}, id="one node of each zone before a second one"
        ),
        pytest.param({"b": "z1", "c": "z1"}, 9, {"z1"}, id="all nodes, if fewer exist"),
        pytest.param({"b": "z1"}, 1, set(), id="this node alone"),
        pytest.param({}, None, set(), id="a single node"),
    ],
)
def test_choice_of_nodes(zones: dict[str, str], count: int | None, chosen_zones: set[str]) -> None:
    chosen = choose("z1", zones, count, random.Random(7))
    assert len(chosen) == len(set(chosen)) == min(len(zones), len(zones) if count is None else count - 1)
    assert {zones[name] for name in chosen} == chosen_zones


def test_both_errors_of_a_node_that_fails_twice_are_reported() -> None:
    node = NodePreheat("a", PullProgress("failed", 5, 10, "host/a: gone", frozenset({1})))
    node.fail("host/b was not asked for")
    assert node.now == PullProgress("failed", 5, 10, "host/a: gone; host/b was not asked for", frozenset({1}))
