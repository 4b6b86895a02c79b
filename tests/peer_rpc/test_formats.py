"""The calls between nodes (docs/development/design.md, Formats)."""

import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from unittest.mock import ANY, AsyncMock, Mock

import httpx
import pytest
from starlette.routing import Route, Router

from app.access.background.readiness import ClientGroup
from app.access.records.peers import Question, Report
from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict
from app.api.models import Addition, Finding, Item, Pull
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name
from app.content.reference import FileSelection
from app.content.requester import Requester
from app.observability.formats import BlobDownload, Totals
from app.observability.upstream_copies import Received
from app.peer_rpc import calls, documents, held_blobs, reports
from app.peer_rpc.access_facts import FactsClient, access_routes
from app.peer_rpc.documents import Document, PartQuestion
from app.peer_rpc.request_collapsing import CollapsingRoutes, PeerCollapser
from app.swarm.policy import Delays, LiveMembers, chunk_hash
from tests.swarm.members import members, new_ranking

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

DOCUMENTS: list[tuple[Document, dict[str, Any]]] = [
    (
        documents.PurgeInstruction("reg.test/app:v1", roots=DIGESTS),
        {"target": "reg.test/app:v1", "roots": [str(DIGEST)], "parts": []},
    ),
    (
        documents.PurgeResult(freed=3, contents=2, names=1, parts=DIGESTS, is_kept=True),
        {"freed": 3, "contents": 2, "names": 1, "roots": [], "parts": [str(DIGEST)], "is_kept": True},
    ),
    (
        documents.PullInstruction("1", ("hf://a",), True, private_commits={"hf://a": "c"}, grantees={"hf://a": ("g",)}),
        {
            "id": "1",
            "references": ["hf://a"],
            "from_members": True,
            "selection": {"include": [], "exclude": []},
            "private_commits": {"hf://a": "c"},
            "grantees": {"hf://a": ["g"]},
        },
    ),
    (
        documents.PullInstruction("1", ("hf://a",), selection=FileSelection(("*.json",), ("old/",))),
        {
            "id": "1",
            "from_members": False,
            "selection": {"include": ["*.json"], "exclude": ["old/"]},
            "private_commits": {},
            "grantees": {},
            "references": ["hf://a"],
        },
    ),
    (
        documents.PullProgress("failed", done=1, total=2, error="gone", completed=frozenset({1}), left_out="layer"),
        {"state": "failed", "done": 1, "total": 2, "error": "gone", "brought": [1], "left_out": "layer"},
    ),
    (
        documents.Load(
            *range(1, 10),
            (Received("name", "b" * 32, 200_000, 20, 0b1010, 30),),
            *range(10, 16),
            Totals(*range(16, 21)),
        ),
        {
            "cache_used": 1,
            "cache_quota": 2,
            "served_cache": 3,
            "served_containerd": 4,
            "served_peer": 5,
            "served_upstream": 6,
            "received_peer": 7,
            "received_upstream": 8,
            "uploaded": 9,
            "from_upstream": [["name", "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb", "a", 200000, 20, 30]],
            "unpacked": 10,
            "selftest": 11,
            "bypassed": 12,
            "repeated": 13,
            "unused_prepared": 14,
            "cache_shortfall": 15,
            "totals": {"since": 16, "delivered": 17, "upstream": 18, "bypassed": 19, "unused_prepared": 20},
        },
    ),
    (
        reports.NodeReport((FINDING,), {"node-2": "silence"}, ("node-3",)),
        {
            "findings": [
                {
                    "verdict": "warning",
                    "subject": "reg.test",
                    "seen": "seen",
                    "advice": "advice",
                    "lines": ["line"],
                    "size_bytes": 1,
                    "addition": {"option": "hosts", "value": "reg.test"},
                    "nodes": ["node-1"],
                }
            ],
            "unreachable": {"node-2": "silence"},
            "failed": ["node-3"],
        },
    ),
    (documents.ImageDigest(Digest.parse(f"sha256:{'a' * 64}")), {"digest": f"sha256:{'a' * 64}"}),
    (documents.BlobIds(("id",)), {"blobs": ["id"]}),
    (
        documents.BlobDownloads((BlobDownload("id", 1, 2, 3),)),
        {"downloads": [{"blob": "id", "size": 1, "received": 2, "at": 3}]},
    ),
    (documents.JobId("1"), {"id": "1"}),
    (
        reports.ItemQuery("auto", 5, has_key=True, wanted=reports.ItemFilter("app", "text", ("id",))),
        {"consent": "auto", "limit": 5, "has_key": True, "wanted": {"image": "app", "text": "text", "ids": ["id"]}},
    ),
    (
        documents.PullsRequest("auto", 5, "app", has_key=True),
        {"consent": "auto", "limit": 5, "image": "app", "has_key": True},
    ),
    (documents.NodePulls([Pull.model_validate(PULL)], 1.5), {"pulls": [PULL], "uptime_seconds": 1.5}),
    (
        documents.NodeItems([ITEM], total=2, parts=["end"]),
        {
            "items": [
                {
                    "kind": "image",
                    "name": "reg.test/app:v1",
                    "id": "id",
                    "source": "reg.test",
                    "size_bytes": 2,
                    "held_bytes": 1,
                    "nodes": 4,
                    "complete_nodes": 3,
                    "last_read_at": "2026-01-02T00:00:00Z",
                    "states": None,
                }
            ],
            "total": 2,
            "parts": ["end"],
        },
    ),
    (
        documents.GoalQuestion("id", checks=True, part="part"),
        {"goal": "id", "checks": True, "is_public": False, "part": "part"},
    ),
    (
        documents.GoalReports([GOAL], ["fault"], is_at_upstream=True, deleted=["part"], replaced_bytes={"id": 3}),
        {
            "goals": [
                {
                    "id": "id",
                    "reason": "kept",
                    "state": "ready",
                    "why": "why",
                    "name": "name",
                    "aliases": ["alias"],
                    "is_required": True,
                    "is_deleted": False,
                    "is_private": True,
                    "version": "version",
                    "seen_at": 1.5,
                    "size": 2,
                    "done": 1,
                    "stays": True,
                    "content": "content",
                    "ready_for": "nodes",
                    "was_named": False,
                }
            ],
            "faults": ["fault"],
            "is_at_upstream": True,
            "deleted": ["part"],
            "replaced_bytes": {"id": 3},
        },
    ),
    (
        documents.FactsMessage(SCOPE.identity, 1500, FACTS, key="url:1", host="files.test", is_kept=True),
        {
            "scope": SCOPE.identity,
            "sent_at": 1500,
            "facts": [
                {
                    "principal": "anonymous",
                    "outcome": "allowed",
                    "date": 1,
                    "user": "",
                    "content": "",
                    "wants_password": False,
                },
                {
                    "content": "content",
                    "shown_to": "anonymous",
                    "date": 2,
                    "size": 1000,
                    "host": "host",
                    "to_pod": False,
                },
            ],
            "key": "url:1",
            "host": "files.test",
            "is_for_outage": False,
            "is_kept": True,
            "has_copy": False,
            "is_vouched": False,
        },
    ),
    (documents.TagAnswer(SCOPE.identity), {"name": SCOPE.identity, "answer": None}),
    (held_blobs.WantedBlobs("abcd", "reg.test", ()), {"scope": "abcd", "host": "reg.test", "digests": []}),
    (held_blobs.HeldBlobs(()), {"digests": []}),
    (documents.KeptScope("abcd"), {"scope": "abcd"}),
    (documents.PageFound(is_page=True), {"is_page": True}),
    (documents.ReplacedFile("abcd", "url:1"), {"name": "abcd", "key": "url:1"}),
    (documents.PulledImage("reg.test/app:v1"), {"image": "reg.test/app:v1"}),
    (documents.WantedTime(1.5, urgent=True), {"seconds": 1.5, "urgent": True}),
    (documents.BookedTime(1.5, granted=True), {"wait": 1.5, "granted": True}),
]
CALLS = {name: call for name, call in vars(calls).items() if isinstance(call, calls.Call)}


