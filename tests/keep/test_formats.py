"""What nodes store and say about kept content (docs/development/design.md, Formats)."""

import asyncio
import json
import platform
import random
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.cache.layout import Layout, read_whole, write_whole
from app.content.names import Name, Resolution
from app.content.reference import FileSelection, parse_reference
from app.errors import UpstreamUnavailable
from app.keep import formats
from app.keep.formats import AdvertisementKind, KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.entries import ListEntry, parse_list
from app.keep.keep_list.kept_list import KeptList
from app.keep.kept_copies import KeptCopies, stored_kept_copies
from app.keep.reconciler import Reconciler
from app.peer_rpc.advertisements import Advertisements
from tests.support.virtual_time import in_virtual_time

DIGEST = f"sha256:{'a' * 64}"
GOAL = Goal(parse_reference("reg.test/team/app:v1"))
GOAL_ID = "b52ddca4ada1ef6602aa64cb4f94268f"


class PublishedAdvertisements(Advertisements):
    """Those of a node that runs alone."""

    def __init__(self) -> None:
        super().__init__("node-0", None, Mock())
        self.latest: set[str] = set()

    def publish(self, topic: str, advertisements: Iterable[str]) -> None:
        self.latest = set(advertisements)
        super().publish(topic, self.latest)


@pytest.fixture(autouse=True)
def on_arm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")


def test_statements() -> None:
    assert {statement.name: statement.value for statement in AdvertisementKind} == {
        "GOALS": "has goals",
        "PLATFORM": "names its platform",
        "UNDECIDED": "does not know yet which entries are for it",
        "APPLIED": "has applied the list",
        "CHANGED": "has lately got other entries for the goal",
        "CANDIDATE": "is a candidate for the entry",
        "HOLDS": "holds the goal",
        "FAILS": "fails at the goal",
        "REFUSED": "is refused the goal",
        "CREDENTIAL": "has a credential for the goal",
        "IRREPLACEABLE": "cannot get from upstream the goal",
        "DELETED": "keeps the deleted digest",
        "ACCESS": "holds the access to",
        "PART": "keeps the digest",
    }


@in_virtual_time
async def test_advertisements_about_a_held_image_that_upstream_has_deleted() -> None:
    async def fetch(_progress: GoalProgress) -> None:
        raise UpstreamUnavailable("no answer")

    advertisements = PublishedAdvertisements()
    kept_copies = KeptCopies(Mock(), {GOAL.id: KeptCopy(DIGEST, 0.0, {DIGEST: 1}, is_deleted=True)})
    kept = Mock(
        goals={GOAL.id: GOAL},
        kept_copies=kept_copies,
        advertisements=advertisements,
        scopes_with_copies=lambda: [Name("scope")],
    )
    kept.copies_in.return_value = kept_copies.values()
    reconciler = Reconciler(kept, fetch, Mock(), Mock(), interval_seconds=60, rng=random.Random(1))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reconciler.run(), 5)
    assert advertisements.latest == {
        f"cannot get from upstream the goal {GOAL_ID}",
        f"fails at the goal {GOAL_ID}",
        "has goals",
        "holds the access to scope",
        f"holds the goal {GOAL_ID}",
        f"holds the goal {GOAL_ID} 9f447b1b473d359884f2b8541a1ad0b7",
        f"holds the goal {GOAL_ID} {DIGEST}",
        f"keeps the deleted digest {DIGEST} scope",
        f"keeps the digest {DIGEST} scope",
        "names its platform linux/arm64",
    }


async def test_advertisements_about_a_changed_list() -> None:
    advertisements = PublishedAdvertisements()
    kept = KeptList(advertisements, KeptCopies(Mock(), {}), {"pool": "gpu"}, scope_of=lambda _: None, grace_seconds=60)
    kept.set_entries([])
    kept.set_entries([ListEntry(GOAL, (("pool", ("gpu",)),), copies=2), ListEntry(GOAL)])
    kept.reconcile()
    entries = "[('49f5e931a2ce816a93fdd2218b0bf814', 2, False), ('4b2a89fd78c1ff1cdbdf511ad5b6f2a8', None, False)]"
    assert advertisements.latest == {
        "has applied the list 4491c0cc9fd2ea2cb1a8a488eea65d0ace48faa14f068de24bd4794146b1754f",
        f"has lately got other entries for the goal {GOAL_ID}",
        f"has lately got other entries for the goal {GOAL_ID} {entries}",
        "is a candidate for the entry 49f5e931a2ce816a93fdd2218b0bf814",
    }


