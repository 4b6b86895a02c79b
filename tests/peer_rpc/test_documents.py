"""The documents of the calls between nodes.

Their form is not pinned, because a rolling upgrade needs none of them (docs/development/design.md, Formats).
"""

import json
from datetime import UTC, datetime

import pytest

from app.access.background.readiness import ClientGroup
from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict
from app.api.models import Addition, Finding, Item, Pull
from app.content.digest import Digest
from app.content.names import Name
from app.content.reference import FileSelection
from app.observability.formats import BlobDownload, Totals
from app.observability.upstream_copies import Received
from app.peer_rpc import calls, documents, held_blobs, reports
from app.peer_rpc.documents import Document

DIGEST = Digest("sha256", "a" * 64)
DIGESTS = frozenset([DIGEST])
SCOPE = Name("ab" * 32)
FACTS = (Verdict(PUBLIC, Outcome.ALLOWED, 1), Contains("content", PUBLIC, 2, 1000, "host"))
ITEM = Item(
    kind="image",
    name="reg.test/app:v1",
    id="id",
    source="reg.test",
    size_bytes=2,
    held_bytes=1,
    nodes=4,
    complete_nodes=3,
    last_read_at=datetime(2026, 1, 2, tzinfo=UTC),
)
FINDING = Finding(
    verdict="warning",
    subject="reg.test",
    seen="seen",
    advice="advice",
    lines=["line"],
    size_bytes=1,
    addition=Addition(option="hosts", value="reg.test"),
    nodes=["node-1"],
)
PULL = {
    "node": "node-1",
    "image": "reg.test/app:v1",
    "registry": "reg.test",
    "digest": "digest",
    "state": "complete",
    "error": "error",
    "stale_tag": False,
    "before_peerd": False,
    "started_at": "2026-01-02T00:00:00Z",
    "seconds": 2.5,
    "last_byte_seconds": 1.5,
    "bytes": {"present": 1, "prepared": 2, "cache": 3, "peer": 4, "upstream": 5, "bypassed": 6, "lazy": 7},
    "waited_for": {"kind": "peer", "name": "node-2", "seconds": 0.5},
}
GOAL = documents.GoalReport(
    id="id",
    reason="kept",
    state="ready",
    why="why",
    name="name",
    aliases=["alias"],
    is_required=True,
    is_deleted=False,
    is_private=True,
    version="version",
    seen_at=1.5,
    size=2,
    done=1,
    stays=True,
    content="content",
    ready_for=ClientGroup.NODES,
)

DOCUMENTS: list[Document] = [
    documents.PurgeInstruction("reg.test/app:v1", roots=DIGESTS),
    documents.PurgeResult(freed=3, contents=2, names=1, parts=DIGESTS, is_kept=True),
    documents.PullInstruction("1", ("hf://a",), True, private_commits={"hf://a": "c"}, grantees={"hf://a": ("g",)}),
    documents.PullInstruction("1", ("hf://a",), selection=FileSelection(("*.json",), ("old/",))),
    documents.PullProgress("failed", done=1, total=2, error="gone", completed=frozenset({1}), left_out="layer"),
    documents.Load(
        *range(1, 10),
        (Received("name", "b" * 32, 200_000, 20, 0b1010, 30),),
        *range(10, 16),
        Totals(*range(16, 21)),
    ),
    reports.NodeReport((FINDING,), {"node-2": "silence"}, ("node-3",)),
    documents.ImageDigest(Digest.parse(f"sha256:{'a' * 64}")),
    documents.BlobIds(("id",)),
    documents.BlobDownloads((BlobDownload("id", 1, 2, 3),)),
    documents.JobId("1"),
    reports.ItemQuery("auto", 5, has_key=True, wanted=reports.ItemFilter("app", "text", ("id",))),
    documents.PullsRequest("auto", 5, "app", has_key=True),
    documents.NodePulls([Pull.model_validate(PULL)], 1.5),
    documents.NodeItems([ITEM], total=2, parts=["end"]),
    documents.GoalQuestion("id", checks=True, part="part"),
    documents.GoalReports([GOAL], ["fault"], is_at_upstream=True, deleted=["part"], replaced_bytes={"id": 3}),
    documents.FactsMessage(SCOPE.identity, 1500, FACTS, key="url:1", host="files.test", is_kept=True),
    documents.TagAnswer(SCOPE.identity),
    held_blobs.WantedBlobs("abcd", "reg.test", ()),
    held_blobs.HeldBlobs(()),
    documents.Turn("topic", "node-1"),
    documents.KeptScope("abcd"),
    documents.PageFound(is_page=True),
    documents.ReplacedFile("abcd", "url:1"),
    documents.PulledImage("reg.test/app:v1"),
    documents.WantedTime(1.5, urgent=True),
    documents.BookedTime(1.5, granted=True),
]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda one: type(one).__name__)
def test_document_arrives_unchanged_and_unknown_fields_are_ignored(document: Document) -> None:
    fields = json.loads(document.to_json()) | {"unknown": 1}
    assert type(document).from_json(json.dumps(fields).encode()) == document


def test_each_document_has_an_example() -> None:
    every_call = [call for call in vars(calls).values() if isinstance(call, calls.Call)]
    used = {kind for call in every_call for kind in (call.request, call.response)}
    assert used - {Document} == set(map(type, DOCUMENTS))
