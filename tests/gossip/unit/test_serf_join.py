"""The addresses that a Serf agent joins."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
from collections.abc import Sequence
from typing import Any

import pytest

from peerd_gossip import SerfError
from peerd_gossip.membership.serf_join import JOIN_AT_ONCE, PREVIOUS_PORT_NODES, JoinList
from tests.support.clock import Clock


class Agent:
    """A fake agent client that reaches the agents at `reachable` and records join requests."""

    def __init__(self, *reachable: str, others: int = 0) -> None:
        self.joined: list[list[str]] = []
        self._reachable = reachable
        self._others = others

    async def join(self, addresses: Sequence[str], *, timeout_s: float) -> int:
        del timeout_s
        self.joined.append(list(addresses))
        if not (count := len(set(addresses) & set(self._reachable))):
            raise SerfError(f"refused at {addresses[0]}")
        return count

    async def others_alive(self) -> int:
        return self._others


def join_list(*join: str, previous_port: int | None = 7946, seed: int = 0) -> JoinList:
    own = ("127.0.0.1:5003", "0.0.0.0:5003")
    return JoinList(join, own=own, previous_port=previous_port, clock=Clock(), rng=random.Random(seed))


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
async def test_ports_while_a_cluster_moves_to_another_one(listed: str, tried: list[str]) -> None:
    agent = Agent()
    assert not await join_list(listed).join_some(agent, known=set(), former=set())
    assert agent.joined == [[address] for address in tried]


async def test_invalid_name_does_not_prevent_joining_others() -> None:
    """For example, a template without its value. Python reports it by another error than an unknown name."""
    agent = Agent("127.0.0.2:5003")
    assert await join_list("node..example", "127.0.0.2:5003").join_some(agent, known=set(), former=set())


async def test_only_the_listed_port_without_a_previous_one() -> None:
    agent = Agent()
    await join_list("127.0.0.2:7946", previous_port=None).join_some(agent, known=set(), former=set())
    assert agent.joined == [["127.0.0.2:7946"]]


async def test_previous_port_is_not_tried_after_success_or_for_known_nodes() -> None:
    agent = Agent("127.0.0.2:5003")
    assert await join_list("127.0.0.2:5003", "127.0.0.3:5003").join_some(agent, known=set(), former=set())
    assert [sorted(addresses) for addresses in agent.joined] == [["127.0.0.2:5003", "127.0.0.3:5003"]]
    for port in (5003, 7946):
        agent = Agent(others=1)
        await join_list("127.0.0.2:5003").join_some(agent, known={f"127.0.0.2:{port}"}, former=set())
        assert agent.joined == []


async def test_former_nodes_are_tried_only_while_no_other_is_known() -> None:
    agent = Agent()
    nodes = join_list(previous_port=None)
    await nodes.join_some(agent, known={"127.0.0.4:1"}, former={"127.0.0.5:1"})
    assert agent.joined == []
    await nodes.join_some(agent, known=set(), former={f"127.0.0.{number}:1" for number in range(5, 15)})
    assert [len(addresses) for addresses in agent.joined] == [JOIN_AT_ONCE]


async def test_only_a_few_nodes_dial_the_previous_port_of_a_missing_node() -> None:
    """Another program may listen there, and would log each attempt."""
    known = {f"127.1.{number >> 8}.{number & 255}:5003" for number in range(1000)}
    dialled = 0
    for seed in range(1000):
        agent = Agent(others=1000)
        await join_list("127.0.0.2:5003", seed=seed).join_some(agent, known=known, former=set())
        dialled += ["127.0.0.2:7946"] in agent.joined
    assert 0 < dialled < 5 * PREVIOUS_PORT_NODES


async def test_log_names_the_current_port(caplog: pytest.LogCaptureFixture) -> None:
    """Nobody has opened the previous port of a new cluster."""
    caplog.set_level(logging.INFO)
    await join_list("127.0.0.2:5003").join_some(Agent(), known=set(), former=set())
    assert caplog.messages == ["no other node has been reached yet: refused at 127.0.0.2:5003"]


async def test_isolated_node_logs_the_reason_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    loop = asyncio.get_running_loop()
    resolve = loop.getaddrinfo

    async def getaddrinfo(host: str, *args: Any, **more: Any) -> Any:
        if host == "node-b.example":
            raise socket.gaierror("no such name")
        return await resolve(host, *args, **more)

    monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
    nodes = join_list("node-b.example", "127.0.0.2")
    for _ in range(5):
        await nodes.join_some(Agent(), known=set(), former=set())
    expected = [
        "node-b.example cannot be resolved (no such name); trying again",
        "no other node has been reached yet: refused at 127.0.0.2:5003",
    ]
    assert caplog.messages == expected
    nodes.reached()
    await nodes.join_some(Agent(), known=set(), former=set())
    assert caplog.messages == [*expected, expected[1]]
