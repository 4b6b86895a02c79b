"""Labels, and the list of a cluster that is too large or too broken for real nodes."""

import asyncio
from pathlib import Path
from typing import Any, cast
from unittest.mock import MagicMock

import pytest

from app.admin.content_lists import CLUSTER_ITEMS_MAX, CLUSTER_SECONDS, NODE_ITEMS_MAX, ItemLists, Items, _state_counts
from app.api.models import Item
from app.cache.layout import Layout, read_whole, write_whole
from app.cli.texts import name_text
from app.concurrency.saving import SAVE_SECONDS
from app.containerd.store.inventory import SharedBlob
from app.content.digest import Digest
from app.errors import SourceUnavailable
from app.observability.content_labels import NAME_LENGTH_MAX, SAVES_PER_SWEEP, Labels
from app.observability.formats import Label
from app.peer_rpc import calls
from app.peer_rpc.documents import Document, NodeItems
from app.peer_rpc.nodes import NODES_AT_ONCE, OtherNodes
from app.peer_rpc.reports import ItemFilter, ItemQuery
from app.swarm.client.peer_client import CALL_SECONDS
from tests.admin.other_nodes import FakeOtherNodes
from tests.support.virtual_time import in_virtual_time

SWEEP_SECONDS = SAVES_PER_SWEEP * SAVE_SECONDS


def add(labels: Labels, *many: Label) -> None:
    for label in many:
        labels.add(label, is_anonymous=True)


def test_labels_are_bounded(tmp_path: Path) -> None:
    labels = Labels(Layout(tmp_path), "auto", limit=2)
    add(labels, *(Label("file", name, name[0], 1) for name in ("a", "b", "a", "c" * 10_000)))
    assert [one.name for one in labels] == ["a", "c" * (NAME_LENGTH_MAX - 1) + "…"]


async def test_labels_leave_the_disk_with_their_content(tmp_path: Path) -> None:
    labels, later, swept = Labels(Layout(tmp_path), "auto"), Labels(Layout(tmp_path), "auto"), asyncio.Event()
    kept = [Label("file", "held", "1", 1), Label("model", "partial", "1", 1), Label("model", "partial", "2", 1)]

    def held() -> set[str]:
        swept.set()
        return {"1"}

    async with labels.stored(held):
        add(labels, *kept, Label("file", "evicted", "2", 1), Label("model", "gone", "3", 1))
        await asyncio.wait_for(swept.wait(), 2 * SWEEP_SECONDS)
    async with later.stored(held):
        assert list(later) == kept


@pytest.mark.parametrize("damage", [b"", b"\xff\xfe", b'{"consent": "auto", "labels": []}\n"00000000"\n'])
async def test_damaged_file_is_replaced(tmp_path: Path, damage: bytes, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "v2").mkdir()
    (tmp_path / "v2/labels.json").write_bytes(damage)
    for _ in range(2):
        async with Labels(Layout(tmp_path), "auto").stored(set):
            pass
    assert caplog.text.count("cannot be read") == 1