def test_methods_and_paths() -> None:
    lines = {
        name: f"{call.method} {call.path} {call.request.__name__} {call.response.__name__}"
        for name, call in CALLS.items()
    }
    assert lines == {
        "PURGE": "POST /orders/purge PurgeInstruction PurgeResult",
        "PULL": "POST /orders/bring PullInstruction PullProgress",
        "PROGRESS": "GET /orders/bring/{id} JobId PullProgress",
        "LOAD": "GET /load Document Load",
        "HEALTH": "POST /health Document NodeReport",
        "ITEMS": "POST /items ItemQuery NodeItems",
        "PULLS": "POST /pulls PullsRequest NodePulls",
        "IMAGE_BLOBS": "POST /image-blobs ImageDigest BlobIds",
        "DOWNLOADS": "POST /downloads BlobIds BlobDownloads",
        "HELD": "POST /held WantedBlobs HeldBlobs",
        "GOALS": "POST /goals GoalQuestion GoalReports",
        "FACTS": "POST /facts FactsMessage FactsMessage",
        "PAGE": "POST /page KeptScope PageFound",
        "PULLING": "POST /pulling PulledImage Document",
        "PULLED": "POST /pulled PulledImage Document",
        "REPLACED": "POST /replaced ReplacedFile Document",
        "TAG": "POST /tag TagAnswer TagAnswer",
        "SCHEDULE": "POST /schedule WantedTime BookedTime",
    }
    assert {name: path for name, path in vars(calls).items() if name.endswith("_PATH")} == {
        "MANIFEST_PATH": "/manifest",
        "PUBLIC_PATH": "/public-facts",
    }


def test_key_of_the_schedule() -> None:
    assert chunk_hash("cluster-upstream-limit", 0) == calls.SCHEDULE_KEY


