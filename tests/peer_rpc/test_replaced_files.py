"""How long an aborted response waits until other nodes are informed that a file was replaced."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.content.names import Name
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.replaced_files import tell_replaced
from app.swarm.client import PeerClient
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import Gossip, members


@in_virtual_time
async def test_response_does_not_wait_for_a_failed_announcement(caplog: pytest.LogCaptureFixture) -> None:
    nodes, threads = members(3), ThreadPoolExecutor(1)
    client = PeerClient("node-0", None, threads)
    threads.shutdown()  # Requests to other nodes now fail at once.
    async with Tasks() as tasks:
        gossip = Gossip(nodes)
        await tell_replaced(gossip, OtherNodes(gossip, client), tasks, Name("a" * 64), ContentKey("url:test"))
        assert asyncio.get_running_loop().time() == 0
    assert "announce that url:test was replaced failed" in caplog.text
