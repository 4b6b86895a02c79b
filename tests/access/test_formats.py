"""What nodes store and say about consent.

A changed literal needs a migration: see docs/development/design.md, Formats.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from app.access import formats
from app.access.formats import AccessRecord, AccessReport, DenialExtent, Line, LineKind, record_text, user_in, user_line
from app.access.repositories import full_name
from app.access.request import ContentVersion
from app.access.rules.access_list import AccessList
from app.access.rules.decision import ANONYMOUS, Identity
from app.content.key import ContentKey
from app.content.requester import Requester
from app.errors import UpstreamDenied
from app.resolver.fingerprints import Fingerprints
from app.response_date import ResponseDate
from tests.access.authorizers import (
    ALICE,
    HOST,
    LAYER,
    SCOPE,
    SIZE,
    Authorizers,
    GatedNode,
    running_authorizers,
    subject,
)
from tests.support.trees import files_in, write_files

KEY = ContentKey.of_digest(LAYER)
IN_SCOPE = "2cc419eaa5e675d379d98992d1d50e5b"
"""The part of a mark that stands for SCOPE."""


@pytest.fixture
async def authorizers(tmp_path: Path) -> AsyncIterator[Authorizers]:
    async with running_authorizers(tmp_path) as authorizers:
        yield authorizers


def test_marks() -> None:
    assert SCOPE.identity[:32] == IN_SCOPE
    assert formats.PUBLIC == "public"
    assert formats.ANY_SIGNATURE == "any"
    assert formats.node_in(SCOPE) == f"node-{IN_SCOPE}"
    assert formats.unrestricted_in(SCOPE) == f"open in {IN_SCOPE}"
    assert formats.copied_in(SCOPE) == f"copied in {IN_SCOPE}"
    assert formats.confirmed_in(SCOPE) == f"confirmed in {IN_SCOPE}"
    assert formats.grant_keys("record", "grantee") == ["grant:0:record:grantee", "grant:1:record:grantee"]
    assert formats.pod_with("grantee") == "pod-grantee"
    assert formats.pod_line("grantee", ContentKey("url:1")) == ("pod", "d8976b248be49fbe11d234f3fe0692a4")
    assert formats.anonymous_denial_mark(SCOPE) == f"closed-{IN_SCOPE}"
    assert formats.hidden_from("grantee") == "hidden-grantee"


def test_mark_of_each_reach() -> None:
    assert {extent.name: formats.mark_of("grantee", extent, KEY) for extent in DenialExtent} == {
        "SCOPE": "grantee",
        "CONTENT": "7fdf1825b7096e243c2a005b520f09e5",
        "CONTENT_UNLESS_DELETED": "045954c134b7f0878689d10c6964f439",
    }
    assert formats.mark_of("grantee", DenialExtent.CONTENT, None) == "36e259ee9294efb46dfdf19b6cc404e6"


async def test_fingerprint() -> None:
    fingerprint = await Fingerprints().of("Basic alice", "Reg.Test", Requester.NODE)
    assert fingerprint == "7a38e4606baf4a9164e86304d619a8a5fe20245baab60c27eb5702a92fb89ad8"


def test_principals() -> None:
    assert formats.principal_in(SCOPE) == "9a9d4d72b60037ee2a4820d1143fb3f2"
    assert formats.principal_in(SCOPE, "fingerprint") == "e9e0b4bcb4bb644356d8d4fcdd72cbe4"
    assert formats.principal_in(SCOPE, None, "sig=1") == "a81591663cf78fa2e0665a90dfcd7e2b"


@pytest.mark.parametrize("registry", ["docker.io", "index.docker.io", "registry-1.docker.io"])
def test_scope_in_docker_hub(registry: str) -> None:
    assert full_name(registry, "alpine") == "docker.io/library/alpine"


def test_record_is_the_same_before_and_after_verification() -> None:
    assert {formats.record_id(KEY), formats.record_id(ContentKey.of_unverified(LAYER, HOST))} == {
        "2134d5dd6d1fc3bdca6e27aad4ced8c4a5d5688e9b988eacf22e8212359f644d"
    }


RECORD = AccessRecord(
    is_private=True, is_refused=True, wants_password=True, grants={"public": 4, "other": None}, scope="s"
)
REPORT = AccessReport(
    content=RECORD,
    scope=AccessRecord(is_private=True),
    is_from_host=True,
    is_in_scope=True,
    is_in_closed_image=True,
    is_kept=True,
)
SENT_REPORT = {
    "content": {
        "is_private": True,
        "is_refused": True,
        "wants_password": True,
        "grants": {"public": 4, "other": None},
        "scope": "s",
    },
    "scope": {"is_private": True},
    "is_from_host": True,
    "is_in_scope": True,
    "is_in_closed_image": True,
    "is_kept": True,
}


def test_report_with_all_fields() -> None:
    assert json.loads(REPORT.model_dump_json(exclude_defaults=True)) == SENT_REPORT
    assert AccessReport.model_validate_json(json.dumps({**SENT_REPORT, "unknown": 1})) == REPORT


def test_meaning_of_missing_fields() -> None:
    assert AccessReport.model_validate_json("{}").model_dump() == {
        "content": {"is_private": False, "is_refused": False, "wants_password": False, "grants": {}, "scope": None},
        "scope": {"is_private": False, "is_refused": False, "wants_password": False, "grants": {}, "scope": None},
        "is_from_host": False,
        "is_in_scope": False,
        "is_in_closed_image": False,
        "is_kept": False,
        "is_in_kept_scope": False,
    }


GRANTED = {
    "consent/21/2134d5dd6d1fc3bdca6e27aad4ced8c4a5d5688e9b988eacf22e8212359f644d.json": (
        b'{"is_private":true,"grants":{"confirmed in 2cc419eaa5e675d379d98992d1d50e5b":1000,'
        b'"dda039460172308683e8951ab40f38d9":1000}}\n"4225bbdd"\n'
    ),
    "consent/2c/2cc419eaa5e675d379d98992d1d50e5b96915f23297d8bd5d6d6d94bc76fc99a.json": (
        b'{"is_private":true,"is_refused":true,"grants":{"dda039460172308683e8951ab40f38d9":null}}\n"b62e8c72"\n'
    ),
    "refused/others/closed-2cc419eaa5e675d379d98992d1d50e5b": b"",
}
"""The files after upstream has refused an anonymous request, and given LAYER to ALICE."""

DENIALS = {
    "SCOPE": "refused/accepted/dda039460172308683e8951ab40f38d9",
    "CONTENT": "refused/accepted/141d08f211e84db51e61d8a6433b56bb",
    "CONTENT_UNLESS_DELETED": "refused/accepted/66c127a523ff993966eff055650e15d6",
}
"""The file that each kind of refusal of ALICE adds."""


def stored_by(node: GatedNode) -> dict[str, bytes]:
    return files_in(node.cache.layout.root / "v2")


async def started_with(authorizers: Authorizers, files: dict[str, bytes]) -> GatedNode:
    """A node that starts with these files during an outage."""
    node = await authorizers.node()
    write_files(node.cache.layout.root / "v2", files)
    node.restart()
    authorizers.begin_outage()
    return node


async def test_grant_is_written(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes[ALICE] = SIZE
    assert await node.admits(LAYER, ALICE)
    assert stored_by(node) == GRANTED


async def test_grant_is_read(authorizers: Authorizers) -> None:
    node = await started_with(authorizers, GRANTED)
    assert await node.admits(LAYER, ALICE)
    assert not await node.admits(LAYER, ANONYMOUS)


async def test_denials_are_written(authorizers: Authorizers) -> None:
    written = {}
    for extent in DenialExtent:
        node = await authorizers.node()
        cluster_records = node.cluster_records
        await cluster_records.record_grant(
            subject(LAYER, ALICE), ALICE, ContentVersion(KEY, None, SIZE), ResponseDate.now()
        )
        before = stored_by(node)
        await cluster_records.record_denial(subject(LAYER, ALICE), ALICE, extent, KEY, ResponseDate.now())
        (written[extent.name],) = stored_by(node).keys() - before.keys()
    assert written == DENIALS


@pytest.mark.parametrize("extent", DenialExtent)
async def test_denial_is_read(authorizers: Authorizers, extent: DenialExtent) -> None:
    node = await started_with(authorizers, {**GRANTED, DENIALS[extent.name]: b""})
    assert not await node.admits(LAYER, ALICE)


async def test_denials_of_the_node_itself_are_written_and_read(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    own = Identity("Basic node", is_node=True)
    cluster_records = node.cluster_records
    await cluster_records.record_denial(subject(LAYER), own, DenialExtent.SCOPE, KEY, ResponseDate.now())
    cluster_records.record_hidden(SCOPE)
    cluster_records.record_anonymous_denial(SCOPE, UpstreamDenied("refused", status=401), was_public=True)
    marks = sorted(files_in(node.cache.layout.refusals))
    assert marks == [
        "accepted/closed-2cc419eaa5e675d379d98992d1d50e5b",
        "accepted/hidden-node-2cc419eaa5e675d379d98992d1d50e5b",
        "others/b950c9c2c4871523f9bddf6c211534d6",
        "others/node-2cc419eaa5e675d379d98992d1d50e5b",
    ]

    restarted = await started_with(authorizers, {f"refused/{mark}": b"" for mark in marks})
    assert restarted.records.get(SCOPE).is_refused
    assert restarted.cluster_records.is_node_denied(KEY, SCOPE)


def test_report_of_a_replica() -> None:
    assert AccessReport(is_in_kept_scope=True).model_dump_json(exclude_defaults=True) == '{"is_in_kept_scope":true}'


PRINCIPAL = "dda039460172308683e8951ab40f38d9"
"""That of ALICE in SCOPE."""


def test_lines_of_an_access_list() -> None:
    access = AccessList({Line(note, PRINCIPAL): 1500 for note in LineKind})
    texts = [
        f"{note}.{PRINCIPAL}.1500" for note in ("accepted", "one-pull", "holder", "cleared", "pod", "refused", "user")
    ]
    assert access.texts() == texts
    assert AccessList.parse([*texts, f"from-a-newer-node.{PRINCIPAL}.1500", "accepted.../other.1"]) == access


async def test_access_list_is_written_and_read(authorizers: Authorizers) -> None:
    name = f"access/2cc419eaa5e675d379d98992d1d50e5b96915f23297d8bd5d6d6d94bc76fc99a.accepted.{PRINCIPAL}.1500"
    node = await authorizers.node()
    node.records.lists.add(SCOPE, AccessList({Line(LineKind.ACCEPTED, PRINCIPAL): 1500}))
    assert stored_by(node) == {name: b""}

    authorizers.replicas = [await started_with(authorizers, {name: b""})]
    assert await authorizers.replicas[0].admits(LAYER, ALICE)


def test_record_of_a_file_is_marked() -> None:
    record = AccessRecord(grants={"public": None})
    assert record_text(record, is_of_file=False) == '{"grants":{"public":null}}'
    assert record_text(record, is_of_file=True) == '{"grants":{"public":null},"is_of_file":true}'
    assert AccessRecord.model_validate_json(record_text(record, is_of_file=True)) == record


def test_user_of_a_password() -> None:
    assert user_in(SCOPE, "AWS") == "4985"
    assert user_line(PRINCIPAL, "1234") == ("user", "123439460172308683e8951ab40f38d9")
    record = AccessRecord().granted(PRINCIPAL, 4, user="1234")
    assert record.model_dump(exclude_defaults=True) == {"grants": {PRINCIPAL: 4}, "users": {PRINCIPAL: "1234"}}
