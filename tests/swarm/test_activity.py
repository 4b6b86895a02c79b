"""Which replies of peers show a waiting client that its fetch is delayed, and not stalled."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from app.content.source import Demand
from app.swarm.client import MemberCandidate
from app.swarm.policy import Reply, ReplyKind
from tests.swarm.one_node import CONTENT, SwarmSetup


def test_every_reply_of_a_live_peer_is_activity(executor: ThreadPoolExecutor) -> None:
    setup = SwarmSetup(executor)
    setup.gossip.others = setup.nodes[1:]
    for node in setup.gossip.others:
        setup.bitfields.learn(CONTENT.key.text, node.name, 1)
    demand = Demand(awaited=True)
    candidates = setup.swarm.candidates(replace(CONTENT, location=None), 0, demand)
    candidate = next(candidates)

    def shows_activity(reply: Reply) -> bool:
        nonlocal candidate
        assert isinstance(candidate, MemberCandidate)
        before = replace(demand.waits)
        candidate.reply = reply
        candidate = next(candidates)
        return demand.waits != before

    assert shows_activity(Reply(ReplyKind.COMING, received=9000))
    assert shows_activity(Reply(ReplyKind.COMING, received=10)), "another peer, which has less"
    assert not shows_activity(Reply(ReplyKind.FAILED))
    assert shows_activity(Reply(ReplyKind.COMING, received=10)), "the fetch itself leaves a peer without progress"
    assert shows_activity(Reply(ReplyKind.BUSY))
