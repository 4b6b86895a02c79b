"""Tests of `loads`: nodes are asked for their load only while a client watches."""

import json
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from app.admin.node_stats import NodeStats
from app.concurrency.tasks import Tasks
from app.errors import SourceUnavailable
from app.observability.formats import BITMAP_BITS_MAX, Totals
from app.observability.upstream_copies import CONTENTS_REPORTED_MAX, NAME_LENGTH_MAX, Received
from app.peer_rpc.documents import COUNT_MAX, Load
from app.swarm.protocol import DOCUMENT_SIZE_MAX
from tests.admin.other_nodes import FakeOtherNodes
from tests.support.waiting import until

IDLE = Load(0, 100, 0, 0, 0, 0, 0, 0, 0)
LAYER = Received("reg.test/app", "0" * 32, 100, 60, 1, 1000)


class Members(FakeOtherNodes):
    """Other nodes with the sizes of their caches; a node with a negative size does not answer."""

    def __init__(self, used: dict[str, int]) -> None:
        self.used = used
        self.requests = 0

    def live(self) -> dict[str, str]:
        return dict.fromkeys(self.used, "")

    async def load(self, name: str, _request: object) -> Load:
        self.requests += 1
        if self.used[name] < 0:
            raise SourceUnavailable(f"{name} is silent")
        return replace(IDLE, cache_used=self.used[name], from_upstream=(LAYER,))


@pytest.fixture
async def tasks() -> AsyncIterator[Tasks]:
    async with Tasks() as tasks:
        yield tasks


def used(loads: NodeStats, name: str) -> int | None:
    load = loads.of(name)
    return None if load is None else load.cache_used


async def test_nodes_are_only_asked_while_the_loads_are_watched(tasks: Tasks) -> None:
    members = Members({"b": 1})
    known = NodeStats(members, tasks=tasks)
    assert known.of("b") is None
    with known.watched(), known.watched():
        await until(lambda: used(known, "b") == 1)
        members.used["b"] = 2
        await until(lambda: used(known, "b") == 2)
    await until(lambda: len(tasks) == 0)
    assert known.of("b") is None
    requests = members.requests
    with known.watched():
        await until(lambda: members.requests > requests)
        await until(lambda: used(known, "b") == 2)


async def test_nodes_that_do_not_answer_or_have_left_are_removed(tasks: Tasks) -> None:
    members = Members({"b": 1, "c": 1})
    known = NodeStats(members, tasks=tasks)
    with known.watched():
        await until(lambda: used(known, "b") == used(known, "c") == 1)
        members.used["b"] = -1
        del members.used["c"]
        await until(lambda: used(known, "b") is None and used(known, "c") is None)
        members.used["b"] = 3
        await until(lambda: used(known, "b") == 3)


async def test_the_downloads_of_all_nodes_that_answer_are_combined(tasks: Tasks) -> None:
    members = Members({"b": 1, "c": 1, "d": -1})
    known = NodeStats(members, tasks=tasks)
    assert (known.answered, known.from_upstream) == (0, [])
    with known.watched():
        await until(lambda: known.answered == 2)
        assert known.from_upstream == [replace(LAYER, count=2 * LAYER.count)]
        members.used["d"] = 1
        await until(lambda: known.answered == 3)
        assert known.from_upstream == [replace(LAYER, count=3 * LAYER.count)]
    await until(lambda: known.answered == 0)
    assert known.from_upstream == []


FULL = Received(
    "n" * NAME_LENGTH_MAX, "f" * 32, COUNT_MAX - 1, COUNT_MAX - 1, (1 << BITMAP_BITS_MAX) - 1, COUNT_MAX - 1
)


@pytest.mark.parametrize(
    "load",
    [
        Load(1, 2, 3, 4, 5, 6, 7, 8, 9),
        Load(1, 2, 3, 4, 5, 6, 7, 8, 9, (LAYER,)),
        Load(*[1 << 70] * 9, (FULL,) * CONTENTS_REPORTED_MAX),
    ],
)
def test_a_load_survives_encoding(load: Load) -> None:
    text = load.to_json()
    assert Load.from_json(text) == load
    assert len(text) < 0.8 * DOCUMENT_SIZE_MAX