@pytest.mark.parametrize(("document", "fields"), DOCUMENTS, ids=[type(one).__name__ for one, _ in DOCUMENTS])
def test_document(document: Document, fields: dict[str, Any]) -> None:
    assert json.loads(document.to_json()) == fields
    assert type(document).from_json(json.dumps({**fields, "unknown": 1}).encode()) == document


def test_every_document_is_pinned() -> None:
    used = {kind for call in CALLS.values() for kind in (call.request, call.response)}
    assert used - {Document} == {type(document) for document, _ in DOCUMENTS}


def test_values_of_fields() -> None:
    assert documents.PullState.__args__ == ("waiting", "running", "finished", "failed")
    assert documents.GoalState.__args__ == ("waiting", "fetching", "unpacking", "ready", "failed", "skipped")
    assert documents.GoalReason.__args__ == ("kept", "prepared")
    assert documents.ReachFault.__args__ == ("connection", "certificate", "silence")
    assert documents.PART_DIGITS == 16


# Names, manifests and access


class Answering:
    """A client to which all nodes give one answer. `asked` has the paths and documents of its requests."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer
        self.asked: list[tuple[str, Any]] = []
        self.delays = Delays(time.monotonic)

    async def call(
        self, _member: object, path: str, read: Callable, body: bytes = b"null", *_seconds: float, **_: object
    ) -> object:
        self.asked.append((path, json.loads(body)))
        return read(self._answer)


def live_members_of(count: int, hashed: str) -> Callable[[], LiveMembers]:
    """That of the last node in the order for a text, which therefore asks others."""
    first, *others = members(count)
    *ahead, me = LiveMembers.of(first, others).members.order(chunk_hash(hashed, 0), zone=None, first=count)
    return lambda: LiveMembers.of(me, ahead)


async def answer_to(routes: list[Route], method: str, path: str, fields: object = None) -> bytes:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(Router(routes))) as client:
        return (await client.request(method, f"http://node.test{path}", json=fields)).content


@pytest.mark.parametrize(
    ("location", "fields"),
    [
        pytest.param(
            ManifestInRegistry("reg.test", "app", DIGEST, tag="v1", requester=Requester.NODE),
            {"registry": "reg.test", "repository": "app", "reference": str(DIGEST), "tag": "v1"},
            id="manifest",
        ),
        pytest.param(
            BlobInRegistry("reg.test", "app", DIGEST, requester=Requester.NODE),
            {"registry": "reg.test", "repository": "app", "digest": str(DIGEST)},
            id="blob",
        ),
    ],
)
def test_location(location: Any, fields: dict[str, str]) -> None:
    assert documents.location_fields(location) == fields
    assert PartQuestion.model_validate_json(json.dumps({**fields, "hops": 0})).location() == location


async def test_owner_is_asked_whether_a_blob_is_public() -> None:
    client = Answering(documents.FactsMessage(SCOPE.identity, 0, FACTS[:1]).to_json())
    collapser = PeerCollapser(live_members_of(4, str(DIGEST)), client, new_ranking())
    assert await collapser.public_facts(BlobInRegistry("reg.test", "app", DIGEST, requester=Requester.NODE)) == [
        FACTS[0]
    ]
    assert client.asked == [
        ("/public-facts", {"registry": "reg.test", "repository": "app", "digest": str(DIGEST), "hops": 2})
    ]


async def test_answers_about_a_manifest() -> None:
    manifests = Mock(
        find=AsyncMock(return_value=Mock(media_type="application/json", data=b"{}")),
    )
    routes = CollapsingRoutes(Mock(), manifests, Mock(public_facts=AsyncMock(return_value=FACTS)), Mock()).routes
    question = {"registry": "reg.test", "repository": "app", "reference": str(DIGEST), "hops": 2}
    assert await answer_to(routes, "POST", "/manifest", question) == b"application/json\n{}"
    public = await answer_to(routes, "POST", "/public-facts", question)
    assert documents.FactsMessage.from_json(public).facts == FACTS


async def test_report_of_facts() -> None:
    question = Question(SCOPE, ContentKey("url:1"), "files.test:443", is_for_outage=True)
    report = Report(FACTS, is_kept=True, has_copy=True, is_vouched=True)
    facts = Mock(local=Mock(report=Mock(return_value=report)))
    asked = {"scope": SCOPE.identity, "sent_at": 0, "key": "url:1", "host": "files.test:443", "is_for_outage": True}
    client = Answering(await answer_to(access_routes(facts), "POST", "/facts", asked))
    facts.local.report.assert_called_once_with(question, is_for_peer=True)

    peers = Mock(advertising=lambda *_: [], best=lambda *_: [], with_keepers=lambda *_: [])
    assert await FactsClient(peers, live_members_of(2, "url:1"), client, Mock(), Mock()).reports(question) == report
    ((path, sent),) = client.asked
    assert (path, {name: sent[name] for name in asked}) == ("/facts", asked | {"sent_at": ANY})
