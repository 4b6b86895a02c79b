"""The addresses that a Serf agent joins."""

import asyncio
import logging
import random
import socket
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

from peerd_gossip import SerfError
from peerd_gossip.membership.serf_join import ISOLATED_DIALS_MAX, JOINS_MAX, PREVIOUS_PORT_NODES, JoinList
from tests.gossip.addresses import Addresses, many
from tests.support.clock import Clock
from tests.support.virtual_time import VirtualLoop, in_virtual_time

OWN = "127.0.0.1:5003"


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolves without a thread. Only addresses exist."""

    async def getaddrinfo(_: object, host: str, port: int, **__: Any) -> Any:
        host.encode("idna")  # As Python does.
        if not host[0].isdigit():
            raise socket.gaierror("no such name")
        return [(None, None, None, "", (host, port))]

    monkeypatch.setattr(VirtualLoop, "getaddrinfo", getaddrinfo)


class Agent:
    """A node's join list with a fake agent. A join teaches it all agents of the one of `groups` that it reaches."""

    def __init__(
        self,
        network: Addresses,
        *join: str,
        groups: Sequence[Sequence[str]] = (),
        known: Iterable[str] = (),
        previous_port: int | None = None,
        seed: int = 0,
    ) -> None:
        self.joined: list[str] = []
        self.group = {OWN, *known}
        self._groups = groups
        self.nodes = JoinList(
            join,
            own=(OWN, "0.0.0.0:5003"),
            previous_port=previous_port,
            clock=Clock(),
            rng=random.Random(seed),
            probe=network.probe,
        )

    async def attempt(self, former: Iterable[str] = ()) -> None:
        await self.nodes.join_some(self, group=self.group, former=set(former), read_group=self._read_group)

    async def _read_group(self) -> set[str]:
        return self.group

    async def join(self, addresses: Sequence[str], *, timeout_s: float) -> int:
        del timeout_s
        [address] = addresses
        self.joined.append(address)
        for group in self._groups:
            if address in group:
                self.group = self.group.union(group)
                return 1
        raise SerfError("no installed keys could decrypt the message")

    async def others_alive(self) -> int:
        return len(self.group) - 1


@pytest.mark.parametrize("seed", range(3))
@in_virtual_time
async def test_agent_is_given_no_dead_address(seed: int) -> None:
    first, second, *dead = listed = many(200)
    agent = Agent(Addresses(live=[first, second], silent=dead), *listed, groups=[[first, second]], seed=seed)
    await agent.attempt()
    assert agent.joined in ([first], [second])
    assert asyncio.get_running_loop().time() < 1.0


@pytest.mark.parametrize("seed", range(3))
@in_virtual_time
async def test_node_that_finds_other_new_nodes_first_also_joins_the_old_ones(seed: int) -> None:
    listed = many(60)
    groups = [listed[:1], listed[1:4], listed[4:20]]
    agent = Agent(Addresses(live=listed[:20], silent=listed[20:]), *listed, groups=groups, seed=seed)
    await agent.attempt()
    assert agent.group == {OWN, *listed[:20]}


@pytest.mark.parametrize("started", [1, 10, 100, 999])
@in_virtual_time
async def test_dials_of_a_thousand_new_nodes_fall_with_the_number_that_have_started(started: int) -> None:
    """Summed over all of them, that is a few dozen for each."""
    listed = many(1000)
    network = Addresses(live=listed[:started])
    await Agent(network, *listed, groups=[listed[:started]]).attempt()
    assert len(network.dialled) <= 10 + 4000 / (started + 1)


@in_virtual_time
async def test_agents_with_another_key_are_not_all_joined(caplog: pytest.LogCaptureFixture) -> None:
    """Each of them logs an error."""
    caplog.set_level(logging.INFO)
    listed = many(100)
    agent = Agent(Addresses(live=listed[:50]), *listed)
    await agent.attempt()
    assert len(set(agent.joined)) == len(agent.joined) == JOINS_MAX
    assert caplog.messages[0].count("no installed keys") == 3


