"""Nodes with a long network delay between them."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from peerd_gossip import Gossip, GossipConfig, Member, StaticMembership, key_hash
from peerd_gossip.member import join_address
from tests.gossip.nodes import INCARNATIONS, Authority
from tests.support.ports import free_port
from tests.support.slow_line import slow_line
from tests.support.waiting import until

pytestmark = pytest.mark.system

ROUND_TRIP_S = 0.5
BLOB = key_hash("blob")


async def test_nodes_find_each_other_despite_long_delays(tmp_path: Path) -> None:
    """Uses the default timing. TCP, TLS and HTTP/2 take at least three round trips, and the first request one more."""
    authority = Authority(tmp_path / "ca")
    nodes: list[Gossip] = []
    async with AsyncExitStack() as stack:
        for name, host in (("a", "127.0.0.1"), ("b", "127.0.0.2")):
            port = free_port(host)
            line = stack.enter_context(slow_line(host, (host, port), ROUND_TRIP_S / 2))
            me = Member(name, next(INCARNATIONS), f"{host}:5001", join_address(*line))
            config = GossipConfig(me=me, bind=f"{host}:{port}", tls=authority.issue(name, host))
            membership = StaticMembership([one.me.gossip_addr for one in nodes])
            nodes.append(await stack.enter_async_context(Gossip.running(config, membership)))
        nodes[0].advertise([BLOB])
        await until(lambda: nodes[1].holders(BLOB) == [nodes[0].me])
