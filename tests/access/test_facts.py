"""What the facts about a scope say about a principal, and how they are merged and limited."""

from collections.abc import Iterable
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.access.records.replication import FACTS_AT_ONCE
from app.access.rules.facts import (
    CLOCKS_AGREE_MS,
    PASSWORDS_MAX,
    PRINCIPALS_MAX,
    PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    UNDATED,
    Contains,
    Fact,
    Facts,
    Outcome,
    Verdict,
    on_own_clock,
    without_future,
)
from app.peer_rpc import calls
from app.peer_rpc.documents import FactsMessage

ALLOWED, MEMBER, VOUCHED, DENIED, HIDDEN, REFUSED, MISSING = Outcome
HOUR_MS = 3_600_000


def said(outcome: Outcome, date: int, principal: str = "alice") -> Verdict:
    return Verdict(principal, outcome, date)


def many(outcome: Outcome, count: int, date: int, user: str = "") -> list[Verdict]:
    """Verdicts on `count` credentials, the oldest first."""
    return [Verdict(f"{user} {date + number}", outcome, date + number, user) for number in range(count)]


def standing(facts: Iterable[Fact]) -> str:
    known = Facts(facts)
    if known.denies("alice"):
        return "denied"
    if known.is_member("alice"):
        return "member"
    return "allowed" if known.allows("alice") else "unknown"


def surplus(*facts: Fact) -> set[Fact]:
    return set(Facts(facts).surplus())


# Merging


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        pytest.param([(MEMBER, 1), (DENIED, 2)], "denied", id="revoked"),
        pytest.param([(MEMBER, 1), (HIDDEN, 2)], "denied", id="revoked with a 404"),
        pytest.param([(MEMBER, 1), (DENIED, 2), (MEMBER, 3)], "member", id="accepted again"),
        pytest.param([(MEMBER, 2), (DENIED, 2)], "denied", id="a tie"),
        pytest.param([(MEMBER, UNDATED), (DENIED, UNDATED)], "denied", id="a tie without dates"),
        pytest.param([(DENIED, 1), (MEMBER, UNDATED)], "denied", id="an undated grant ends no denial"),
        pytest.param([(DENIED, 1), (ALLOWED, 2)], "allowed", id="one blob opens no repository"),
        pytest.param([(MEMBER, 1), (DENIED, 2), (ALLOWED, 3)], "allowed", id="nor does it open one again"),
        pytest.param([(MEMBER, 1), (ALLOWED, 2)], "member", id="nor does it close one"),
        pytest.param([(VOUCHED, 1)], "member", id="a keeper's password"),
        pytest.param([(DENIED, 1), (VOUCHED, 2)], "denied", id="a keeper ends no denial"),
        pytest.param([(REFUSED, 1), (MISSING, 2)], "unknown", id="other refusals"),
    ],
)
def test_newest_response_counts_in_any_order(responses: list[tuple[Outcome, int]], expected: str) -> None:
    assert {standing(order) for order in permutations(said(*one) for one in responses)} == {expected}


PRINCIPALS, CONTENTS, DATES = st.sampled_from([PUBLIC, "alice"]), st.sampled_from("ab"), st.integers(UNDATED, 3)
FACTS = st.one_of(
    st.builds(Verdict, PRINCIPALS, st.sampled_from(Outcome), DATES, content=st.just("") | CONTENTS),
    st.builds(Contains, CONTENTS, PRINCIPALS | st.just(SOME_CREDENTIAL), DATES, to_pod=st.booleans()),
)


@given(st.lists(FACTS, max_size=12), st.data())
def test_order_and_repetition_of_facts_do_not_matter(facts: list[Fact], data: st.DataObject) -> None:
    assert set(Facts(data.draw(st.permutations(facts * 2)))) == set(Facts(facts))


def test_only_a_later_date_is_news() -> None:
    known = Facts()
    assert [known.add(said(MEMBER, date)) for date in (2, 2, 1, 3)] == [True, False, False, True]
    assert list(known) == [said(MEMBER, 3)]


@pytest.mark.parametrize(
    ("fact", "is_sent"),
    [
        pytest.param(said(DENIED, 2), True, id="revoked"),
        pytest.param(said(DENIED, 2, PUBLIC), True, id="not public"),
        pytest.param(said(DENIED, 2, "mistyped"), False, id="never allowed"),
        pytest.param(said(MISSING, 2), False, id="404"),
        pytest.param(said(REFUSED, 2), False, id="login page"),
        pytest.param(said(MEMBER, 2, THIS_NODE), False, id="the node's own access"),
        pytest.param(Contains("layer", THIS_NODE, 2), False, id="shown to the node"),
        pytest.param(Contains("layer", SOME_CREDENTIAL, 2), True, id="shown to a credential"),
    ],
)
def test_which_facts_are_sent_to_peers(fact: Fact, is_sent: bool) -> None:
    assert Facts([said(MEMBER, 1), fact]).is_for_peers(fact) is is_sent