@pytest.mark.parametrize(
    ("goal", "hashes"),
    [
        pytest.param(
            GOAL,
            {
                "id": "b52ddca4ada1ef6602aa64cb4f94268f",
                "subject": "999a4fc42e4a8c27972dafc5efcfce3f",
                "alias": "5ae6bdc7ad834c65cde8ddb959edea5a",
            },
            id="tag",
        ),
        pytest.param(
            Goal(parse_reference("alpine")),
            {
                "id": "1e7e3b34f50628a411d284296567f8d2",
                "subject": "ee630b3a582964e4a00efd0e3229e6a8",
                "alias": "c9ef5b1f0b442255774ae31a839ff48c",
            },
            id="short name",
        ),
        pytest.param(
            Goal(parse_reference("https://files.test/a?sig=1")),
            {
                "id": "34e07c403f2c0d1544659768357fae3f",
                "subject": "07400872a8fe25c776754bacf878a627",
                "alias": "b363ecf2a105e0e88efc38cf053d9c4a",
            },
            id="file",
        ),
        pytest.param(
            Goal(parse_reference("hf://org/model"), selection=FileSelection(("b", "a"), ("c",))),
            {
                "id": "552bb5b402927ca14f8dbdc0b28e34f8",
                "subject": "de977cd175588af4ca3356a3da027ceb",
                "alias": "876d9f0a51cc47a918346c30ab36317f",
            },
            id="model",
        ),
    ],
)
def test_ids_of_goals(goal: Goal, hashes: dict[str, str]) -> None:
    assert {"id": goal.id, "subject": goal.subject, "alias": formats.alias(goal.reference)} == hashes


def test_id_of_a_prepared_image_in_reports() -> None:
    image = parse_reference(f"reg.test/team/app:v1@{DIGEST}")
    assert formats.id_of_goal("prepared", image, FileSelection()) == "f04d388a7ea32d1560aac8ac1b2a089d"
    assert formats.subject_of(image) == "999a4fc42e4a8c27972dafc5efcfce3f"
    assert formats.alias(image) == "4d6609dfe060a1daf678f5adfd05612c"


def test_ranking_of_keepers() -> None:
    assert GOAL.id == GOAL_ID
    assert formats.ranked(GOAL.id, frozenset(f"node-{number}" for number in range(8))) == (
        "node-6",
        "node-3",
        "node-5",
        "node-4",
        "node-0",
        "node-7",
        "node-1",
        "node-2",
    )


def test_every_key_of_the_list_keeps_its_meaning() -> None:
    entries, fault = parse_list(b"""
        keep:
        - reg.test/team/app:v1
        - {image: "reg.test/team/app:v1", unpack: true, copies: 2, node-selector: {pool: [gpu, cpu], disk: ssd}}
        - {model: "hf://org/model", include: "*.json", exclude: [old/], nodeSelector: {pool: gpu}}
        - {url: "https://files.test/a"}
    """)
    model = Goal(parse_reference("hf://org/model@main"), selection=FileSelection(("*.json",), ("old/",)))
    assert fault is None
    assert entries == (
        ListEntry(GOAL),
        ListEntry(Goal(GOAL.reference, unpack=True), (("disk", ("ssd",)), ("pool", ("gpu", "cpu"))), copies=2),
        ListEntry(model, (("pool", ("gpu",)),)),
        ListEntry(Goal(parse_reference("https://files.test/a"))),
    )
    assert [entry.id for entry in entries] == [
        "4b2a89fd78c1ff1cdbdf511ad5b6f2a8",
        "427e8346d4b8303fad2f4717b46efc1f",
        "62dab6e7ebea1810e02d21ab7ba02500",
        "4db5fd90a0a512570e537b2b72133a89",
    ]


KEPT_COPY = KeptCopy(
    version="url:1",
    seen_at=1700000000.5,
    parts={"url:2": 20, "url:1": 10},
    keys=("url:1", "url:2"),
    is_private=True,
    is_deleted=True,
    subject="subject",
    names={"name": '{"size": 10}'},
)
STORED_KEPT_COPY = {
    "version": "url:1",
    "seen_at": 1700000000.5,
    "parts": {"url:2": 20, "url:1": 10},
    "keys": ["url:1", "url:2"],
    "is_private": True,
    "is_deleted": True,
    "subject": "subject",
    "names": {"name": '{"size": 10}'},
    "was_named": False,
    "is_public": False,
}


def test_kept_json_is_written(tmp_path: Path) -> None:
    KeptCopies(Mock(layout=Layout(tmp_path)), {"goal": KEPT_COPY, "other": KEPT_COPY}).give_up({"other"})
    ((goal_id, stored),) = json.loads(read_whole(tmp_path / "v2/kept.json")).items()
    assert goal_id == "goal"
    assert stored == STORED_KEPT_COPY


def test_kept_json_is_read(tmp_path: Path) -> None:
    write_whole(tmp_path / "v2/kept.json", json.dumps({"goal": STORED_KEPT_COPY}))
    kept_copies = stored_kept_copies(Layout(tmp_path))
    assert kept_copies == {"goal": KEPT_COPY}
    assert kept_copies["goal"].resolutions == {Name("name"): Resolution(10)}


def test_kept_json_is_joined_from_its_copies() -> None:
    text = formats.kept_json({"goal": KEPT_COPY, "other": KEPT_COPY})
    assert json.loads(text) == {"goal": STORED_KEPT_COPY, "other": STORED_KEPT_COPY}


def test_content_of_kept_copies() -> None:
    assert KEPT_COPY.content == "46dfcfa9d46afcd1e87673f15e929b74"
    assert KeptCopy("abc", 0.0, {"url:1": 10}).content == "commit abc"
