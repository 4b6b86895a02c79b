"""Tests of `peer_selection`: which node is asked next for a chunk, given the previous answers."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from app.swarm.policy import Reply
from app.swarm.policy.peer_selection import Ask, AskUpstream, PeerSelector, Postpone
from app.swarm.policy.replies import PeerRole, ReplyKind
from app.swarm.policy.stalls import NO_PROGRESS_SECONDS
from peerd_gossip import Member
from tests.swarm.members import members
from tests.swarm.views import HASH, FakeView, seen_from, selector


def owner_of(nodes: list[Member]) -> Member:
    return seen_from(nodes[0], nodes).owners(HASH)[-1]


def any_node(nodes: list[Member], *, owner: bool = False) -> Member:
    """Return a node that is, or is not, the chunk's home."""
    return next(one for one in nodes if (one == owner_of(nodes)) == owner)


FIVE = members(5)
OWNER = owner_of(FIVE)
ME = any_node(FIVE)


def test_the_first_asker_gets_the_lease_and_asks_upstream() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    asking.answered(OWNER.name, Reply(ReplyKind.LEASE))
    assert asking.next() == AskUpstream()


def test_the_second_asker_is_referred_to_the_lease_holder() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    first = next(one.name for one in FIVE if one not in (ME, OWNER))
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [first]))
    assert asking.next() == Ask(first, PeerRole.HOLDER)


def test_a_failed_lease_holder_is_reported_to_the_owner() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    asking.next()
    first = next(one.name for one in FIVE if one not in (ME, OWNER))
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [first]))
    asking.next()
    asking.answered(first, Reply(ReplyKind.FAILED))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    assert asking.without() == {first}


@pytest.mark.parametrize("awaited", [True, False])
@pytest.mark.parametrize(("kind", "rests"), [(ReplyKind.COMING, True), (ReplyKind.BUSY, False)])
def test_node_rests_only_while_no_peer_has_the_chunk(awaited: bool, kind: ReplyKind, rests: bool) -> None:
    asking = replace(selector(FakeView(seen_from(ME, FIVE)), awaited=awaited), rest=lambda: 10.0)
    asking.next()
    asking.answered(OWNER.name, Reply(kind))
    step = asking.next()
    assert isinstance(step, Ask if awaited else Postpone)
    assert (step.delay == 10.0) is rests


def test_known_holders_are_asked_before_the_owner() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE), known=["node-4"], whole=["node-1"]))
    assert [asking.next(), asking.next()] == [Ask("node-4", role("node-4")), Ask("node-1", role("node-1"))]


def role(name: str) -> PeerRole:
    """Return the expected role. The home is asked as the home even if it is known to have the chunk."""
    return PeerRole.OWNER if name == OWNER.name else PeerRole.HOLDER


def test_alternates_of_busy_nodes_are_asked_and_then_the_chunk_is_postponed() -> None:
    others = [one.name for one in members(12) if one.name not in (ME.name, OWNER.name)]
    nodes = members(12)
    me, owner = any_node(nodes), owner_of(nodes)
    others = [one.name for one in nodes if one not in (me, owner)]
    asking = selector(FakeView(seen_from(me, nodes), known=[others[0]]), awaited=False)
    step = asking.next()
    asked = []
    while isinstance(step, Ask):
        asked.append(step.member)
        asking.answered(step.member, Reply(ReplyKind.BUSY, others[1:]))
        step = asking.next()
    assert step == Postpone()
    assert len(asked) == len(set(asked)) <= 8


@pytest.mark.parametrize("hashes", [True, False], ids=["with progress", "stuck"])
def test_the_asker_waits_for_a_holder_that_hashes_a_large_blob(hashes: bool) -> None:
    holder = next(one.name for one in FIVE if one.name not in (ME.name, OWNER.name))
    asking = selector(FakeView(seen_from(ME, FIVE), known=[holder]))
    waited, rounds = 0.0, 0
    while isinstance(step := asking.next(), Ask) and waited < 3 * NO_PROGRESS_SECONDS:
        waited += step.delay
        rounds += step.member == holder
        match step:
            case Ask(member=member) if member == holder:
                asking.answered(member, Reply(ReplyKind.BUSY, received=rounds if hashes else 1))
            case Ask(role=PeerRole.OWNER):
                asking.answered(step.member, Reply(ReplyKind.LEASE))
            case _:
                asking.answered(step.member, Reply(ReplyKind.LACKS))
    assert isinstance(step, Ask) is hashes