# Limits


def test_passwords_of_one_user_displace_only_each_other() -> None:
    of_cloud = many(MEMBER, PASSWORDS_MAX + 2, 10, "cloud")
    assert surplus(Verdict("alice", MEMBER, 1, "team"), *of_cloud) == set(of_cloud[:2])


def test_full_scope_drops_the_oldest_password_of_the_user_with_the_most() -> None:
    single = [Verdict(str(number), MEMBER, 1, f"user {number}") for number in range(PRINCIPALS_MAX - 2)]
    of_cloud = many(MEMBER, 3, 10, "cloud")
    assert surplus(*single, *of_cloud) == {of_cloud[0]}


def test_anonymous_client_and_the_node_are_never_displaced() -> None:
    others = many(MEMBER, PRINCIPALS_MAX + 1, 10)
    assert surplus(said(DENIED, 1, PUBLIC), said(MEMBER, 1, THIS_NODE), *others) == {others[0]}


def test_made_up_credentials_displace_neither_a_grant_nor_a_revocation() -> None:
    made_up = many(DENIED, PRINCIPALS_MAX + 3, 10)
    assert surplus(said(MEMBER, 1), said(DENIED, 2), said(MEMBER, 1, "bob"), *made_up) == set(made_up[:3])


def test_grant_does_not_return_when_its_denial_is_displaced() -> None:
    of_alice = {said(MEMBER, 1), said(VOUCHED, 1), said(DENIED, 2), Contains("layer", "alice", 1)}
    assert surplus(*of_alice, Contains("layer", SOME_CREDENTIAL, 1), *many(MEMBER, PRINCIPALS_MAX, 10)) == of_alice


def test_fullest_exchange_fits_into_one_message() -> None:
    now, some_hash = 1_800_000_000_000, "f" * 32
    for longest in (
        Verdict(some_hash, VOUCHED, now, "user"),
        Contains(some_hash, some_hash, now, 1 << 40, "f" * 16, to_pod=True),
    ):
        assert len(FactsMessage("f" * 64, now, (longest,) * FACTS_AT_ONCE).to_json()) < calls.FACTS.size_max
    assert len(Outcome) * (PRINCIPALS_MAX + 1) < FACTS_AT_ONCE, "all verdicts are among them"


# Clocks


@pytest.mark.parametrize("ahead_ms", [HOUR_MS, -HOUR_MS])
def test_wrong_clock_does_not_undo_a_later_denial(ahead_ms: int) -> None:
    now = 10 * HOUR_MS
    their_grant = on_own_clock([said(MEMBER, now + ahead_ms)], ahead_ms)
    their_denial = on_own_clock([said(DENIED, now + 1 + ahead_ms)], ahead_ms)
    assert standing([*their_grant, said(DENIED, now + 1)]) == "denied"
    assert standing([said(MEMBER, now), *their_denial]) == "denied"
    assert standing([said(MEMBER, now + 2), *their_denial]) == "member"


def test_late_message_does_not_make_a_grant_newer() -> None:
    assert standing([*on_own_clock([said(MEMBER, 1)], -5000), said(DENIED, 2)]) == "denied"


def test_ended_denial_stays_ended_however_late_messages_are() -> None:
    facts = [said(DENIED, 1), said(MEMBER, 2)]
    assert standing([*facts, *on_own_clock(facts, -5000)]) == "member"


def test_round_trip_between_two_clocks_changes_nothing() -> None:
    facts = [said(DENIED, HOUR_MS), said(MEMBER, HOUR_MS, "bob")]
    assert set(Facts([*facts, *on_own_clock(on_own_clock(facts, 60_000 - 3), -60_000 - 3)])) == set(facts)


def test_duration_of_a_message_moves_no_date() -> None:
    assert on_own_clock([said(DENIED, HOUR_MS)], 1 - CLOCKS_AGREE_MS) == [said(DENIED, HOUR_MS)]


def test_grant_loses_its_date_if_the_clock_is_set_back() -> None:
    (grant,) = without_future([said(MEMBER, HOUR_MS)], now=1)
    assert [standing([grant]), standing([grant, said(DENIED, 2)])] == ["member", "denied"]


def test_denial_can_end_if_the_clock_is_set_back() -> None:
    facts = without_future([said(one, 2 * HOUR_MS) for one in (MEMBER, DENIED)], now=HOUR_MS)
    assert [standing(facts), standing([*facts, said(MEMBER, HOUR_MS)])] == ["denied", "member"]


def test_denial_that_has_ended_stays_so_if_the_clock_is_set_back() -> None:
    facts = without_future([said(DENIED, 2 * HOUR_MS), said(MEMBER, 3 * HOUR_MS)], now=HOUR_MS)
    assert [standing(facts), standing([*facts, said(DENIED, HOUR_MS)])] == ["member", "denied"]
