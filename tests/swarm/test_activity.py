"""Which replies of peers show a waiting client that its fetch is delayed, and not stalled."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from app.content.source import Want
from app.swarm.client import PeerOffer
from app.swarm.policy import Reply, ReplyKind
from tests.swarm.one_node import CONTENT, SwarmSetup


def test_each_peer_shows_its_own_progress(executor: ThreadPoolExecutor) -> None:
    setup = SwarmSetup(executor)
    setup.gossip.others = setup.nodes[1:]
    for node in setup.gossip.others:
        setup.bitfields.learn(CONTENT.key.text, node.name, 1)
    want = Want(awaited=True)
    offers = setup.swarm.offers(replace(CONTENT, location=None), 0, want)
    offer = next(offers)

    def shows_activity(reply: Reply) -> bool:
        nonlocal offer
        assert isinstance(offer, PeerOffer)
        before = replace(want.waits)
        offer.reply = reply
        offer = next(offers)
        return want.waits != before

    assert shows_activity(Reply(ReplyKind.COMING, received=9000))
    assert shows_activity(Reply(ReplyKind.COMING, received=10)), "another peer, which has less"
    assert not shows_activity(Reply(ReplyKind.FAILED))
    assert not shows_activity(Reply(ReplyKind.COMING, received=10))
    assert shows_activity(Reply(ReplyKind.COMING, received=9001))
