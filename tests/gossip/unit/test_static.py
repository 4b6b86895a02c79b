"""Which nodes static membership greets, and how often."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import groupby, pairwise
from typing import Any

import pytest

from peerd_gossip.errors import PeerUnavailable
from peerd_gossip.member import Member, MemberState
from peerd_gossip.membership.static import StaticMembership
from peerd_gossip.replication.messages import Roster
from tests.gossip.addresses import Addresses
from tests.support.virtual_time import in_virtual_time
from tests.support.waiting import until

ME = Member("me", 1, "10.0.0.1:5001", "10.0.0.1:5002")
OTHER = Member("other", 1, "10.0.0.2:5001", "10.0.0.2:5002")
NEXT_INCARNATION = Member("other", 2, OTHER.peer_addr, OTHER.gossip_addr)


class Peer:
    """Static membership with one other node, which this class plays."""

    def __init__(self) -> None:
        self.greeted_at: list[float] = []
        self.answers = True
        self.states: list[MemberState] = []
        self.membership = StaticMembership([], clock=asyncio.get_running_loop().time, rng=random.Random(0))

    @asynccontextmanager
    async def known(self) -> AsyncIterator[Peer]:
        async with self.membership.running(ME, self, self.report):
            self.membership.heard_from(OTHER)
            await self.wait(1)
            assert self.states == [MemberState.ALIVE], "a node that contacts us is greeted"
            yield self

    async def greet(self, address: str, name: str | None, *, leaving: bool = False, timeout_s: float) -> Roster:
        del name, leaving, timeout_s
        assert address == OTHER.gossip_addr
        self.greeted_at.append(asyncio.get_running_loop().time())
        if not self.answers:
            raise PeerUnavailable("no answer")
        return ((OTHER, MemberState.ALIVE),)

    async def wait(self, seconds: int, *, active: Member | None = None) -> list[float]:
        """Wait `seconds` and return the times of greetings.

        `active` is a member that sends a message four times a second.
        """
        before = len(self.greeted_at)
        for _ in range(4 * seconds):
            if active is not None:
                self.membership.is_still_here(active)
            await asyncio.sleep(0.25)
        return self.greeted_at[before:]

    def report(self, _: Member, state: MemberState) -> None:
        if self.states[-1:] != [state]:
            self.states.append(state)


async def test_invalid_name_in_the_list_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """For example, a template without its value. Python reports it by another error than an unknown name."""
    peer, membership = Peer(), StaticMembership(["node..example:5002"])
    async with membership.running(ME, peer, peer.report):
        await until(lambda: "node..example cannot be resolved" in caplog.text)


@pytest.mark.parametrize("active", [None, NEXT_INCARNATION], ids=["no messages", "messages of another incarnation"])
@in_virtual_time
async def test_silent_member_is_greeted_in_each_round(active: Member | None) -> None:
    async with Peer().known() as peer:
        assert 80 < len(await peer.wait(100, active=active)) < 125


@in_virtual_time
async def test_active_member_is_greeted_less_often() -> None:
    async with Peer().known() as peer:
        greeted = await peer.wait(100, active=OTHER)
        between = [later - earlier for earlier, later in pairwise(greeted)]
        assert min(between) >= 2.5
        assert max(between) < 2.5 + 1.25, "it is greeted in the next round"


@in_virtual_time
async def test_active_member_that_does_not_answer_fails() -> None:
    async with Peer().known() as peer:
        peer.answers = False
        await peer.wait(4, active=OTHER)
        assert peer.states == [MemberState.ALIVE]
        await peer.wait(4, active=OTHER)
        assert peer.states == [MemberState.ALIVE, MemberState.FAILED]
        peer.answers = True
        await peer.wait(2, active=OTHER)
        assert peer.states[-1] is MemberState.ALIVE


class Network:
    """A network with many nodes. Greetings to nodes that are switched off time out."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, join: Sequence[str] = ()) -> None:
        self.loop = asyncio.get_running_loop()
        monkeypatch.setattr(self.loop, "getaddrinfo", self.getaddrinfo, raising=False)
        self.names: dict[str, list[str]] = {}
        self.name_server_answers = True
        self.at: dict[str, Member] = {}
        self.off: set[Member] = set()
        self.report: list[tuple[Member, MemberState]] = []
        self.membership = StaticMembership(join, clock=self.loop.time, rng=random.Random(0), probe=self.probe)

    def add(self, count: int) -> list[Member]:
        """Add new nodes, which are still unknown to the others."""
        new = [Member(f"n{n}", 1, f"10.1.0.{n}:1", f"10.1.0.{n}:2") for n in range(len(self.at), len(self.at) + count)]
        self.at |= {member.gossip_addr: member for member in new}
        return new

    def receive_from(self, members: Sequence[Member]) -> None:
        for member in members:
            self.membership.heard_from(member)

    def states(self, member: Member) -> list[MemberState]:
        """The reported states of a member, without repetitions."""
        return [state for state, _ in groupby(state for one, state in self.report if one == member)]

    async def greet(self, address: str, name: str | None, *, leaving: bool = False, timeout_s: float) -> Roster:
        del name, leaving
        member = self.at.get(address)
        if member is None or member in self.off:
            await asyncio.sleep(timeout_s)
            raise PeerUnavailable("no answer")
        others = [one for one in self.at.values() if one not in {member, ME}]
        states = [(one, MemberState.FAILED if one in self.off else MemberState.ALIVE) for one in others]
        return ((member, MemberState.ALIVE), *states)

    async def probe(self, address: str, accepted: Callable[[], None]) -> None:
        await Addresses(live=[at for at, one in self.at.items() if one not in self.off], silent=[address]).probe(
            address, accepted
        )

    async def getaddrinfo(self, host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        if not self.name_server_answers:
            await asyncio.sleep(40)
            raise socket.gaierror("no name server answers")
        return [(None, None, None, "", (address, port)) for address in self.names[host]]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self.membership.running(ME, self, lambda member, state: self.report.append((member, state))):
            yield


@in_virtual_time
async def test_many_failed_members_do_not_delay_greetings_of_live_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch)
    live, *others = net.add(250)
    async with net.running():
        net.receive_from([live, *others])
        await asyncio.sleep(2)
        net.off.update(others)
        await asyncio.sleep(60)
        assert net.states(live) == [MemberState.ALIVE]
        assert net.states(others[0]) == [MemberState.ALIVE, MemberState.FAILED]
        [new] = net.add(1)
        net.receive_from([new])
        await asyncio.sleep(3)
        assert net.states(new) == [MemberState.ALIVE]


