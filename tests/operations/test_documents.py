"""Tests of `documents`: encoding and validation of the messages between nodes."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from app.content.digest import Digest
from app.content.reference import Selection
from app.operations.documents import REFERENCES_MAX, PullOrder, PullProgress, PurgeOrder, PurgeResult


@pytest.mark.parametrize(
    "document",
    [
        PurgeOrder("host/app:v1"),
        PurgeOrder("host/app:v1", frozenset([Digest.of(b"")]), frozenset([Digest.of(b"a"), Digest.of(b"b")])),
        PurgeResult(3, 2, 1, frozenset([Digest.of(b"")]), frozenset([Digest.of(b"a")])),
        PullOrder("ab12.rest", ("host/app:v1", "https://host/a?sig=x"), from_members=True),
        PullOrder(
            "ab12.rest", ("hf://a/b",), selection=Selection(("*.json",), ("x/",)), private_commits={"hf://a/b": "c"}
        ),
        PullProgress(),
        PullProgress("failed", 1, 2, "host/app:v1: gone", frozenset({0, 99})),
    ],
)
def test_round_trip(document: Any) -> None:
    assert type(document).from_json(document.to_json()) == document


@pytest.mark.parametrize(
    ("read", "fields"),
    [
        (PurgeOrder.from_json, {"target": 1, "roots": [], "parts": []}),
        (PurgeOrder.from_json, {"target": "a", "roots": ["sha256:short"], "parts": []}),
        (PurgeOrder.from_json, {"target": "a", "roots": [], "parts": [1]}),
        (PurgeOrder.from_json, []),
        (PurgeResult.from_json, {"freed": -1, "contents": 0, "names": 0, "roots": [], "parts": []}),
        (PurgeResult.from_json, {"freed": 1, "contents": "2", "names": 0, "roots": [], "parts": []}),
        (PullOrder.from_json, {"id": "a", "references": [], "from_members": False}),
        (PullOrder.from_json, {"id": "a", "references": ["a"] * (REFERENCES_MAX + 1), "from_members": False}),
        (PullOrder.from_json, {"id": "a", "references": [1], "from_members": False}),
        (PullOrder.from_json, {"id": None, "references": ["a"], "from_members": False}),
        (PullProgress.from_json, {"state": "great", "done": 0, "total": 0, "error": None, "brought": []}),
        (PullProgress.from_json, {"state": "failed", "done": 0, "total": 0, "error": 5, "brought": []}),
        (
            PullProgress.from_json,
            {"state": "failed", "done": 0, "total": 0, "error": None, "brought": [REFERENCES_MAX]},
        ),
    ],
)
def test_invalid_documents_are_rejected(read: Callable[[bytes], object], fields: object) -> None:
    with pytest.raises(ValueError):
        read(json.dumps(fields).encode())
