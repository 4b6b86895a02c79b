"""A run from upstream has only chunks for which no other node has the lease."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from app.content.byte_range import ByteRange
from app.content.source import RunSink, Want
from app.swarm.client.offer import PeerOffer
from app.swarm.client.peer_client import ChunkRequest
from app.swarm.policy.source_selection import Answer, Reply
from tests.swarm.test_joining_nodes import CHUNK_SIZE, CONTENT, SwarmSetup


class WholeFile(RunSink):
    planned = range(1, 8)
    stop = 0

    def extend(self, stop: int) -> ByteRange:
        self.stop = stop
        return ByteRange(0, stop * CHUNK_SIZE)


@pytest.mark.parametrize("taken", WholeFile.planned)
async def test_run_ends_before_a_chunk_that_another_node_fetches(monkeypatch: pytest.MonkeyPatch, taken: int) -> None:
    """The home of some of these chunks is this node, and of the others a peer."""

    async def leased_until(request: ChunkRequest) -> int | None:
        return request.chunk.start if request.chunk.start == taken * CHUNK_SIZE else request.lease_until

    with ThreadPoolExecutor(1) as executor:
        setup, run = SwarmSetup(executor), WholeFile()
        setup.gossip.others = [setup.nodes[1]]
        setup.leases.ask(CONTENT.key.text, taken * CHUNK_SIZE, setup.nodes[1].name, same_zone=True)
        monkeypatch.setattr(setup.peers, "leased_until", leased_until)
        offers = setup.swarm.offers(CONTENT, 0, Want(awaited=True))
        while isinstance(offer := next(offers), PeerOffer):
            offer.reply = Reply(Answer.LACKS if offer.request.without is None else Answer.LEASE)
        await offer.fetch(ByteRange(0, CHUNK_SIZE), run)
    assert run.stop == taken