def test_a_chunk_for_a_client_is_requested_again_after_a_pause() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    asking.answered(OWNER.name, Reply(ReplyKind.COMING))
    again = asking.next()
    assert isinstance(again, Ask)
    assert again.member == OWNER.name
    assert again.delay > 0


def test_a_owner_asks_the_lease_holder_and_not_upstream() -> None:
    owner = any_node(FIVE, owner=True)
    asking = selector(FakeView(seen_from(owner, FIVE), granted_to=ME.name))
    assert asking.next() == Ask(ME.name, PeerRole.HOLDER)


def test_the_owner_over_all_zones_asks_upstream_if_no_node_has_the_chunk() -> None:
    owner = any_node(FIVE, owner=True)
    asking = selector(FakeView(seen_from(owner, FIVE)))
    step = asking.next()
    while isinstance(step, Ask):
        assert step.role is PeerRole.HOLDER
        asking.answered(step.member, Reply(ReplyKind.LACKS))
        step = asking.next()
    assert step == AskUpstream()


def test_owners_are_not_asked_if_upstream_is_not_allowed() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)), upstream=False)
    step = asking.next()
    while isinstance(step, Ask):
        assert step.role is PeerRole.HOLDER
        asking.answered(step.member, Reply(ReplyKind.LACKS))
        step = asking.next()
    assert step == AskUpstream()


def test_the_lease_of_a_zone_leads_to_the_owner_over_all_zones() -> None:
    nodes = members(12, zones=3)
    all_owner = owner_of(nodes)
    me = next(
        one for one in nodes if one.zone != all_owner.zone and seen_from(one, nodes).owners(HASH)[0].name != one.name
    )
    zone_owner = seen_from(me, nodes).owners(HASH)[0]
    asking = selector(FakeView(seen_from(me, nodes)))
    assert asking.next() == Ask(zone_owner.name, PeerRole.OWNER)
    asking.answered(zone_owner.name, Reply(ReplyKind.LEASE))
    assert asking.next() == Ask(all_owner.name, PeerRole.OWNER)


ANSWERS = [ReplyKind.BUSY, ReplyKind.COMING, ReplyKind.LACKS, ReplyKind.FAILED]
OF_A_OWNER = [*ANSWERS, ReplyKind.LEASE, ReplyKind.TAKEN]


@settings(max_examples=300, deadline=None)
@given(
    seed=st.integers(0, 1 << 32),
    count=st.integers(1, 12),
    zones=st.integers(1, 3),
    awaited=st.booleans(),
    upstream=st.booleans(),
)
def test_every_question_ends_and_asks_no_holder_twice_in_a_round(seed, count, zones, awaited, upstream) -> None:
    rng = random.Random(seed)
    nodes = members(count, zones=zones)
    me = rng.choice(nodes)
    others = [one.name for one in nodes if one != me]

    def some() -> list[str]:
        return rng.sample(others, min(len(others), rng.randrange(5)))

    live_members = replace(
        seen_from(me, nodes), new=frozenset(some() + rng.choice([[], [me.name], [me.name, *others]]))
    )
    view = FakeView(live_members, known=some(), whole=some(), near=some(), granted_to=rng.choice([None, None, *some()]))
    view.keeping = some()
    asking = selector(view, awaited=awaited, upstream=upstream)
    asked_as_holder: set[str] = set()
    for _ in range(5_000):
        step = asking.next()
        if not isinstance(step, Ask):
            break
        assert step.member != me.name
        if step.delay:
            asked_as_holder.clear()
        if step.role is PeerRole.HOLDER:
            assert step.member not in asked_as_holder
            asked_as_holder.add(step.member)
        answer = rng.choice(OF_A_OWNER if step.role is PeerRole.OWNER else ANSWERS)
        asking.answered(step.member, Reply(answer, some()))
    else:
        raise AssertionError("the selector does not end")
    assert isinstance(step, AskUpstream | Postpone)
    if awaited:
        assert step == AskUpstream(), "a chunk for a client is never postponed"


