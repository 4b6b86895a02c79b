"""Which clients may read content while upstream does not answer, by what nodes have recorded."""

import pytest

from app.access.formats import (
    GRANTS_MAX,
    PUBLIC,
    AccessRecord,
    AccessReport,
    DenialExtent,
    Line,
    LineKind,
    confirmed_in,
    mark_of,
    pod_line,
    pod_with,
    principal_in,
    unrestricted_in,
)
from app.access.rules.access_list import AccessList
from app.access.rules.decision import (
    Allowed,
    Denied,
    Knowledge,
    LastFailure,
    Principals,
    Verdict,
    Visibility,
    decide,
    extent_of,
)
from app.content.key import ContentKey
from app.content.names import Name
from app.content.requester import Requester
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamDenied
from tests.access.authorizers import SCOPE

PRIVATE, REFUSED = AccessRecord(is_private=True), AccessRecord(is_private=True, is_refused=True)
OPENED = AccessRecord().granted(unrestricted_in(SCOPE), None)
KEY = ContentKey("content")
IN_OUTAGE = Allowed(needs_outage=True)


def verdict(report: AccessReport, visibility: Visibility = Visibility.UNKNOWN, *, is_by_digest: bool = True) -> Verdict:
    known = Knowledge(key=KEY, scope=SCOPE, report=report, visibility=visibility, is_by_digest=is_by_digest)
    return decide(known, Requester.NODE, None)


def verdict_for(report: AccessReport, principal: str, requester: Requester = Requester.NODE) -> Verdict:
    return decide(Knowledge(key=KEY, scope=SCOPE, report=report), requester, Principals(principal))


def is_refused(marks: set[str], principal: str, key: ContentKey, *, is_deleted: bool) -> bool:
    known = Knowledge(key=key, scope=SCOPE, marks=marks, is_deleted=is_deleted)
    return decide(known, Requester.NODE, Principals(principal)) is Denied.CREDENTIAL


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        pytest.param(AccessReport(), Denied.UNKNOWN, id="no node has it under this name"),
        pytest.param(AccessReport(content=AccessRecord(grants={PUBLIC: 7})), Allowed(7), id="public"),
        pytest.param(
            AccessReport(content=AccessRecord(grants={PUBLIC: 7}), scope=REFUSED),
            Allowed(7),
            id="in a private image too",
        ),
        pytest.param(
            AccessReport(content=AccessRecord(grants={principal_in(SCOPE): 7})), Allowed(7), id="public at this host"
        ),
        pytest.param(AccessReport(content=AccessRecord(grants={"alice": 7})), Denied.UNKNOWN, id="granted to another"),
        pytest.param(AccessReport(is_from_host=True), Denied.UNKNOWN, id="cached without a record"),
        pytest.param(AccessReport(content=OPENED), IN_OUTAGE, id="copy of an open image"),
        pytest.param(AccessReport(content=OPENED, scope=REFUSED), Denied.UNKNOWN, id="the same, and refused since"),
        pytest.param(
            AccessReport(content=AccessRecord().granted(unrestricted_in(Name("other")), None)),
            Denied.UNKNOWN,
            id="open elsewhere",
        ),
        pytest.param(AccessReport(is_in_scope=True), IN_OUTAGE, id="imported"),
        pytest.param(AccessReport(is_in_closed_image=True), Denied.UNKNOWN, id="pulled past peerd"),
        pytest.param(
            AccessReport(is_in_scope=True, content=PRIVATE), IN_OUTAGE, id="imported, and in a private image too"
        ),
        pytest.param(
            AccessReport(is_in_scope=True, scope=PRIVATE),
            Denied.UNKNOWN,
            id="containerd has pulled it with a credential",
        ),
        pytest.param(
            AccessReport(is_in_scope=True) | AccessReport(scope=PRIVATE),
            Denied.UNKNOWN,
            id="only another node knows that",
        ),
    ],
)
def test_digest_for_anonymous_client(report: AccessReport, expected: Verdict) -> None:
    assert verdict(report) == expected


def test_file_is_never_open_like_an_imported_image() -> None:
    known = Knowledge(key=ContentKey("url:1"), scope=SCOPE, report=AccessReport(content=OPENED), is_by_digest=False)
    assert decide(known, Requester.NODE, None) is Denied.UNKNOWN


def test_file_is_public_until_upstream_refuses_it() -> None:
    public = AccessReport(content=AccessRecord(grants={PUBLIC: None}), is_from_host=True)
    assert (
        verdict(public, is_by_digest=False)
        == verdict(public | AccessReport(scope=PRIVATE), is_by_digest=False)
        == Allowed()
    )
    assert verdict(public | AccessReport(scope=REFUSED), is_by_digest=False) is Denied.ANONYMOUS


def test_standing_of_a_hubs_response_counts_without_a_record() -> None:
    held = AccessReport(is_from_host=True)
    assert verdict(held, Visibility.PUBLIC, is_by_digest=False) == Allowed()
    assert verdict(held, Visibility.PRIVATE, is_by_digest=False) is Denied.UNKNOWN
    assert verdict(held | AccessReport(scope=REFUSED), Visibility.PUBLIC, is_by_digest=False) is Denied.ANONYMOUS