@in_virtual_time
async def test_node_that_stays_isolated_dials_only_a_part_of_the_list() -> None:
    network = Addresses(silent=many(300))
    agent = Agent(network, *many(300))
    await agent.attempt()
    assert len(network.dialled) == 300
    await agent.attempt()
    assert len(network.dialled) == 300 + ISOLATED_DIALS_MAX


@in_virtual_time
async def test_former_node_is_found_among_dead_ones() -> None:
    *dead, live = former = many(50)
    agent = Agent(Addresses(live=[live], silent=dead), groups=[[live]], known=["127.0.0.4:1"])
    await agent.attempt(former)
    assert agent.joined == [live]


@pytest.mark.parametrize(
    ("listed", "tried"),
    [
        pytest.param("127.0.0.2:5003", ["127.0.0.2:5003", "127.0.0.2:7946"], id="its port, then the previous one"),
        pytest.param("127.0.0.2:7946", ["127.0.0.2:5003", "127.0.0.2:7946"], id="listed with the previous port"),
        pytest.param("127.0.0.2", ["127.0.0.2:5003", "127.0.0.2:7946"], id="listed without a port"),
        pytest.param("127.0.0.2:9000", ["127.0.0.2:9000", "127.0.0.2:7946"], id="listed with another port"),
        pytest.param("127.0.0.1:7946", [], id="this node"),
    ],
)
@in_virtual_time
async def test_ports_while_a_cluster_moves_to_another_one(listed: str, tried: list[str]) -> None:
    network = Addresses()
    await Agent(network, listed, previous_port=7946).attempt()
    assert network.dialled == tried


@in_virtual_time
async def test_invalid_name_does_not_prevent_joining_others() -> None:
    """For example, a template without its value. Python reports it by another error than an unknown name."""
    [live] = many(1)
    agent = Agent(Addresses(live=[live]), "node..example", live, groups=[[live]])
    await agent.attempt()
    assert agent.joined == [live]


@in_virtual_time
async def test_only_the_listed_port_without_a_previous_one() -> None:
    network = Addresses()
    await Agent(network, "127.0.0.2:7946").attempt()
    assert network.dialled == ["127.0.0.2:7946"]


@in_virtual_time
async def test_previous_port_is_not_tried_after_success_or_for_known_nodes() -> None:
    live, _ = listed = many(2)
    network = Addresses(live=[live])
    await Agent(network, *listed, groups=[[live]], previous_port=7946).attempt()
    assert sorted(network.dialled) == listed
    for port in (5003, 7946):
        network = Addresses()
        await Agent(network, "127.0.0.2:5003", known=[f"127.0.0.2:{port}"], previous_port=7946).attempt()
        assert network.dialled == []


@in_virtual_time
async def test_only_a_few_nodes_dial_the_previous_port_of_a_missing_node() -> None:
    """Another program may listen there, and would log each attempt."""
    network = Addresses()
    agent = Agent(network, "127.0.0.2:5003", known=many(300), previous_port=7946)
    for _ in range(300):
        await agent.attempt()
    assert 0 < network.dialled.count("127.0.0.2:7946") < 5 * PREVIOUS_PORT_NODES


@in_virtual_time
async def test_isolated_node_logs_the_reason_once(caplog: pytest.LogCaptureFixture) -> None:
    """It names the current port: nobody has opened the previous port of a new cluster."""
    caplog.set_level("INFO")
    agent = Agent(Addresses(), "node-b.example", "127.0.0.2", previous_port=7946)
    for _ in range(5):
        await agent.attempt()
    expected = [
        "node-b.example cannot be resolved (no such name); trying again",
        "no other node has been reached yet: 127.0.0.2:5003: connection refused",
    ]
    assert caplog.messages == expected
    agent.nodes.reached()
    await agent.attempt()
    assert caplog.messages == [*expected, expected[1]]