def coming(asking: PeerSelector, member: str, received: list[int]) -> bool:
    """Return whether `member` is still asked after it has answered with these numbers of received bytes."""
    for count in received:
        step = asking.next()
        if not isinstance(step, Ask) or step.member != member:
            return False
        asking.answered(member, Reply(ReplyKind.COMING, (), count))
    step = asking.next()
    return isinstance(step, Ask) and step.member == member


def test_a_fetch_with_progress_may_take_any_time() -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert coming(asking, OWNER.name, list(range(1, 500 << 14, 1 << 14)))


def referred_to(lease_holder: str) -> PeerSelector:
    """Return a selector that the chunk's home has referred to the lease holder."""
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [lease_holder]))
    return asking


def test_a_fetch_without_progress_is_finally_given_to_another_node() -> None:
    first, second = [one.name for one in FIVE if one.name not in (ME.name, OWNER.name)][:2]
    assert coming(referred_to(first), first, [7] * 5)
    asking = referred_to(first)
    assert not coming(asking, first, [7] * 20)
    assert asking.without() == {first}
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [second]))
    assert coming(asking, second, [7] * 5), (
        "the next lease holder gets the same time, even with the same number of bytes"
    )


def test_the_asker_waits_longer_for_a_owner_that_waits_itself() -> None:
    """The home replaces lease holders without progress. If a thousand nodes gave up on it, each would ask upstream."""
    assert coming(selector(FakeView(seen_from(ME, FIVE))), OWNER.name, [7] * 14)
    assert not coming(selector(FakeView(seen_from(ME, FIVE))), OWNER.name, [7] * 30), "but not for ever"


def test_a_slow_node_is_left_once_for_another_holder() -> None:
    others = [one.name for one in FIVE if one.name not in (ME.name, OWNER.name)][:2]
    asking = selector(FakeView(seen_from(ME, FIVE), known=others))
    slow = asking.next()
    assert isinstance(slow, Ask)
    other = str(asking.instead_of(slow.member))
    assert {slow.member, other} == set(others)
    asking.answered(slow.member, Reply(ReplyKind.BUSY, [other], silent_seconds=0.5))
    assert asking.next() == Ask(other, PeerRole.HOLDER)
    assert asking.instead_of(other) is None, "the only other holder was slow too"
    assert asking.instead_of(slow.member) is None


def test_only_two_slow_nodes_are_left_for_a_chunk() -> None:
    nodes = members(8)
    names = [one.name for one in nodes[1:]]
    asking = selector(FakeView(seen_from(nodes[0], nodes), known=names))
    assert [asking.instead_of(name) is not None for name in names[:3]] == [True, True, False]


def test_a_slow_node_is_left_for_a_holder_that_was_busy() -> None:
    """There may be no other holder, and it takes a second until the slow node counts as stalled."""
    others = [one.name for one in FIVE if one.name not in (ME.name, OWNER.name)][:2]
    asking = selector(FakeView(seen_from(ME, FIVE), known=others))
    first = asking.next()
    assert isinstance(first, Ask)
    asking.answered(first.member, Reply(ReplyKind.BUSY))
    slow = asking.next()
    assert isinstance(slow, Ask)
    assert asking.instead_of(slow.member) == first.member


def test_a_slow_node_is_not_left_for_another_zone_without_a_lease() -> None:
    nodes = members(12, zones=3)
    zone_owner = next(one for one in nodes if seen_from(one, nodes).owners(HASH)[0] == one)
    me = next(one for one in nodes if one.zone == zone_owner.zone and one != zone_owner)
    far = [one.name for one in nodes if one.zone != me.zone]
    assert selector(FakeView(seen_from(me, nodes), known=far)).instead_of("slow") is None


