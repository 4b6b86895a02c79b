"""The roster: which incarnation and state of each member is current."""

import dataclasses

import pytest

from peerd_gossip.formats import member_id
from peerd_gossip.member import Member, MembershipEvent, MemberState, join_address, split_address
from peerd_gossip.roster import FAILED_KEPT_S, LEFT_KEPT_S, Roster

ALIVE, FAILED, LEFT = MemberState.ALIVE, MemberState.FAILED, MemberState.LEFT


def member(name: str, life: int = 1, port: int = 5002) -> Member:
    return Member(name, life, f"127.0.0.1:{port - 1}", f"127.0.0.1:{port}")


ME = member("me")
A, A2 = member("a", 1), member("a", 2, port=6002)


@pytest.fixture
def roster() -> Roster:
    return Roster(ME, members_max=3)


def test_member_joins_fails_and_returns(roster: Roster) -> None:
    assert roster.report(A, ALIVE, now=0) == [MembershipEvent(A, ALIVE)]
    assert roster.report(A, ALIVE, now=1) == []
    assert roster.report(A, FAILED, now=2) == [MembershipEvent(A, FAILED)]
    assert roster.live() == frozenset()
    assert roster.report(A, ALIVE, now=3) == [MembershipEvent(A, ALIVE)]
    assert roster.by_id(A.id) == A


def test_higher_incarnation_replaces_a_lower_one(roster: Roster) -> None:
    roster.report(A, ALIVE, now=0)
    assert roster.report(A2, ALIVE, now=1) == [MembershipEvent(A, FAILED), MembershipEvent(A2, ALIVE)]
    assert roster.live() == {A2.id}
    assert roster.get("a") == A2


@pytest.mark.parametrize("state", [ALIVE, FAILED, LEFT])
def test_report_about_a_lower_incarnation_is_ignored(roster: Roster, state: MemberState) -> None:
    roster.report(A2, ALIVE, now=0)
    assert roster.report(A, state, now=1) == []
    assert roster.members() == [(ME, ALIVE), (A2, ALIVE)]


@pytest.mark.parametrize("gone", [FAILED, LEFT])
def test_lower_incarnation_may_follow_when_the_higher_one_is_gone(roster: Roster, gone: MemberState) -> None:
    """This happens when a node has lost its cache and its clock was set back."""
    roster.report(A2, ALIVE, now=0)
    roster.report(A2, gone, now=1, final=gone is LEFT)
    assert roster.report(A, ALIVE, now=2) == [MembershipEvent(A, ALIVE)]
    assert roster.live() == {A.id}


def test_incarnation_does_not_return_after_its_farewell(roster: Roster) -> None:
    roster.report(A, ALIVE, now=0)
    assert roster.report(A, LEFT, now=1, final=True) == [MembershipEvent(A, LEFT)]
    assert roster.report(A, ALIVE, now=2) == []
    assert roster.report(A2, ALIVE, now=2) == [MembershipEvent(A2, ALIVE)]


def test_member_that_left_does_not_fail_afterwards(roster: Roster) -> None:
    roster.report(A, ALIVE, now=0)
    roster.report(A, LEFT, now=1)
    assert roster.report(A, FAILED, now=2) == []
    assert roster.members()[1:] == [(A, LEFT)]


def test_failure_of_an_unknown_member_is_ignored(roster: Roster) -> None:
    assert roster.report(A, FAILED, now=0) == []
    assert roster.get("a") is None


def test_other_node_with_this_name_is_refused(roster: Roster) -> None:
    assert roster.report(member("me", 2), ALIVE, now=0) == []
    assert roster.refused == 1
    assert roster.get("me") == ME


def test_full_roster_replaces_only_members_that_are_gone(roster: Roster) -> None:
    for name in "abc":
        roster.report(member(name), ALIVE, now=0)
    assert roster.report(member("d"), ALIVE, now=1) == []
    assert roster.refused == 1
    roster.report(member("b"), FAILED, now=2)
    assert roster.report(member("d"), ALIVE, now=3) == [MembershipEvent(member("d"), ALIVE)]
    assert roster.get("b") is None


@pytest.mark.parametrize(("state", "kept_s"), [(LEFT, LEFT_KEPT_S), (FAILED, FAILED_KEPT_S)])
def test_purge_removes_members_that_are_long_gone(roster: Roster, state: MemberState, kept_s: float) -> None:
    roster.report(A, ALIVE, now=0)
    roster.report(A, state, now=10)
    roster.purge(now=10 + kept_s)
    assert roster.get("a") == A
    roster.purge(now=11 + kept_s)
    assert roster.get("a") is None


def test_changed_address_is_recorded(roster: Roster) -> None:
    roster.report(A, ALIVE, now=0)
    moved = dataclasses.replace(A, peer_addr="127.0.0.9:1")
    assert roster.report(moved, ALIVE, now=1) == []
    assert roster.by_id(A.id) == moved


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": ""},
        {"name": "a b"},
        {"name": "a\n"},
        {"name": "n" * 129},
        {"life": 0},
        {"life": 1 << 63},
        {"peer_addr": "127.0.0.1"},
        {"gossip_addr": "127.0.0.1:port"},
        {"gossip_addr": "127.0.0.1:65536"},
        {"gossip_addr": "::1:5002"},
        {"gossip_addr": "h" * 300 + ":1"},
        {"zone": "z" * 65},
        {"version": "\x00"},
    ],
)
def test_invalid_member_is_an_error(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"member|address"):
        dataclasses.replace(A, **wrong)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "[::1]:5002", "node.example:65535"])
def test_address_round_trip(address: str) -> None:
    assert join_address(*split_address(address)) == address


def test_member_id_matches_the_documentation() -> None:
    assert member_id("node-1", 1_700_000_000_000) == 0xD3DC05DAEF7A8B15