def test_a_load_without_downloads_from_upstream_is_valid() -> None:
    document = json.loads(IDLE.to_json())
    del document["from_upstream"]
    assert Load.from_json(json.dumps(document).encode()) == IDLE


def test_a_load_without_a_counter_is_invalid() -> None:
    with pytest.raises(ValueError):
        Load.from_json(b'{"cache_used": 1}')


ROW = ["reg.test/app", "0" * 32, "1", 5, 5, 1000]


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param({}, id="no list"),
        pytest.param([ROW] * (CONTENTS_REPORTED_MAX + 1), id="too many"),
        pytest.param([{}], id="not a row"),
        pytest.param([ROW[:5]], id="a row that is too short"),
        pytest.param([[*ROW, 1]], id="a row that is too long"),
        pytest.param([["", *ROW[1:]]], id="no name"),
        pytest.param([["a" * (NAME_LENGTH_MAX + 1), *ROW[1:]]], id="a name that is too long"),
        pytest.param([["a\u202eb", *ROW[1:]]], id="a name with a bidirectional control character"),
        pytest.param([["a\nb", *ROW[1:]]], id="a name with a line break"),
        pytest.param([[1, *ROW[1:]]], id="a name that is a number"),
        pytest.param([[*ROW[:1], "sha256:abc", *ROW[2:]]], id="an invalid digest"),
        pytest.param([[*ROW[:2], "", *ROW[3:]]], id="no pieces"),
        pytest.param([[*ROW[:2], "0", *ROW[3:]]], id="no piece received"),
        pytest.param([[*ROW[:2], "-1", *ROW[3:]]], id="negative pieces"),
        pytest.param([[*ROW[:2], "2", *ROW[3:]]], id="a piece after the end"),
        pytest.param([[*ROW[:2], "f" * 100_000, *ROW[3:]]], id="very many pieces"),
        pytest.param([[*ROW[:3], 0, *ROW[4:]]], id="an empty blob"),
        pytest.param([[*ROW[:3], 1 << 60, *ROW[4:]]], id="an impossible size"),
        pytest.param([[*ROW[:4], -5, *ROW[5:]]], id="a negative number of bytes"),
        pytest.param([[*ROW[:4], 5.5, *ROW[5:]]], id="a fraction"),
        pytest.param([[*ROW[:5], 10**30]], id="an impossible time"),
    ],
)
def test_invalid_rows_from_other_nodes_are_rejected(rows: object) -> None:
    document = json.loads(IDLE.to_json()) | {"from_upstream": rows}
    with pytest.raises(ValueError):
        Load.from_json(json.dumps(document).encode())


def test_the_row_before_these_changes_is_valid() -> None:
    document = json.loads(IDLE.to_json()) | {"from_upstream": [ROW]}
    assert Load.from_json(json.dumps(document).encode()).from_upstream == (
        Received("reg.test/app", "0" * 32, 5, 5, 1, 1000),
    )


async def test_savings_name_the_nodes_that_are_not_counted(tasks: Tasks) -> None:
    own = replace(IDLE, served_peer=10, received_upstream=15)
    savings = await NodeStats(Members({"a": 1, "silent": -1}), tasks=tasks).savings("me", own, [])
    assert (savings.nodes, savings.unanswered, savings.saved_share) == (2, ["silent"], -0.5)


async def test_totals_name_the_members_that_have_sent_none(tasks: Tasks) -> None:
    own = replace(IDLE, totals=Totals(since=60, delivered=40, upstream=10))
    stats = NodeStats(Members({"without": 1, "silent": -1}), tasks=tasks)
    totals = (await stats.savings("me", own, ["me", "without", "silent", "left"])).totals
    assert [(one.node, one.since.timestamp()) for one in totals.nodes] == [("me", 60)]
    assert (totals.not_counted, totals.saved_share) == (["left", "silent", "without"], 0.75)