@pytest.mark.parametrize("named", [[], ["gone"], [OWNER.name]], ids=["none", "a failed node", "itself"])
def test_a_owner_that_names_no_useful_node_is_not_asked_for_ever(named: list[str]) -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)))
    asked = []
    while isinstance(step := asking.next(), Ask) and len(asked) < 100:
        asked.append(step.member)
        if step.member == OWNER.name:
            asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, named))
        else:
            asking.answered(step.member, Reply(ReplyKind.FAILED if step.member in named else ReplyKind.LACKS))
    assert isinstance(step, AskUpstream)
    assert asked.count(OWNER.name) <= 2


def seconds_with(asking: PeerSelector, holder: str, bytes_per_s: int) -> int:
    """Return for how long a node waits for a lease holder that holds each request for a second; at most a minute."""
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [holder]))
    for seconds in range(60):
        if asking.next().member != holder:
            return seconds
        asking.answered(holder, Reply(ReplyKind.COMING, received=seconds * bytes_per_s, held_seconds=1.0))
    return 60


def test_only_the_first_crawling_lease_holder_is_replaced() -> None:
    """If the second is as slow, upstream is the cause."""
    first, second, _ = (one.name for one in FIVE if one not in (ME, OWNER))
    asking = selector(FakeView(seen_from(ME, FIVE)))
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    assert 5 < seconds_with(asking, first, 1000) < 15
    assert seconds_with(asking, second, 1000) == 60


@pytest.mark.parametrize(("timeout_min", "at_least", "at_most"), [(0.0, 3, 5), (10.0, 12, 15)])
def test_stalled_lease_holder_gets_more_time_in_an_overloaded_cluster(
    timeout_min: float, at_least: int, at_most: int
) -> None:
    asking = replace(selector(FakeView(seen_from(ME, FIVE))), timeout_min=lambda: timeout_min)
    asking.next()
    assert at_least <= seconds_with(asking, next(one.name for one in FIVE if one not in (ME, OWNER)), 0) <= at_most


@pytest.mark.parametrize(
    ("awaited", "is_crowd", "is_postponed"), [(False, True, True), (True, True, False), (False, False, False)]
)
def test_prefetching_in_a_crowd_does_not_take_the_lease_of_a_silent_node(
    awaited: bool, is_crowd: bool, is_postponed: bool
) -> None:
    holder = next(one.name for one in FIVE if one not in (ME, OWNER))
    asking = selector(FakeView(seen_from(ME, FIVE), failed=frozenset([holder])), awaited=awaited)
    asking.others = lambda: int(is_crowd)
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER)
    assert (holder not in asking.without()) is is_postponed
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [holder]))
    assert (asking.next() == Postpone()) is is_postponed


@pytest.mark.parametrize("awaited", [False, True])
def test_only_a_waiting_client_justifies_a_further_request_to_an_occupied_lease_holder(awaited: bool) -> None:
    holder = next(one.name for one in FIVE if one not in (ME, OWNER))
    asking = selector(FakeView(seen_from(ME, FIVE)), awaited=awaited)
    asking.is_occupied = lambda _member: True
    assert asking.next() == Ask(OWNER.name, PeerRole.OWNER), "nothing suggests a crowd yet"
    asking.answered(OWNER.name, Reply(ReplyKind.TAKEN, [holder]))
    assert asking.next() == (Ask(holder, PeerRole.HOLDER) if awaited else Postpone())


@pytest.mark.parametrize(("others", "is_postponed"), [(1, False), (3, False), (4, True), (16, True)])
def test_prefetching_passes_over_an_occupied_node_only_if_there_is_a_choice(others: int, is_postponed: bool) -> None:
    asking = selector(FakeView(seen_from(ME, FIVE)), awaited=False)
    asking.is_occupied, asking.others = lambda _member: True, lambda: others
    assert asking.next() == (Postpone() if is_postponed else Ask(OWNER.name, PeerRole.OWNER))