async def test_failed_save_is_repeated(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    layout, label, sweeps, is_repaired = Layout(tmp_path), Label("file", "held", "1", 1), [], asyncio.Event()
    labels, later = Labels(layout, "auto"), Labels(layout, "auto")

    def held() -> set[str]:
        sweeps.append(None)
        if len(sweeps) == 1:
            raise RuntimeError("a defect")
        if len(sweeps) == 2:
            layout.labels.rmdir()
            is_repaired.set()
        return {"1"}

    async with labels.stored(held):
        layout.labels.mkdir(parents=True)  # A file cannot replace a folder.
        add(labels, label)
        await asyncio.wait_for(is_repaired.wait(), 3 * SWEEP_SECONDS)
    async with later.stored(held):
        assert list(later) == [label]
    assert (caplog.text.count("could not save"), caplog.text.count("RuntimeError: a defect")) == (1, 1)


def test_names_of_an_interrupted_save_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    layout = Layout(tmp_path)
    write_whole(layout.labels, "saved")
    with monkeypatch.context() as killed:
        killed.setattr(Path, "replace", lambda *_: None)
        write_whole(layout.labels, "interrupted")
    layout.prepare()
    assert [read_whole(path) for path in tmp_path.rglob("*") if path.is_file()] == ["saved"]


def test_names_cannot_control_the_terminal() -> None:
    assert name_text("[red]\x1b[2J\x9b\u202e\n").plain == "[red]?[2J???"


def listed(*items: Item, total: int | None = None) -> NodeItems:
    return NodeItems(items=list(items), total=total or len(items), parts=["layer"])


def item(name: str | None, held: int = 10) -> Item:
    sizes = {"size_bytes": 10, "held_bytes": held, "nodes": 1, "complete_nodes": int(held == 10)}
    return Item.model_validate({"kind": "image", "name": name, "id": "d", "source": "r", "last_read_at": None} | sizes)


class Own:
    consent = "auto"

    async def for_client(self, _limit: int, _wanted: ItemFilter, **_: bool) -> NodeItems:
        return listed(item("r.test/a:1"), item("r.test/a:latest"))


class Thousand(FakeOtherNodes):
    """Nodes whose names say how they answer."""

    def __init__(self) -> None:
        self.requested = self.running = self.running_max = 0

    def live(self) -> dict[str, str]:
        names = ["silent", "full", "by-digest", "home", *(f"refusing-{number}" for number in range(21))]
        return dict.fromkeys((*names, *(f"partial-{number}" for number in range(974))), "")

    async def items(self, name: str, request: ItemQuery) -> NodeItems:
        self.requested += request.limit
        self.running += 1
        self.running_max = max(self.running_max, self.running)
        await asyncio.sleep(3600 if name == "silent" else 0)
        self.running -= 1
        if name.startswith("refusing"):
            raise SourceUnavailable("refused")
        answers = {"full": listed(item("r.test/a:1"), total=5000), "by-digest": listed(item("r.test/a@d"))}
        answers["home"] = listed(item(None).model_copy(update={"kind": "blob", "id": "layer"}))
        return answers.get(name, listed(item(None, 5)))


@in_virtual_time
async def test_thousand_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def without_thread(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", without_thread)
    others = Thousand()
    cluster = ItemLists("me", cast("Items", Own()), others)
    found, same = await asyncio.gather(*(cluster.for_client(10, ["failed"]) for _ in range(2)))
    assert found == same
    assert [(one.name, one.nodes, one.complete_nodes, one.held_bytes) for one in found.items] == [
        ("r.test/a:1", 977, 3, 10),
        ("r.test/a:latest", 977, 3, 10),
    ]
    assert [(one.reason, one.count, len(one.names)) for one in found.missing] == [
        ("no_answer", 23, 10),
        ("truncated", 1, 1),
    ]
    assert others.requested <= CLUSTER_ITEMS_MAX
    assert others.running_max == NODES_AT_ONCE


async def test_node_with_only_some_files_of_a_model_is_not_complete() -> None:
    def model(size: int) -> NodeItems:
        return listed(item("hf://o/m@c").model_copy(update={"kind": "model", "size_bytes": size, "held_bytes": size}))

    class WithWeights(Own):
        async def for_client(self, _limit: int, _wanted: ItemFilter, **_: bool) -> NodeItems:
            return model(1000)

    class WithConfiguration(FakeOtherNodes):
        def live(self) -> dict[str, str]:
            return {"other": ""}

        async def items(self, _name: str, _request: ItemQuery) -> NodeItems:
            return model(10)

    found = await ItemLists("me", cast("Items", WithWeights()), WithConfiguration()).for_client(10, [], ItemFilter())
    assert [(one.size_bytes, one.nodes, one.complete_nodes) for one in found.items] == [(1000, 2, 1)]
    assert [(one.states.cached, one.states.partly_cached) for one in found.holders or ()] == [(["me"], ["other"])]


async def test_node_that_does_not_know_the_name_is_asked_by_the_id() -> None:
    in_containerd = item(None, held=5).model_copy(update={"states": _state_counts(["containerd"])})

    class Others(FakeOtherNodes):
        def live(self) -> dict[str, str]:
            return {"busy": ""}

        async def items(self, _name: str, request: ItemQuery) -> NodeItems:
            return listed(in_containerd) if request.wanted.ids == ("d",) else listed()

    found = await ItemLists("me", cast("Items", Own()), Others()).for_client(10, [], ItemFilter("r.test/a:1"))
    assert [(one.name, one.nodes) for one in found.items] == [("r.test/a:1", 2)]
    (holders,) = found.holders or ()
    assert (holders.states.containerd, holders.states.unknown, found.missing) == (["busy"], ["me"], [])
    assert (holders.complete, holders.partial) == (["me"], ["busy"])


LAYER = "sha256:0123456789abcdef"


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        pytest.param("TEST/AP", True, id="a part of the name, in any case"),
        pytest.param("sha256:fedc", True, id="the beginning of the ID"),
        pytest.param("blob sha256:0123456789ab…", True, id="a layer, as the page shows it"),
        pytest.param("0123456789ab", True, id="twelve digits of a layer"),
        pytest.param("sha256:0123456789a", False, id="fewer digits do not reveal a layer"),
        pytest.param("123456789abc", False, id="nor do digits from its middle"),
    ],
)
def test_search_text(text: str, *, is_found: bool) -> None:
    wanted = ItemFilter(text=text)
    assert wanted.selects(kind="image", name="r.test/app:1", id_="sha256:fedcba", source="r", parts=[LAYER]) is is_found


@pytest.mark.parametrize("call", [calls.ITEMS, calls.PULLS, calls.IMAGE_BLOBS, calls.DOWNLOADS, calls.GOALS])
async def test_busy_node_has_as_long_as_the_whole_list(call: calls.Call[Any, Any]) -> None:
    async def respond_late(_member: object, _path: str, _read: object, _body: bytes, seconds: float) -> str:
        async with asyncio.timeout(seconds or CALL_SECONDS):
            await asyncio.sleep(CLUSTER_SECONDS - 1)
        return "list"

    others = OtherNodes(MagicMock(), MagicMock(call=respond_late))
    assert await others.ask_all(["busy"], call, Document(), CLUSTER_SECONDS) == ({"busy": "list"}, {})


async def test_nodes_filter_their_lists_before_they_cut_them(tmp_path: Path) -> None:
    blobs = [SharedBlob(Digest.of(b"%d" % number), 1, "layer") for number in range(NODE_ITEMS_MAX + 1)]

    def node(*held: SharedBlob) -> Items:
        store = MagicMock(blobs=lambda: held, images=dict, pulled_at=dict)
        return Items(MagicMock(), store, Labels(Layout(tmp_path), "auto"), MagicMock(), threads=MagicMock())

    class Others(FakeOtherNodes):
        def live(self) -> dict[str, str]:
            return {"full": ""}

        async def items(self, _name: str, request: ItemQuery) -> NodeItems:
            return await node(*blobs).for_other_node(request)

    lists = ItemLists("me", node(), Others())
    whole = await lists.for_client(CLUSTER_ITEMS_MAX, [])
    assert [one.reason for one in whole.missing] == ["truncated"]
    (cut,) = {str(one.digest) for one in blobs} - {one.id for one in whole.items}
    found = await lists.for_client(1, [], ItemFilter(text=cut))
    assert ([one.id for one in found.items], found.missing) == ([cut], [])
