"""Writes access records as 0.8.0 does, and asks what a node makes of them."""

import hashlib
import json
import os
from pathlib import Path
from unittest.mock import Mock

from app.access.records.local import LocalFacts
from app.access.records.peers import Question
from app.access.repositories import Repositories
from app.access.rules.decision import Allowed, Knowledge, Principals, decide
from app.access.rules.facts import Facts, content_id
from app.cache.layout import Layout, write_whole
from app.content.key import ContentKey
from app.content.names import Name
from tests.cache.unopened import unopened_cache


def hashed(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def principal(scope: Name, credential: str | None) -> str:
    """The principal of a credential's fingerprint, or of anonymous requests."""
    return hashed(repr((scope.identity, credential, None)))[:32]


def record_path(layout: Layout, identity: str) -> Path:
    return layout.root / f"v2/consent/{identity[:2]}/{identity}.json"


def write_record(layout: Layout, about: ContentKey | Name, grants: dict[str, int | None], **fields: object) -> None:
    identity = about.identity if isinstance(about, Name) else hashed(about.text)
    write_whole(record_path(layout, identity), json.dumps({"grants": grants, **fields}))


def write_denial(layout: Layout, mark: str, seconds: int = 1000) -> None:
    (path := layout.root / "v2/refused/accepted" / mark).parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (seconds, seconds))


def write_line(layout: Layout, scope: Name, kind: str, text: str, date: int) -> None:
    (folder := layout.root / "v2/access").mkdir(parents=True, exist_ok=True)
    (folder / f"{scope.identity}.{kind}.{text}.{date}").touch()


class Migrated:
    """The facts of a node that starts with a migrated cache. `unsaved` is the result of `migrate`."""

    def __init__(self, layout: Layout, unsaved: dict[Path, str] | None = None) -> None:
        cache = unopened_cache(layout.root)
        cache.unsaved_documents.update(unsaved or {})
        kept = Mock(keeps=lambda *_: False, scopes=dict)
        self.local = LocalFacts(cache, dict, kept, Repositories({}), is_listed=lambda _: True)

    def allows(self, client: Principals, scope: Name, key: ContentKey, *, is_pod: bool = False, **flags: bool) -> bool:
        """Whether a client may read some content in an outage. `flags` are those of `Knowledge`."""
        facts = Facts(self.local.report(Question(scope, key, "reg.test", is_for_outage=True)).facts)
        for fact in self.local.place(scope, client.current, key):
            facts.add(fact)
        known = Knowledge(content=content_id(key), facts=facts, **flags)
        return isinstance(decide(known, client, is_pod=is_pod), Allowed)
