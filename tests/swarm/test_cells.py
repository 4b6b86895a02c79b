"""Tests of the cells of large zones: whom a node asks for chunks, manifests and tags."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from app.content.byte_range import ByteRange
from app.content.source import Demand
from app.swarm.policy import Ask, LiveMembers, PeerRole, Postpone, Reply, ReplyKind, chunk_hash
from app.swarm.policy.owners import Rendezvous
from peerd_gossip import Member
from tests.swarm.members import members
from tests.swarm.one_node import CONTENT, SIZE, SwarmSetup
from tests.swarm.views import HASH, FakeView, selector


def member_views(count: int, zones: int = 1) -> dict[str, LiveMembers]:
    nodes = Rendezvous(members(count, zones=zones))
    return {one.name: LiveMembers(one, nodes) for one in nodes.members}


def test_small_zones_have_no_cells() -> None:
    for live_members in member_views(3 * 64, zones=3).values():
        assert live_members.owners(HASH) == live_members.owners(HASH, by_cells=False)


@pytest.mark.parametrize(("count", "zones"), [(100, 1), (1500, 1), (600, 3)])
def test_no_node_is_asked_by_more_than_some_dozens(count: int, zones: int) -> None:
    askers: defaultdict[Member, set[Member]] = defaultdict(set)
    for live_members in member_views(count, zones).values():
        owners = live_members.owners(HASH)
        assert owners[-1] == live_members.members.owner(HASH, zone=None), "the last owner is that of the whole cluster"
        assert {owner.zone for owner in owners[:-1]} <= {live_members.me.zone}
        for asker, owner in zip([live_members.me, *owners], owners, strict=False):
            askers[owner].add(asker)
    assert max(map(len, askers.values())) <= 64


@pytest.mark.parametrize("known", [60, 100, 600])
def test_requests_lead_to_higher_scores_whichever_members_a_node_knows(known: int) -> None:
    places = {one: place for place, one in enumerate(Rendezvous(members(600)).order(HASH, zone=None, first=600))}
    for live_members in member_views(known).values():
        path = [places[one] for one in (live_members.me, *live_members.owners(HASH))]
        assert path == sorted(path, reverse=True)


def test_a_node_with_the_zones_lease_does_not_return_to_its_cell() -> None:
    view = FakeView(member_views(100)["node-0"])
    asking, owners = selector(view), view.live.owners(HASH)
    assert len(owners) == 2
    for owner in owners:
        assert asking.next() == Ask(owner.name, PeerRole.OWNER)
        asking.answered(owner.name, Reply(ReplyKind.LEASE))
    view.failed = frozenset([owners[0].name])
    assert not isinstance(asking.next(), Ask), "the next home's lease holder would wait for it"


def test_a_whole_blob_in_another_cell_is_requested_only_with_the_cells_lease() -> None:
    live_members = member_views(100)["node-0"]
    owners = live_members.owners(HASH)
    others = [one for one in live_members.members.members if one not in (live_members.me, *owners)]
    far, *_, near = (one.name for one in sorted(others, key=live_members.cells[0].members.__contains__))
    assert selector(FakeView(live_members, whole=[far, near])).next() == Ask(near, PeerRole.HOLDER)
    assert selector(FakeView(live_members, whole=[far]), upstream=False).next() == Ask(far, PeerRole.HOLDER)
    asking = selector(FakeView(live_members, whole=[far]))
    assert asking.next() == Ask(owners[0].name, PeerRole.OWNER)
    asking.answered(owners[0].name, Reply(ReplyKind.LEASE))
    assert asking.next() == Ask(far, PeerRole.HOLDER)


def test_a_cells_owner_does_not_wait_for_its_own_lease_holder() -> None:
    nodes = member_views(100)
    of_cell, of_zone = nodes["node-0"].owners(HASH)
    asking = selector(FakeView(nodes[of_cell.name], granted_to="node-0"))
    assert asking.next() == Ask(of_zone.name, PeerRole.OWNER)


@pytest.mark.parametrize("leases", [1, 2])
def test_a_prefetch_is_postponed_with_the_leases_of_cells(leases: int) -> None:
    live_members = member_views(600)["node-0"]
    asking = selector(FakeView(live_members), awaited=False)
    for owner, answer in zip(live_members.owners(HASH), [*[ReplyKind.LEASE] * leases, ReplyKind.BUSY], strict=False):
        assert asking.next() == Ask(owner.name, PeerRole.OWNER)
        asking.answered(owner.name, Reply(answer))
    assert asking.next() == Postpone()


@pytest.mark.parametrize(
    ("demand", "size", "is_crowd", "asks_cell"),
    [
        pytest.param(Demand(True, block=ByteRange(0, 4096)), SIZE, False, False, id="a block"),
        pytest.param(Demand(True, until=1), SIZE, False, False, id="a small read"),
        pytest.param(Demand(True, until=1), SIZE, True, True, id="a small read in a crowd"),
        pytest.param(Demand(True, until=1), 4096, False, True, id="a small blob"),
        pytest.param(Demand(True, until=4), SIZE, False, True, id="a long read"),
        pytest.param(Demand(False, until=1), SIZE, False, True, id="prefetch"),
    ],
)
def test_only_a_lazy_start_skips_the_cells(demand: Demand, size: int, is_crowd: bool, asks_cell: bool) -> None:
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        *setup.gossip.others, setup.gossip.me = members(100)
        if is_crowd:
            setup.bitfields.learn(CONTENT.key.text, "node-1", 0)
        of_cell, of_zone = setup.swarm.live_members().owners(chunk_hash(CONTENT.key.text, 0))
        candidate = next(setup.swarm.candidates(replace(CONTENT, size=size), 0, demand))
        assert candidate.name == (of_cell if asks_cell else of_zone).name