def test_credential_needs_its_own_grant() -> None:
    report = AccessReport(content=PRIVATE.granted("alice", 7), scope=REFUSED, is_from_host=True, is_in_scope=True)
    found = [verdict_for(report, one) for one in ("alice", "bob")]
    assert found == [Allowed(7), Denied.UNKNOWN]


def test_pod_needs_a_grant_and_a_mark() -> None:
    grants = (["alice"], [pod_with("alice")], ["alice", pod_with("bob")], ["alice", pod_with("alice")])
    reports = [AccessReport(content=AccessRecord(grants=dict.fromkeys(some))) for some in grants]
    assert [verdict_for(one, "alice", Requester.POD) for one in reports] == [*[Denied.UNKNOWN] * 3, Allowed()]


def test_pod_gets_only_the_kept_parts_that_upstream_gave_to_its_password() -> None:
    access = AccessList(
        {Line(LineKind.ACCEPTED, "alice"): 1, Line(LineKind.ACCEPTED, "bob"): 1, pod_line("alice", KEY): 1}
    )

    def for_pod(principal: str, key: ContentKey) -> Verdict:
        known = Knowledge(key=key, scope=SCOPE, report=AccessReport(is_in_kept_scope=True), access_list=access)
        return decide(known, Requester.POD, Principals(principal))

    assert for_pod("alice", KEY) == Allowed()
    assert for_pod("alice", ContentKey("other")) is for_pod("bob", KEY) is Denied.UNKNOWN


def test_credential_gets_a_layer_only_if_it_is_confirmed_in_its_repository() -> None:
    accepted = REFUSED.granted("alice", None)
    confirmed = AccessRecord(grants={confirmed_in(SCOPE): None})
    reports = [
        AccessReport(scope=accepted, content=confirmed),
        AccessReport(scope=accepted, is_in_closed_image=True),
        AccessReport(scope=REFUSED, content=confirmed, is_in_scope=True),
    ]
    found = [verdict_for(one, "alice") for one in reports]
    assert found == [Allowed(), Denied.UNKNOWN, Denied.UNKNOWN]


@pytest.mark.parametrize(
    ("answer", "is_at_upstream", "expected"),
    [
        pytest.param(UpstreamDenied("", status=401), False, DenialExtent.SCOPE, id="refusal"),
        pytest.param(UpstreamDenied("", status=412), False, DenialExtent.CONTENT, id="image with vulnerabilities"),
        pytest.param(SourceLied(), False, DenialExtent.CONTENT, id="login page"),
        pytest.param(ContentUnknown(), False, DenialExtent.CONTENT_UNLESS_DELETED, id="404"),
        pytest.param(ContentUnknown(), True, DenialExtent.SCOPE, id="404 that hides"),
    ],
)
def test_reach_of_an_answer(answer: PeerdError, is_at_upstream: bool, expected: DenialExtent) -> None:
    assert extent_of(answer, is_at_upstream=is_at_upstream) is expected


@pytest.mark.parametrize("extent", DenialExtent)
def test_deletion_explains_only_a_404(extent: DenialExtent) -> None:
    key, other = ContentKey("one"), ContentKey("other")
    marks = {mark_of("bob", extent, key)}
    assert is_refused(marks, "bob", key, is_deleted=False)
    assert is_refused(marks, "bob", key, is_deleted=True) is (extent is not DenialExtent.CONTENT_UNLESS_DELETED)
    assert is_refused(marks, "bob", other, is_deleted=False) is (extent is DenialExtent.SCOPE)
    assert not is_refused(marks, "alice", key, is_deleted=False)


def test_oldest_grants_are_dropped_but_not_the_public_one() -> None:
    record = AccessRecord().granted(PUBLIC, 1).granted("old", 1).granted("used again", 1)
    for number in range(GRANTS_MAX):
        record = record.granted(f"token {number}", 1).granted("used again", 1)
    assert len(record.grants) == GRANTS_MAX + 1
    assert {PUBLIC, "used again"} <= record.grants.keys()
    assert "old" not in record.grants


def test_public_grant_for_a_login_page_opens_nothing_to_other_hosts() -> None:
    report = AccessReport(content=AccessRecord(grants={PUBLIC: 300}))
    assert (report.is_shared_with_host(300), report.is_shared_with_host(50_000)) == (True, False)


@pytest.mark.parametrize(
    ("last_failure", "is_ready", "readers"),
    [
        (None, False, [None, "alice"]),
        (LastFailure.DENIED, True, []),
        (LastFailure.MISSING, False, []),
        (LastFailure.MISSING, True, [None]),
        (LastFailure.MISSING_EARLIER, False, [None]),
    ],
)
def test_only_an_anonymous_404_can_be_outdated(last_failure: LastFailure | None, is_ready: bool, readers: list) -> None:
    report = AccessReport(content=AccessRecord(grants={PUBLIC: None, "alice": None}))
    known = Knowledge(
        key=KEY, scope=SCOPE, report=report, is_by_digest=False, last_failure=last_failure, is_ready=is_ready
    )
    verdicts = {one: decide(known, Requester.NODE, one and Principals(one)) for one in (None, "alice")}
    assert [one for one in verdicts if verdicts[one] == Allowed()] == readers


def test_public_file_of_a_closed_repository_is_denied() -> None:
    report = AccessReport(content=AccessRecord(grants={PUBLIC: None}))
    assert verdict(report, Visibility.IN_DENIED_REPOSITORY, is_by_digest=False) is Denied.ANONYMOUS
