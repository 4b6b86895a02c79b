"""Which clients may read content while upstream does not respond, by the facts that nodes know."""

import pytest

from app.access.rules.decision import (
    Allowed,
    Decision,
    Denied,
    Knowledge,
    Principals,
    decide,
    is_unanswered,
    outcome_of,
)
from app.access.rules.facts import (
    IMPORTER,
    PUBLIC,
    SENDER,
    SOME_CREDENTIAL,
    THIS_NODE,
    UNDATED,
    Contains,
    Fact,
    Facts,
    Outcome,
    Verdict,
)
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamDenied, UpstreamUnavailable, UpstreamUntrusted

ALLOWED, MEMBER, VOUCHED, DENIED, HIDDEN, REFUSED, MISSING = Outcome
ANYBODY, ALICE, BOB = map(Principals, (PUBLIC, "alice", "bob"))
NODE = Principals("tuesday", is_node=True, former=("monday",))

IS_PUBLIC = Verdict(PUBLIC, ALLOWED, 1), Contains("layer", PUBLIC, 1, 7)
IS_PRIVATE = Verdict("alice", MEMBER, 1), Contains("layer", SOME_CREDENTIAL, 1, 7)
IMPORTED = Contains("layer", IMPORTER, UNDATED)
CLOSED = Verdict(PUBLIC, DENIED, 2)


def decision(client: Principals, *facts: Fact, is_pod: bool = False, **known: object) -> Decision:
    return decide(Knowledge(content="layer", facts=Facts(facts), **known), client, is_pod=is_pod)


def readers(*facts: Fact, **known: object) -> list[Principals]:
    return [one for one in (ANYBODY, ALICE, BOB, NODE) if isinstance(decision(one, *facts, **known), Allowed)]


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        pytest.param([], [], id="nothing is known"),
        pytest.param(IS_PUBLIC, [ANYBODY], id="public"),
        pytest.param([*IS_PUBLIC, CLOSED], [], id="made private"),
        pytest.param([*IS_PUBLIC, CLOSED, Verdict(PUBLIC, ALLOWED, 3)], [ANYBODY], id="made public again"),
        pytest.param([*IS_PUBLIC, CLOSED, Verdict("alice", MEMBER, 3)], [ALICE], id="made private, for a member"),
        pytest.param([IS_PUBLIC[0], Contains("other", PUBLIC, 1)], [], id="not in the public repository"),
        pytest.param([IS_PUBLIC[1]], [], id="no verdict"),
        pytest.param(IS_PRIVATE, [ALICE], id="private"),
        pytest.param([*IS_PRIVATE, Verdict("alice", DENIED, 2)], [], id="revoked"),
        pytest.param([IS_PRIVATE[0], Contains("other", SOME_CREDENTIAL, 1)], [], id="not in the private repository"),
        pytest.param([IS_PRIVATE[0], Contains("layer", SENDER, 1)], [], id="only sent by the host"),
        pytest.param([*IS_PRIVATE, IS_PUBLIC[0]], [ALICE], id="anonymous clients see other content"),
        pytest.param([*IS_PRIVATE, Verdict("bob", ALLOWED, 1)], [ALICE], id="an account that has got public content"),
        pytest.param([Verdict("bob", ALLOWED, 1), Contains("layer", "bob", 1)], [BOB], id="shown to one credential"),
        pytest.param([IS_PRIVATE[0], Contains("layer", "bob", 1)], [], id="another user's version of a file"),
        pytest.param([IS_PRIVATE[1], Verdict(THIS_NODE, MEMBER, 1)], [NODE], id="an old password of the node"),
        pytest.param([IS_PRIVATE[1], Verdict("monday", MEMBER, 1)], [NODE], id="the keepers' previous password"),
        pytest.param(
            [IS_PRIVATE[1], Verdict("monday", MEMBER, 1), Verdict("monday", DENIED, 2)], [], id="the same, revoked"
        ),
        pytest.param(
            [IS_PRIVATE[1], Verdict("tuesday", VOUCHED, 3), Verdict(THIS_NODE, DENIED, 2)], [], id="a denied node"
        ),
    ],
)
def test_client_must_be_allowed_and_the_scope_must_contain_the_content(
    facts: list[Fact], expected: list[Principals]
) -> None:
    assert readers(*facts) == expected


def test_proof_has_the_size_that_upstream_has_reported() -> None:
    assert decision(ALICE, *IS_PRIVATE) == Allowed(Contains("layer", SOME_CREDENTIAL, 1, 7))


def test_reason_does_not_reveal_what_is_cached() -> None:
    assert decision(BOB, *IS_PRIVATE) is decision(BOB) is Denied.UNKNOWN
    assert decision(ANYBODY, *IS_PUBLIC, CLOSED) is decision(ANYBODY, CLOSED) is Denied.ANONYMOUS


def test_import_is_shared_only_on_request_and_in_a_real_outage() -> None:
    assert readers(IMPORTED) == []
    assert decision(ANYBODY, IMPORTED, shares_imports=True) == Allowed(IMPORTED, needs_outage=True)