@in_virtual_time
async def test_dead_addresses_do_not_delay_the_first_members(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch, ["peerd.test:2"])
    live = net.add(2)
    net.names["peerd.test"] = [f"10.1.0.{number}" for number in range(200)]
    async with net.running():
        assert net.membership.searching_until > net.loop.time()
        await asyncio.sleep(0.5)
        assert [net.states(member) for member in live] == [[MemberState.ALIVE]] * 2
        await asyncio.sleep(0.5)
        assert net.membership.has_searched_list


@in_virtual_time
async def test_dead_addresses_do_not_delay_the_greeting_of_a_new_member(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch, ["peerd.test:2"])
    net.names["peerd.test"] = ["10.1.0.200"]
    async with net.running():
        for _ in range(10):
            await asyncio.sleep(0.4)
            [new] = net.add(1)
            net.receive_from([new])
            await asyncio.sleep(0.01)
            assert net.states(new) == [MemberState.ALIVE]


@in_virtual_time
async def test_members_return_soon_after_a_long_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch)
    partitioned = net.add(60)
    async with net.running():
        net.receive_from(partitioned)
        await asyncio.sleep(2)
        net.off.update(partitioned)
        await asyncio.sleep(600)
        net.off.clear()
        await asyncio.sleep(5)
        assert all(net.states(member)[-1] is MemberState.ALIVE for member in partitioned)


@in_virtual_time
async def test_member_that_disappeared_during_a_long_pause_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process was stopped for two hours while it waited for an answer."""
    net = Network(monkeypatch)
    gone, slow = net.add(2)
    async with net.running():
        net.receive_from([gone, slow])
        await asyncio.sleep(2)
        greet, is_paused = net.greet, False

        async def paused(address: str, *args: Any, **options: Any) -> Roster:
            nonlocal is_paused
            if address == slow.gossip_addr and not is_paused:
                is_paused = True
                await asyncio.sleep(7200)
                net.off.add(gone)
            return await greet(address, *args, **options)

        monkeypatch.setattr(net, "greet", paused)
        await asyncio.sleep(7220)
        assert net.states(gone) == [MemberState.ALIVE, MemberState.FAILED]


@in_virtual_time
async def test_changes_are_noticed_without_a_name_server(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch, ["peerd.test:2"])
    failed, active = net.add(2)
    net.names["peerd.test"] = ["10.1.0.0"]
    async with net.running():
        await asyncio.sleep(5)
        net.name_server_answers = False
        await asyncio.sleep(10)
        net.off.add(failed)
        net.receive_from([active])
        await asyncio.sleep(8)
        assert net.states(failed) == [MemberState.ALIVE, MemberState.FAILED]
        assert net.states(active) == [MemberState.ALIVE]


@in_virtual_time
async def test_last_known_addresses_are_used_without_a_name_server(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Network(monkeypatch, ["peerd.test:2"])
    net.names["peerd.test"] = ["10.1.0.0"]
    async with net.running():
        await asyncio.sleep(5)
        net.name_server_answers = False
        await asyncio.sleep(100)
        [member] = net.add(1)
        await asyncio.sleep(5)
        assert net.states(member) == [MemberState.ALIVE]


@in_virtual_time
async def test_own_address_is_tried_again_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens when one address leads to any of the nodes."""
    net = Network(monkeypatch, ["peerd.test:2"])
    net.names["peerd.test"] = ["10.1.0.0"]
    net.at["10.1.0.0:2"] = ME
    async with net.running():
        await asyncio.sleep(5)
        net.at.clear()
        [peer] = net.add(1)
        await asyncio.sleep(15)
        assert net.states(peer) == [MemberState.ALIVE]


@in_virtual_time
async def test_node_returns_after_its_clock_was_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node has also lost its previous incarnation number."""
    net = Network(monkeypatch)
    [now] = net.add(1)
    before = replace(now, life=now.life + 1)
    net.at[now.gossip_addr] = before
    async with net.running():
        net.receive_from([before])
        await asyncio.sleep(2)
        net.off.add(before)
        await asyncio.sleep(10)
        net.at[now.gossip_addr] = now
        net.receive_from([now])
        await asyncio.sleep(2)
        assert net.states(now) == [MemberState.ALIVE]
