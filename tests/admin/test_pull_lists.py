"""Which names a list of pulls has, and how the lists of many nodes are merged."""

from pathlib import Path
from typing import Any, cast
from unittest.mock import MagicMock

import pytest

from app.admin import pull_lists as pulls_module
from app.admin.content_lists import Items
from app.admin.pull_lists import PullLists
from app.cache.layout import Layout
from app.download.wait_cause import CPU
from app.errors import SourceUnavailable
from app.observability.content_labels import Labels
from app.observability.formats import Label
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.documents import NodePulls, PullsRequest
from app.pull_tracker.record import Bytes, Pull
from tests.admin.other_nodes import FakeOtherNodes

PUBLIC, OF_NODE, PRIVATE = NAMES = "r.test/public:1", "r.test/by-registry-auth:1", "r.test/private:1"


def lists(consent: str = "auto", *, others: Any = None, first_at: float = 100.0, has_tls: bool = True) -> PullLists:
    """A node with one pull of each kind of image, newest first."""
    labels = Labels(Layout(Path("unused")), consent)
    labels.add(Label("image", PUBLIC, "", 0), is_anonymous=True)
    labels.add(Label("image", OF_NODE, "", 0, scope="0" * 64), is_anonymous=True)
    labels.add(Label("image", PRIVATE, "", 0, scope="0" * 64), is_anonymous=False)
    unused = cast("Any", None)
    items = Items(unused, unused, labels, MagicMock(), threads=unused, trusts_nodes=has_tls)  # Each scope is private.
    records = [
        Pull(image=name, registry="r.test", began_at=first_at - place, bytes=Bytes())
        for place, name in enumerate(NAMES)
    ]
    return PullLists("me", lambda: records, items, UpstreamDownloads(consent), others or FakeOtherNodes())


@pytest.mark.parametrize(
    ("consent", "has_key", "shown"),
    [
        ("auto", False, {PUBLIC, OF_NODE}),
        ("upstream", False, set()),
        ("cluster", False, NAMES),
        ("upstream", True, NAMES),
    ],
)
async def test_names_for_a_client(consent: str, shown: set[str], *, has_key: bool) -> None:
    node = lists(consent)
    listed = await node.for_client(10, None, None, has_key=has_key)
    assert [one.image for one in listed.pulls] == [name if name in shown else None for name in NAMES]
    for name in NAMES:
        assert len((await node.for_client(10, None, name, has_key=has_key)).pulls) == (1 if name in shown else 0)


@pytest.mark.parametrize(
    ("node", "asked", "shown"),
    [
        pytest.param(lists(), PullsRequest("auto", 10), {PUBLIC}, id="its clients may lack the node's credential"),
        pytest.param(lists("cluster"), PullsRequest("upstream", 10), set(), id="its own rule is stricter"),
        pytest.param(lists(), PullsRequest("auto", 10, has_key=True), NAMES, id="its client has the key"),
        pytest.param(
            lists(has_tls=False), PullsRequest("auto", 10, has_key=True), {PUBLIC}, id="it has no certificate"
        ),
    ],
)
def test_names_for_another_node(node: PullLists, asked: PullsRequest, shown: set[str]) -> None:
    assert [one.image for one in node.for_other_node(asked).pulls] == [
        name if name in shown else None for name in NAMES
    ]


async def test_newest_pulls_of_all_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    class Others(FakeOtherNodes):
        def live(self) -> dict[str, str]:
            return dict.fromkeys(("busy", "quiet", "refusing"), "")

        async def pulls(self, name: str, request: PullsRequest) -> NodePulls:
            if name == "refusing":
                raise SourceUnavailable
            return lists(first_at=200.0 if name == "busy" else 10.0).for_other_node(request)

    monkeypatch.setattr(pulls_module, "CLUSTER_PULLS_MAX", 10)
    listed = await lists(others=Others()).for_client(4, ["failed"], None, has_key=False)
    assert ([one.node for one in listed.pulls], listed.nodes) == (["busy", "busy", "me", "me"], 3)
    assert {one.reason: one.names for one in listed.missing} == {
        "no_answer": ["failed", "refusing"],
        "truncated": ["busy"],
    }


def test_wait_for_cpu_time_is_listed_as_a_limit() -> None:
    pull = Pull(image=PUBLIC, registry="r.test", began_at=0, bytes=Bytes(), waited_for=CPU, waited_seconds=2)
    sent = pulls_module._document(pull, "me", None).model_dump()["waited_for"]
    assert sent == {"kind": "limit", "name": "CPU time", "seconds": 2}