def test_import_into_a_private_repository_is_for_its_members() -> None:
    assert readers(IMPORTED, CLOSED, shares_imports=True) == []
    assert readers(IMPORTED, IS_PRIVATE[0], shares_imports=True) == [ALICE]


def test_404_is_no_refusal_of_an_import_unless_upstream_has_had_it() -> None:
    missing = Verdict(PUBLIC, MISSING, 2, content="layer")
    assert readers(IMPORTED, missing, shares_imports=True) == [ANYBODY]
    assert readers(IMPORTED, missing, *IS_PUBLIC, shares_imports=True) == []


def test_policy_opens_content_only_in_a_real_outage() -> None:
    assert decision(ANYBODY, CLOSED, is_unrestricted_by_policy=True) == Allowed(needs_outage=True)


def test_public_response_of_a_hub_counts_without_a_fact_until_it_is_denied() -> None:
    assert [readers(is_public=True), readers(CLOSED, is_public=True)] == [[ANYBODY], []]


def test_pod_gets_only_what_upstream_has_given_to_a_pod_with_its_credential() -> None:
    facts = *IS_PRIVATE, Verdict("bob", MEMBER, 1), *IS_PUBLIC
    assert readers(*facts, is_pod=True) == []
    assert readers(*facts, Contains("other", "alice", 1, to_pod=True), is_pod=True) == []
    assert readers(*facts, to_alice := Contains("layer", "alice", 1, to_pod=True), is_pod=True) == [ALICE]
    assert readers(*facts, to_alice, Verdict("alice", DENIED, 2), is_pod=True) == []


@pytest.mark.parametrize(("denied_at", "expected"), [(1, Allowed), (2, Denied), (3, Denied)])
@pytest.mark.parametrize("principal", [PUBLIC, "alice"])
def test_later_denial_in_a_repository_closes_its_urls(principal: str, denied_at: int, expected: type) -> None:
    of_url = Verdict(principal, ALLOWED, 2), Contains("layer", principal, 2)
    of_parent = Facts([Verdict("in parent", DENIED, denied_at)])
    assert isinstance(decision(Principals(principal, parent="in parent"), *of_url, of_parent=of_parent), expected)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        pytest.param(UpstreamDenied("", status=401), DENIED, id="401"),
        pytest.param(UpstreamDenied("", status=403), DENIED, id="403"),
        pytest.param(UpstreamDenied("", status=412), REFUSED, id="image with vulnerabilities"),
        pytest.param(SourceLied(), REFUSED, id="login page"),
        pytest.param(ContentUnknown(), MISSING, id="404"),
    ],
)
def test_outcome_of_an_error(error: PeerdError, expected: Outcome) -> None:
    assert outcome_of(error) is expected


@pytest.mark.parametrize("outcome", [REFUSED, MISSING])
def test_refusal_closes_one_content_for_one_principal_until_it_is_shown_again(outcome: Outcome) -> None:
    facts = *IS_PRIVATE, Verdict("bob", MEMBER, 1)
    refusal = Verdict("alice", outcome, 2, content="layer")
    assert readers(*facts, Verdict("alice", outcome, 2, content="other")) == [ALICE, BOB]
    assert readers(*facts, refusal, Verdict("alice", MEMBER, 3)) == [BOB]
    assert readers(*facts, refusal, Contains("layer", "alice", 3)) == [ALICE, BOB]


@pytest.mark.parametrize(("outcome", "content"), [(MISSING, "layer"), (REFUSED, "layer"), (DENIED, ""), (HIDDEN, "")])
def test_deletion_explains_only_a_404(outcome: Outcome, content: str) -> None:
    facts = *IS_PRIVATE, Verdict("alice", outcome, 2, content=content)
    assert [readers(*facts), readers(*facts, is_deleted=True)] == [[], [ALICE] if outcome is MISSING else []]


@pytest.mark.parametrize(
    ("outcome", "date", "is_ready", "expected"),
    [
        pytest.param(MISSING, 1, False, [ANYBODY, ALICE], id="404 before the version"),
        pytest.param(MISSING, 2, False, [], id="404 in the same millisecond"),
        pytest.param(MISSING, 3, False, [], id="404"),
        pytest.param(MISSING, 3, True, [ANYBODY], id="404 that the keepers do not get"),
        pytest.param(REFUSED, 3, True, [], id="another refusal"),
    ],
)
def test_keepers_overrule_only_an_anonymous_404_for_a_file(
    outcome: Outcome, date: int, is_ready: bool, expected: list[Principals]
) -> None:
    facts = [
        fact
        for one in (PUBLIC, "alice")
        for fact in (Verdict(one, ALLOWED, 2), Contains("layer", one, 2), Verdict(one, outcome, date))
    ]
    assert readers(*facts, is_ready=is_ready) == expected


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        pytest.param(UpstreamUntrusted("an unknown CA"), False, id="containerd may trust it"),
        pytest.param(UpstreamUntrusted("expired", has_expired=True), True, id="no client trusts it"),
        pytest.param(UpstreamUnavailable("429"), True, id="a rate limit"),
        pytest.param(ContentUnknown("404"), False, id="the registry's own word"),
    ],
)
def test_facts_decide_only_without_a_response(error: PeerdError, expected: bool) -> None:
    assert is_unanswered(error) is expected
