"""Which versions a node goes on keeping after their entries have left the list."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from app.cache.advertised import NO_LISTENER
from app.cache.layout import Layout
from app.keep.formats import AdvertisementKind, KeptCopy
from app.keep.goal import Goal
from app.keep.keep_list.entries import ListEntry, parse_list
from app.keep.keep_list.kept_list import KeptList
from app.keep.kept_copies import KeptCopies
from app.peer_rpc.advertisements import Advertisements


def entries_of(text: str) -> tuple[ListEntry, ...]:
    """`v1 v2@gpu` lists `app:v1` for all nodes, and `app:v2` for a pool."""
    parts = (word.partition("@") for word in text.split())
    written = (f"{{image: 'app:{tag}', nodeSelector: {{{pool and f'pool: {pool}'}}}}}" for tag, _, pool in parts)
    return parse_list(f"keep: [{', '.join(written)}]".encode())[0]


def goal_of(tag: str) -> Goal:
    return entries_of(tag)[0].goal


class Node:
    """It runs alone and is in no pool. Upstream has all tags but those that begin with `typo`."""

    def __init__(self, folder: Path) -> None:
        self.kept_copies = KeptCopies(Mock(layout=Layout(folder), __iter__=lambda _: iter(())), {})
        self.restart()

    def restart(self) -> None:
        self.advertisements = Advertisements("a", None, NO_LISTENER)
        self.list = KeptList(self.advertisements, self.kept_copies, {}, scope_of=lambda _: None, grace_seconds=60)

    def apply(self, text: str) -> None:
        self.list.set_entries(entries_of(text))
        self.list.reconcile()
        for goal in self.list.goals.values():
            if not (tag := str(goal.reference).rpartition(":")[2]).startswith("typo"):
                self.kept_copies.put(goal.id, KeptCopy(tag, 0.0, {}, subject=goal.subject))
        self.advertisements.publish("progress", map(AdvertisementKind.HOLDS.about, self.kept_copies))
        self.list.reconcile()

    @property
    def kept(self) -> str:
        return " ".join(sorted(held.version for held in self.kept_copies.values()))


@pytest.mark.parametrize(
    ("lists", "kept"),
    [
        pytest.param(["v1", "v2"], "v2", id="an edit"),
        pytest.param(["v1", ""], "", id="a removal"),
        pytest.param(["v1", "typo", "typo2"], "v1", id="two typos"),
        pytest.param(["v1", "typo", "v2"], "v2", id="a corrected typo"),
        pytest.param(["v1", "typo", "v1", "v2"], "v2", id="a revert"),
        pytest.param(["v1", "v2@gpu"], "v1", id="a move to an empty pool"),
        pytest.param(["v1 cuda@gpu", "v2 cuda@gpu", "v3 cuda@gpu"], "v3", id="another entry is for an empty pool"),
        pytest.param(["v1 c1@gpu", "v2 c2@gpu", "v3 c3@gpu"], "v3", id="that entry is edited too"),
        pytest.param(["v1 typo", "v2 typo", "v3 typo"], "v3", id="another entry is wrong"),
        pytest.param(["v1 w1", "v1 typo", "v2 typo", "v3 typo"], "v3 w1", id="releases during a typo"),
        pytest.param(["v1 w1", "v2 typo"], "v1 v2 w1", id="either may be the typo"),
        pytest.param(["v1 w1", "v2 w2@gpu"], "v1 v2 w1", id="either may have moved"),
        pytest.param(["v1", "v1 typo", "typo"], "v1", id="an edit in two steps"),
    ],
)
async def test_replaced_version_stays_until_its_replacement_has_a_keeper(
    tmp_path: Path, lists: list[str], kept: str
) -> None:
    node = Node(tmp_path)
    for text in lists:
        node.apply(text)
    assert node.kept == kept


async def test_after_a_restart_it_waits_for_all_entries_but_makes_room_unless_it_is_deleted(tmp_path: Path) -> None:
    node = Node(tmp_path)
    for tag in ("v1", "v2", "v3"):
        node.restart()
        node.apply(f"{tag} cuda@gpu")
    node.kept_copies.update(goal_of("v1").id, is_deleted=True)
    assert node.kept == "v1 v2 v3"
    assert node.list.replaced_bytes().keys() == {goal_of("cuda").id}

    node.list.set_entries(entries_of("v4 cuda@gpu"))

    assert node.list.predecessors(goal_of("v4")) == {goal_of(tag).id for tag in ("v2", "v3", "v4")}
