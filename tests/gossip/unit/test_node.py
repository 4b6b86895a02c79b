"""How a node processes membership changes."""

import logging
import math
import random
from types import SimpleNamespace

import pytest

from peerd_gossip import Gossip, GossipConfig, Limits, Member, MemberState, StaticMembership
from peerd_gossip.node import FILTER_S
from peerd_gossip.replication.messages import Answer, Stamp
from peerd_gossip.replication.store import image_of
from tests.support.clock import Clock


def new_gossip(*, interval_s: float | None = None, limits: Limits | None = None) -> Gossip:
    me = Member("me", 1, "127.0.0.1:1", "127.0.0.1:2")
    config = GossipConfig(me, "127.0.0.1:0", interval_s=interval_s, limits=limits or Limits())
    return Gossip(config, StaticMembership([]), lambda: 0.0, random.Random(1))


def members(count: int) -> list[Member]:
    return [Member(f"node-{n}", 1, f"127.0.1.{n}:1", f"127.0.1.{n}:2") for n in range(count)]


def test_simultaneous_changes_reach_replication_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replication processes the whole member list each time, and membership may report thousands of changes at once."""
    gossip, others, calls = new_gossip(), members(100), []
    monkeypatch.setattr(gossip._replica, "members_changed", lambda live, now: calls.append(live))
    for _ in range(2):
        for other in others:
            gossip._report(other, MemberState.ALIVE)
        gossip._apply_changes()
    assert calls == [frozenset(other.id for other in others)]


def test_log_has_single_changes_and_a_summary_of_many(caplog: pytest.LogCaptureFixture) -> None:
    """A node that joins a cluster of thousands learns of all members at once."""
    caplog.set_level(logging.INFO, "peerd_gossip")
    gossip, others = new_gossip(), members(100)
    for other in others:
        gossip._report(other, MemberState.ALIVE)
    gossip._apply_changes()
    gossip._report(others[7], MemberState.FAILED)
    gossip._apply_changes()
    assert caplog.messages == ["100 members at once: 100 alive", "member node-7 at 127.0.1.7:2: failed"]


def test_follower_of_holders_learns_of_a_failed_member_at_once() -> None:
    gossip, [other], changes = new_gossip(), members(1), []
    gossip._report(other, MemberState.ALIVE)
    gossip.follow_holders(changes.append)
    gossip._report(other, MemberState.FAILED)
    assert changes == [None]


def test_interval_of_the_limits_applies_unless_the_configuration_has_its_own() -> None:
    limits = Limits(interval_s=0.05)
    gossips = new_gossip(), new_gossip(limits=limits), new_gossip(limits=limits, interval_s=0.1)
    assert [gossip._replica._limits.interval_s for gossip in gossips] == [0.2, 0.05, 0.1]


class NewNode:
    """A node whose first search has ended, and has found these members."""

    def __init__(self, *others: Member) -> None:
        self.clock = Clock()
        self.engine = SimpleNamespace(
            searching_until=-math.inf, has_searched_list=True, expect_member=lambda _name: None
        )
        self.engine.is_still_here = lambda _member: None
        config = GossipConfig(Member("me", 1, "127.0.0.1:1", "127.0.0.1:2"), "127.0.0.1:0")
        self.gossip = Gossip(config, self.engine, self.clock, random.Random(1))
        for other in others:
            self.gossip._report(other, MemberState.ALIVE)

    @property
    def is_informed(self) -> bool:
        return self.gossip.informed_at <= self.clock()

    def receive_filter(self, member: Member) -> None:
        self.gossip.on_message(Answer(filters=(image_of(Stamp(member.id, 1, 0), [], 10),)), member.id)
        self.gossip._handle_events()


def test_lone_node_is_informed_when_its_search_has_ended() -> None:
    node = NewNode()
    assert (node.is_informed, node.gossip.is_alone) == (True, True)
    node.engine.searching_until, node.engine.has_searched_list = math.inf, False
    assert (node.is_informed, node.gossip.is_alone) == (False, False)


def test_node_is_informed_when_it_has_all_filters() -> None:
    node = NewNode(*members(2))
    for member in members(2):
        assert not node.is_informed
        node.receive_filter(member)
    assert (node.is_informed, node.gossip.is_alone) == (True, False)


def test_filter_of_a_dead_member_is_awaited_only_while_others_arrive() -> None:
    _dead, *live = others = members(4)
    node = NewNode(*others)
    for member in live:
        node.clock.now += 0.9 * FILTER_S
        assert not node.is_informed
        node.receive_filter(member)
    node.clock.now += FILTER_S
    assert node.is_informed
